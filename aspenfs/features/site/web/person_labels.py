"""Labels people whom no administrator has named as METHOD:NAME, where the filter `person` has marked them.

Forms and links keep the entity's name, since a login's name is only a label. The verified address stands
beside it, if the viewer may see that.
"""

import html
import re
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.identity.labels import people_labels
from aspenfs.features.access.core.router import AccessCore, CallerCredentials
from aspenfs.features.access.service.holders import names_for
from aspenfs.features.site.web.initials import initials_of

_MARKED: Final = re.compile(rb'<bdi class="person">([\w.-]{1,50})</bdi>')
_AVATAR: Final = re.compile(rb' data-person="([\w.-]{1,50})"></span>')


async def with_labels(core: AccessCore, page: bytes, visitor: CallerCredentials | None = None) -> bytes:
    """Labels a page for its visitor."""
    index = IdentityIndex(core.store)
    labels = dict[str, str]()
    if not (names := {name.decode() for name in _MARKED.findall(page)}):
        return page
    viewer = None
    if visitor and visitor.token:
        with suppress(errors.AspenError):  # the page may be the one that has ended the token
            viewer = (await core.authorizer(visitor)).subject
    with suppress(errors.AspenError):  # it was sealed meanwhile
        entities = [(name, index.named("entity", name)) for name in names]
        labels = people_labels(await names_for(core, viewer, entities))

    def labelled(found: re.Match[bytes]) -> bytes:
        name = found[1].decode()
        return f'<bdi title="{name}">{html.escape(labels.get(name, name))}</bdi>'.encode(errors="replace")

    def with_initials(found: re.Match[bytes]) -> bytes:
        initials = initials_of(labels.get(found[1].decode(), ""))
        return f' data-initials="{initials}"></span>'.encode()

    return _AVATAR.sub(with_initials, _MARKED.sub(labelled, page))
