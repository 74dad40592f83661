"""Records where a secret has moved, since the versions that stay under its former name may have its password.

Reading those versions needs the right to both names. After `mv a b; mv b c`, the names for the versions of a
are a and c. So a later move must find the secrets whose values have arrived under the name that it leaves.

    g/<path>   maps each present name of a moved value to the last version from before that move, as JSON
    h/<path>   the secrets whose row g/ names this one, as JSON
    k/<path>   marks a copy, and maps the secrets whose value it has got to their last version then, as JSON

A rename to a backup, as from db to db.old, is no move yet, so it writes only the row k/. If db.old then moves
on, that counts as a move of db.

A name in another engine is a slash and the whole API path, as in /prod/data/db. It follows no later move.
Older releases ignore these rows.
"""

import json
from collections.abc import Callable
from typing import Any, Final

from aspenfs.features.access.core.storage import EngineStorage, GuardedChanges
from aspenfs.features.secrets.core.kv.copies import copy_prefixes, is_copy_name, is_copy_of
from aspenfs.features.secrets.core.kv.rows import METADATA, SecretMetadata

DESTINATIONS: Final = "g/"
ORIGINS: Final = "h/"
COPIES: Final = "k/"
OTHER_ENGINE: Final = "/"
_ORIGINS_MAX: Final = 16  # of one secret, since its next move rewrites a row for each; the oldest drop out


def has_left(origin: str, target: str) -> bool:
    """Whether a rename to `target` takes a value from `origin`: it is neither that name nor a copy's."""
    return target != origin and not is_copy_of(target, origin)


class Moves:
    def __init__(self, storage: EngineStorage) -> None:
        self._storage = storage

    async def allows(self, path: str, number: int, may_read: Callable[[str], bool]) -> bool:
        """Whether `may_read` holds for the API path of each place of the secret after version `number`."""
        entry = await self._storage.get(DESTINATIONS + path)
        destinations = json.loads(entry.value) if entry else {}
        names = (name for name, last in destinations.items() if number <= last)
        return all(may_read(name if name.startswith(OTHER_ENGINE) else f"data/{name}") for name in names)

    def is_marked_as_copy(self, path: str) -> bool:
        return self._storage.stat(COPIES + path) is not None

    async def mark_as_copy(self, path: str) -> None:
        """Marks a secret as a copy although its name does not tell that, as that of sed's temporary file."""
        if not self.is_marked_as_copy(path):
            await self._storage.commit({COPIES + path: b"{}"})

    def without_mark(self, path: str, metadata: SecretMetadata, now_ns: int) -> dict[str, None]:
        """Returns the changes that lift the mark of `mark_as_copy` from a secret that is written or renamed.

        Somebody uses it, so it is no temporary file. With a deleted version the mark stays, or any writer
        could open a deleted copy by writing its name anew.
        """
        if not self.is_marked_as_copy(path) or is_copy_name(path):
            return {}
        is_whole = all(version.is_readable(now_ns) for version in metadata.versions.values())
        return {COPIES + path: None} if is_whole else {}

    async def backups_of(self, path: str, number: int) -> list[str]:
        """Returns the backups, live or not, to which renames have brought version `number` of a secret."""
        rows = [row for prefix in copy_prefixes(path) for row in self._storage.walk(COPIES + prefix)]
        names = [name for row in rows if is_copy_of(name := row.removeprefix(COPIES), path)]
        return [name for name in names if (await self.backed_up_in(name)).get(path) == number]

    async def backed_up_in(self, backup: str) -> dict[str, int]:
        """Returns the secrets whose value renames have brought to `backup`, each with its last version then.

        Those that have been erased since are left out.
        """
        entry = await self._storage.get(COPIES + backup)
        origins: dict[str, int] = json.loads(entry.value) if entry else {}
        return {origin: last for origin, last in origins.items() if self._storage.stat(METADATA + origin)}

    async def record_backup(self, source: str, backup: str, number: int) -> GuardedChanges:
        """Returns the changes that go with the rename of version `number` of a secret to its own backup."""
        rows = _JsonRows(self._storage)
        origins = await self.backed_up_in(source)  # it may be a backup itself
        for origin in await rows.get(ORIGINS + source, []):
            destinations = await rows.get(DESTINATIONS + origin, {})
            if source in destinations:
                origins[origin] = destinations[source]
        rows.put(COPIES + backup, origins | {source: number})
        return rows.changes, rows.expected

    async def record(self, source: str, target: str, remaining: range) -> GuardedChanges:
        """Returns the changes that go with a move. `remaining` spans the versions that stay at `source`."""
        rows = _JsonRows(self._storage)
        origins = [origin for origin in await rows.get(ORIGINS + source, []) if origin != source]
        for origin in origins:
            destinations = await rows.get(DESTINATIONS + origin, {})
            if last := destinations.pop(source, 0):  # unless that secret has been erased since
                destinations[target] = max(last, destinations.get(target, 0))
                rows.put(DESTINATIONS + origin, destinations)
        origins += await self._follow_backup(rows, source, target)
        if remaining:
            destinations = await rows.get(DESTINATIONS + source, {})
            still_needed = {name: last for name, last in destinations.items() if last in remaining}
            rows.put(DESTINATIONS + source, still_needed | {target: remaining[-1]})
        arriving = [*origins, source] if remaining else origins
        if arriving and not target.startswith(OTHER_ENGINE):
            all_origins = dict.fromkeys([*await rows.get(ORIGINS + target, []), *arriving])
            rows.put(ORIGINS + target, list(all_origins)[-_ORIGINS_MAX:])
        return rows.changes, rows.expected

    async def _follow_backup(self, rows: _JsonRows, source: str, target: str) -> list[str]:
        """Records `target` as a destination of the secrets that `source` is a backup of, and returns them."""
        departed = []
        still_backed_up = {}
        for origin, last in (await self.backed_up_in(source)).items():
            if has_left(origin, target):
                destinations = await rows.get(DESTINATIONS + origin, {})
                destinations[target] = max(last, destinations.get(target, 0))
                rows.put(DESTINATIONS + origin, destinations)
                departed.append(origin)
            elif origin != target:  # as in `mv db.bak db.old`
                still_backed_up[origin] = last
        # Under any other name, the row is a mark that only `without_mark` may lift.
        if is_copy_name(source):
            rows.drop(COPIES + source)
        if still_backed_up:
            rows.put(COPIES + target, still_backed_up)
        elif is_copy_name(target):
            rows.drop(COPIES + target)
        return departed

    def erasure(self, path: str) -> dict[str, None]:
        """Returns the changes that go with the permanent removal of a secret."""
        return {
            row: None
            for row in (DESTINATIONS + path, ORIGINS + path, COPIES + path)
            if self._storage.stat(row)
        }


class _JsonRows:
    """Collects the changes of a commit, and the revisions of the rows that they depend on."""

    def __init__(self, storage: EngineStorage) -> None:
        self._storage = storage
        self.changes: dict[str, bytes | None] = {}
        self.expected: dict[str, int] = {}

    async def get(self, row: str, default: Any) -> Any:
        if changed := self.changes.get(row):
            return json.loads(changed)
        entry = await self._storage.get(row)
        self.expected[row] = entry.revision if entry else 0
        return json.loads(entry.value) if entry else default

    def put(self, row: str, value: object) -> None:
        self.changes[row] = json.dumps(value).encode()

    def drop(self, row: str) -> None:
        if self._storage.stat(row):
            self.changes[row] = None
