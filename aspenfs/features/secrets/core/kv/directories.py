"""The directories that mkdir(2) has made in an engine, which all hosts see. Vault's API shows none of them.

    o/<path>/   who has made it, as one of `CallerIdentity.marks`, until rmdir(2)
    t           an empty row, which is written with a directory's time: caches follow only the sealed rows
    r/<path>    an empty row after any rmdir(2), if deleted secrets below the path keep their history

The second row hides the directory that this history would imply. Without it, a lock directory that has held
a file could never be made again on another host. The caller checks the policies.
"""

from itertools import islice
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.request import CallerIdentity
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.secrets.core.kv.rows import METADATA
from aspenfs.state_machine import slots
from aspenfs.state_machine.key_files.folder_times import FolderTime
from aspenfs.state_machine.types import Operation

_MADE: Final = "o/"
_REMOVED: Final = "r/"
_TOUCHED: Final = "t"
_UNNAMED: Final = ("name:", "name:token")  # the holder of every token that has no name


class StoredDirectories:
    def __init__(self, storage: EngineStorage) -> None:
        self._storage = storage

    def has(self, path: str) -> bool:
        """Whether this directory or one below it is stored."""
        return bool(self._storage.names(f"{_MADE}{path}/", limit=1))

    def below(self, path: str, after: str = "", limit: int = 0) -> list[str]:
        """Returns the directories in `path`, as `EngineStorage.names` does."""
        prefix = f"{_MADE}{path}/" if path else _MADE
        names = self._storage.names(prefix, after=after, limit=limit and limit + 1)
        return [name for name in names if name][: limit or None]  # its own row has no name

    def is_removed(self, path: str) -> bool:
        return self._storage.stat(_REMOVED + path) is not None

    def times(self, path: str) -> FolderTime | None:
        """Returns a directory's times, or None if it has no row, or the feature level records none."""
        has_rows = not path or self.has(path) or self._storage.names(_folder(path), limit=1)
        return self._storage.folder_time(_folder(path)) if has_rows else None

    def has_times(self, path: str, times: FolderTime) -> bool:
        """Whether a directory that still has its rows also still has these times."""
        return self._storage.folder_time(_folder(path)) == times

    def touch(self, path: str, mtime_ns: int | None = None) -> Operation:
        return self._storage.touch(_folder(path), mtime_ns)

    def touch_parent(self, path: str) -> Operation:
        return self.touch(path.rpartition("/")[0])

    async def commit_touch(self, touch: Operation) -> None:
        """Changes only the time of a directory."""
        await self._storage.commit({_TOUCHED: b""}, touches=[touch])

    async def is_made_by(self, path: str, who: CallerIdentity) -> bool:
        entry = await self._storage.get(f"{_MADE}{path}/")
        return entry is not None and entry.value == _holder(who)

    async def make(self, path: str, who: CallerIdentity) -> None:
        """Stores a directory. Raises AlreadyExists if it exists, and so in all but one of racing calls."""
        row = f"{_MADE}{path}/"
        try:
            with slots.completing():
                changes = {row: _holder(who), _REMOVED + path: None}
                touches = self.touch(path), self.touch_parent(path)  # deleted secrets may be below it
                await self._storage.commit(changes, {row: 0}, touches=touches)
        except errors.Conflict:
            raise errors.AlreadyExists(path) from None

    async def remove(
        self, path: str, *, has_history: bool = False, only_of: CallerIdentity | None = None
    ) -> None:
        """Removes a stored directory. With `has_history`, it also hides the one that deleted secrets imply.

        Raises NotFound if another call has removed the directory, and AccessDenied if `only_of` has not made
        the one that is there now.
        """
        row = f"{_MADE}{path}/"
        while (entry := await self._storage.get(row)) is not None:
            if only_of is not None and entry.value != _holder(only_of):
                raise errors.AccessDenied(f"permission denied: somebody else has created {path}")
            try:
                with slots.completing():
                    changes = {row: None, _REMOVED + path: b"" if has_history else None}
                    await self._storage.commit(
                        changes, {row: entry.revision}, touches=[self.touch_parent(path)]
                    )
                return
            except errors.Conflict:
                continue
        raise errors.NotFound(path)

    async def hide(self, path: str) -> None:
        """Removes a directory that only deleted secrets imply."""
        with slots.completing():
            await self._storage.commit({_REMOVED + path: b""}, touches=[self.touch_parent(path)])

    def without_history(self, secret: str) -> dict[str, None]:
        """Returns the changes that go with the permanent removal of a secret, so that no name is left."""
        changes = dict[str, None]()
        path = secret
        while path := path.rpartition("/")[0]:
            # The row goes unless the directory has a second secret, beside the one that is being removed.
            if self.is_removed(path) and not any(islice(self._storage.walk(f"{METADATA}{path}/"), 1, 2)):
                changes[_REMOVED + path] = None
        return changes


def _folder(path: str) -> str:
    """Returns the prefix of the rows of a directory's secrets."""
    return f"{METADATA}{path}/" if path else METADATA


def _holder(who: CallerIdentity) -> bytes:
    mark = who.marks[0]
    if mark in _UNNAMED:
        mark = f"token:{who.token or who.created_ns}"  # a batch token has no accessor
    return mark.encode(errors="surrogatepass")
