"""The directories without a value that one mount shows or hides.

A path is a directory while names lie below it, or if mkdir(2) has stored it (`core/kv/directories.py`).
Programs expect any directory to last until rmdir(2), so each mount records the difference. The daemon's
successor inherits it.
"""

from collections.abc import Callable
from typing import Final

from aspenfs import errors
from aspenfs.state_machine.levels import FOLDER_TIMES
from aspenfs.state_machine.store import Store

EMPTY_MAX: Final = 10_000  # directories, until the next mount
CLIENT_EMPTY_MAX: Final = 1_000  # of one client mount


async def stores_times(store: Store) -> bool:
    """Returns whether a directory's time can be set. A single node rises to the level for that."""
    if store.is_only_member:
        await store.require_level(FOLDER_TIMES)
    return store.level >= FOLDER_TIMES


class EmptyDirectories:
    """`shown` has those with nothing below them: True if one has lost its last value, None if it was made.
    `removed` has those that only the history of deleted secrets keeps in the engine.
    """

    def __init__(self, shown: dict[str, bool | None], removed: dict[str, None], *, is_client: bool) -> None:
        self.shown = shown
        self.removed = removed
        self._count_max = CLIENT_EMPTY_MAX if is_client else EMPTY_MAX

    def __contains__(self, path: str) -> bool:
        return path in self.shown

    def was_emptied(self, path: str) -> bool:
        """Whether a directory of `shown` has lost its last value, and was not made by mkdir(2)."""
        return bool(self.shown[path])

    def forget(self, path: str) -> None:
        self.shown.pop(path, None)

    def below(self, path: str) -> list[str]:
        """Returns the names of the empty directories in `path`."""
        return [name for above, _, name in (empty.rpartition("/") for empty in self.shown) if above == path]

    def make(self, path: str) -> None:
        if not self._make_room():
            raise errors.NoSpace(
                f"too many empty directories in secrets/ (limit {self._count_max}): "
                "remove some, or store secrets in them"
            )
        self.shown[path] = None

    def hide(self, path: str) -> None:
        if len(self.removed) >= self._count_max:
            del self.removed[next(iter(self.removed))]
        self.removed[path] = None

    def note_stored(self, path: str) -> None:
        """Forgets the directories above a value that was just stored."""
        while (self.shown or self.removed) and (path := path.rpartition("/")[0]):
            self.shown.pop(path, None)
            self.removed.pop(path, None)

    def note_deleted(self, path: str, has_below: Callable[[str], bool]) -> None:
        """Keeps the directories above a deleted value: install(1) and editors are about to write it again."""
        while (path := path.rpartition("/")[0]) and not has_below(path) and self._make_room():
            self.shown.setdefault(path, True)

    def _make_room(self) -> bool:
        """Returns whether `shown` has room. If full, it first drops a directory that has lost its values."""
        if len(self.shown) >= self._count_max:
            self.shown.pop(next((path for path, is_left in self.shown.items() if is_left), ""), None)
        return len(self.shown) < self._count_max
