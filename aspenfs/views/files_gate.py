"""The gate that each operation of files/ passes: what it waits for, and which late errors it reports.

The rules are in docs/design/writes.md. Not here: the operations themselves (`files.py`, `files_open.py`).
"""

from aspenfs import errors
from aspenfs.filesystem.joining import Joiner, may_be_split
from aspenfs.filesystem.volume import Volume
from aspenfs.filesystem.writing import Writer
from aspenfs.vfs.mount import Mount


class Gate:
    """The gate of one mount. On a node alone only `sync` suspends."""

    def __init__(self, volume: Volume, writer: Writer, mount: Mount) -> None:
        self._volume, self._store, self._writer, self._mount = volume, volume.store, writer, mount
        self._joiner = Joiner(writer, self._fail, mount.invalidate_data)
        self.error_count = 0  # of changes that failed after they had returned
        self._errors: dict[int, tuple[int, errors.AspenError]] = {}  # open inode -> its last error, numbered

    async def enter(self, ino: int | None = None) -> None:
        """Before an operation: returns when the store shows the writes that have returned. A read of one
        inode names it. A change names none, so that it cannot overtake a write."""
        if runs := self._joiner.runs:
            for each in list(runs) if ino is None else (ino,):
                await self._joiner.finish(each)

    async def write(self, ino: int, offset: int, data: bytes, *, appends: bool, cached: bool) -> None:
        """One WRITE request. `cached`: it comes through the kernel's pages."""
        tasks = self._volume.tasks
        if tasks is None or (self._store.alone and not self._joiner.runs):
            await self._writer.write(ino, None if appends else offset, data)
            return
        more = self._mount.sends_flush and appends and cached and may_be_split(offset, len(data))
        await self._joiner.write(tasks, ino, offset, data, appends=appends, expects_more=more)

    async def sync(self) -> None:
        """Returns when all changes that have returned are committed."""
        await self.enter()
        await self._store.committed()

    # --- errors of changes that have returned ---

    def _fail(self, ino: int, error: errors.AspenError) -> None:
        self.error_count += 1
        self._errors[ino] = self.error_count, error

    def check(self, ino: int, since: int) -> None:
        """Raises the last error of an open inode, if it came after `error_count` was `since`."""
        number, error = self._errors.get(ino, (0, None))
        if error is not None and number > since:
            raise error.with_traceback(None)

    def forget(self, ino: int) -> None:
        """Drops the error of an inode that is no longer open."""
        self._errors.pop(ino, None)
