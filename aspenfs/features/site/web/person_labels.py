"""Labels people whom no administrator has named as METHOD:NAME, where the filter `person` has marked them.

Forms and links keep the entity's name, since a login's name is only a label.
"""

import html
import re
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.access.core.identity.index import IdentityIndex
from aspenfs.access.core.router import AccessCore
from aspenfs.access.service.holders import known_as

_MARKED: Final = re.compile(rb'<bdi class="person">([\w.-]{1,50})</bdi>')


async def with_labels(core: AccessCore, page: bytes) -> bytes:
    index = IdentityIndex(core.store)
    labels = dict[str, str]()
    if not (names := {name.decode() for name in _MARKED.findall(page)}):
        return page
    with suppress(errors.AspenError):  # it was sealed meanwhile
        labels = await known_as(core, ((name, index.named("entity", name)) for name in names))

    def labelled(found: re.Match[bytes]) -> bytes:
        name = found[1].decode()
        return f'<bdi title="{name}">{html.escape(labels.get(name, name))}</bdi>'.encode(errors="replace")

    return _MARKED.sub(labelled, page)
