"""Remembers when each person has last signed in, and on which device each of their logins was made.

Both are sealed rows of their own among the identities' rows, so that older releases still read every token
and entity, and a login invalidates no cache of identities:

    last-sign-in/ID          the time in nanoseconds, as decimal digits
    login-device/ACCESSOR    words such as "Firefox on Linux"

They are only for display. A device is what the client has claimed, and no right depends on either row.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.identity.index import segment
from aspenfs.features.access.core.identity.rows import IdentityRows, IdentitySubject
from aspenfs.features.access.core.request import JSON
from aspenfs.features.access.core.tokens.token_rows import TokenRows

_LAST: Final = "last-sign-in/"
_DEVICE: Final = "login-device/"
_DELETED_TOGETHER: Final = 100  # rows, which fit into one commit
# Words by a mark in the header User-Agent. The first match counts: Edge also claims to be Chrome and Safari.
_BROWSERS: Final = {
    "Edg": "Edge",
    "OPR/": "Opera",
    "Firefox/": "Firefox",
    "FxiOS/": "Firefox",
    "Chrome/": "Chrome",
    "CriOS/": "Chrome",
    "Safari/": "Safari",
}
_SYSTEMS: Final = {
    "iPhone": "iPhone",
    "iPad": "iPad",
    "Android": "Android",
    "CrOS": "ChromeOS",
    "Windows": "Windows",
    "Macintosh": "macOS",
    "Linux": "Linux",
}
_COMMAND: Final = re.compile(r"aspenfs(?: \(([\w.-]{1,64})\))?", re.ASCII)  # with the name of its host
_PROGRAM: Final = re.compile(r"[\w.-]{0,40}", re.ASCII)


class SignIns:
    def __init__(self, identities: IdentityRows, tokens: TokenRows) -> None:
        self._identities = identities
        self._storage = identities.storage
        self._tokens = tokens

    async def record(self, auth: JSON, user_agent: str) -> None:
        """Records the login whose answer is `auth`. The login stays valid if this cannot be stored."""
        if not (auth.get("accessor") and auth.get("entity_id")):  # a batch token's login needs no commit
            return
        rows = {_LAST + segment(auth["entity_id"]): str(self._identities.clock.time_ns()).encode()}
        if device := device_of(user_agent):
            rows[_DEVICE + auth["accessor"]] = device.encode()
        with suppress(errors.AspenError):
            await self._storage.commit(rows)

    async def last_ns(self, entity: IdentitySubject) -> int:
        """Returns when an entity, or one that it has absorbed, has last signed in; 0 if that is unknown."""
        entries = await self._storage.get_many([_LAST + segment(id_) for id_ in (entity.id, *entity.merged)])
        return max((int(entry.value) for entry in entries if entry), default=0)

    async def devices(self, credentials: Iterable[JSON]) -> dict[str, str]:
        """Returns the known devices of described credentials, by their accessors."""
        accessors = [credential["accessor"] for credential in credentials if credential["accessor"]]
        entries = await self._storage.get_many([_DEVICE + accessor for accessor in accessors])
        pairs = zip(accessors, entries, strict=True)
        return {accessor: entry.value.decode() for accessor, entry in pairs if entry}

    async def tidy(self) -> None:
        """Deletes the rows of logins that have ended, and of deleted entities."""
        index = self._identities.index
        ended = set(self._storage.names(_DEVICE)) - set(self._tokens.accessors())
        rows = [_DEVICE + accessor for accessor in sorted(ended)]
        ids = index.below(_LAST.removesuffix("/"))
        rows += [_LAST + segment(id_) for id_ in ids if not (index.name_of(id_) or index.one("merged", id_))]
        for start in range(0, len(rows), _DELETED_TOGETHER):
            await self._storage.commit(dict.fromkeys(rows[start : start + _DELETED_TOGETHER]))


def device_of(user_agent: str) -> str:
    """Returns a few words for a header User-Agent, such as "Firefox on Linux" or "curl". They may be ""."""
    if command := _COMMAND.fullmatch(user_agent):
        return " on ".join(filter(None, ["aspen", command[1]]))
    browser = next((name for mark, name in _BROWSERS.items() if mark in user_agent), "")
    system = next((name for mark, name in _SYSTEMS.items() if mark in user_agent), "")
    if browser:
        return f"{browser} on {system}" if system else browser
    program = _PROGRAM.match(user_agent)
    return program[0] if program else ""
