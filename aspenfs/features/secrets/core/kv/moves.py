"""Records where a secret has moved, since the versions that stay under its former name may have its password.

Reading those versions needs the right to both names. After `mv a b; mv b c`, the names for the versions of a
are a and c. So a later move must find the secrets whose values have arrived under the name that it leaves.

    g/<path>   maps each present name of a moved value to the last version from before that move, as JSON
    h/<path>   the secrets whose row g/ names this one, as JSON

A name in another engine is a slash and the whole API path, as in /prod/data/db. It follows no later move.
Older releases ignore both rows.
"""

import json
from collections.abc import Callable
from typing import Any, Final

from aspenfs.access.core.storage import EngineStorage, GuardedChanges

DESTINATIONS: Final = "g/"
ORIGINS: Final = "h/"
OTHER_ENGINE: Final = "/"
_ORIGINS_MAX: Final = 16  # of one secret, since its next move rewrites a row for each; the oldest drop out


class Moves:
    def __init__(self, storage: EngineStorage) -> None:
        self._storage = storage

    async def allows(self, path: str, number: int, may_read: Callable[[str], bool]) -> bool:
        """Whether `may_read` holds for the API path of each place of the secret after version `number`."""
        entry = await self._storage.get(DESTINATIONS + path)
        destinations = json.loads(entry.value) if entry else {}
        names = (name for name, last in destinations.items() if number <= last)
        return all(may_read(name if name.startswith(OTHER_ENGINE) else f"data/{name}") for name in names)

    async def record(self, source: str, target: str, remaining: range) -> GuardedChanges:
        """Returns the changes that go with a move. `remaining` spans the versions that stay at `source`."""
        rows = _JsonRows(self._storage)
        origins = [origin for origin in await rows.get(ORIGINS + source, []) if origin != source]
        for origin in origins:
            destinations = await rows.get(DESTINATIONS + origin, {})
            if last := destinations.pop(source, 0):  # unless that secret has been erased since
                destinations[target] = max(last, destinations.get(target, 0))
                rows.put(DESTINATIONS + origin, destinations)
        if remaining:
            destinations = await rows.get(DESTINATIONS + source, {})
            still_needed = {name: last for name, last in destinations.items() if last in remaining}
            rows.put(DESTINATIONS + source, still_needed | {target: remaining[-1]})
        arriving = [*origins, source] if remaining else origins
        if arriving and not target.startswith(OTHER_ENGINE):
            all_origins = dict.fromkeys([*await rows.get(ORIGINS + target, []), *arriving])
            rows.put(ORIGINS + target, list(all_origins)[-_ORIGINS_MAX:])
        return rows.changes, rows.expected

    def erasure(self, path: str) -> dict[str, None]:
        """Returns the changes that go with the permanent removal of a secret."""
        return {row: None for row in (DESTINATIONS + path, ORIGINS + path) if self._storage.stat(row)}


class _JsonRows:
    """Collects the changes of a commit, and the revisions of the rows that they depend on."""

    def __init__(self, storage: EngineStorage) -> None:
        self._storage = storage
        self.changes: dict[str, bytes] = {}
        self.expected: dict[str, int] = {}

    async def get(self, row: str, default: Any) -> Any:
        entry = await self._storage.get(row)
        self.expected[row] = entry.revision if entry else 0
        return json.loads(entry.value) if entry else default

    def put(self, row: str, value: object) -> None:
        self.changes[row] = json.dumps(value).encode()
