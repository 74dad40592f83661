"""Reveals a secret's values on a page that the browser has fetched by GET, so that Back can return to it.

The button sends a POST, which redirects to an address with `show=WHICH.PROOF`. WHICH is `all` or a field's
position. PROOF is a MAC under the visitor's token, so no link from elsewhere reveals a value, any member can
check it, and it ends with the version that it was made for.
"""

import hmac
import re
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.secrets.core.kv.versions import SecretVersion
from aspenfs.features.secrets.web.places import SecretPlace, mark_of
from aspenfs.features.site.api import Visit
from aspenfs.formats import exact_json

ALL: Final = "all"
_ALTERED: Final = re.compile("[\0\r\ud800-\udfff]")  # by a browser, on the way through a page or a form
_SPACES: Final = {"\n": "a line break", "\r": "a line break", " ": "a space", "\t": "a tab"}


def ticket(visit: Visit, place: SecretPlace, found: SecretVersion | None, which: str) -> str:
    """Returns the value of `show` that reveals fields of one version to this visitor."""
    assert visit.token
    message = f"reveal {place.address} {mark_of(found)} {which}"
    return f"{which}.{hmac.new(visit.token.encode(), message.encode(), 'sha256').hexdigest()[:32]}"


async def revealed(visit: Visit, place: SecretPlace, found: SecretVersion | None, **asked: int) -> JSON:
    """Returns the fields that the page's address reveals: none, unless its ticket is valid."""
    presented = visit.query.get("show", "")
    which = presented.partition(".")[0]
    is_valid = hmac.compare_digest(presented.encode(), ticket(visit, place, found, which).encode())
    if not (is_valid and visit.is_recent):
        return {}
    fields = await read(place, found, **asked)
    return {name: fields[name] for position, name in enumerate(fields) if which in (ALL, str(position))}


async def read(place: SecretPlace, found: SecretVersion | None, **asked: int) -> JSON:
    """Returns the fields of `found`, after a request that checks and audits the read."""
    if not mark_of(found):
        raise errors.NotFound("this secret or version does not exist any more")
    await place.request(SecretsOperation.READ, "data", **asked)
    return fields_of(found)


def fields_of(found: SecretVersion | None) -> JSON:
    return found.value.fields() if found and found.value else {}


def as_text(value: Any) -> tuple[str, bool]:
    """Returns a text that passes through a form unchanged, and whether it is JSON."""
    if isinstance(value, str) and not _ALTERED.search(value):
        return value, False
    return exact_json.dumps(value), True


def remarks_on(value: Any) -> list[str]:
    """Returns what a person cannot see of a revealed value."""
    if not isinstance(value, str):
        return []
    if not value:
        return ["is empty"]
    remarks = [
        f"{verb} with {_SPACES.get(character, 'white space')}"
        for verb, character in (("begins", value[0]), ("ends", value[-1]))
        if character.isspace()
    ]
    if _ALTERED.search(value) or "\xa0" in value:  # a clipboard can turn the latter into a space
        remarks.append("has characters that only a download keeps")
    return remarks
