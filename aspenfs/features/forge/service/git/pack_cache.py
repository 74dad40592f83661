"""Caches packs, indexes and loose objects as files on this host's disk; repository copies hard-link to them.

The files never change. They share the disk with the node's state, so the cache uses only a part of the free
space, and stops writing before the state would run out of room. The cache does not survive a restart.
"""

import errno
import os
import shutil
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.features.forge.core.objects.storage import StoredBytes
from aspenfs.features.forge.core.rows import read_storage_record
from aspenfs.limits import GIB, MIB, RESERVE_BYTES
from aspenfs.state_machine.store import Store

BYTES_MAX: Final = 32 * GIB
FREE_SHARE: Final = 4  # the cache keeps a quarter of the space that would be free without it
FILES_MAX: Final = 10_000
IDLE_S: Final = 24 * 3600
FREE_BYTES_MIN: Final = 2 * RESERVE_BYTES  # left for the log and the state
ROOM_CHECK_S: Final = 0.05
_NO_ROOM: Final = "this host's disk has no space for git's files: free some space, or use another host"


class RepositoryFile(NamedTuple):
    """One file of a repository's copy: `size` bytes from `start` of `content`, at the path `place`."""

    row: bytes
    content: StoredBytes
    start: int
    size: int
    place: str


@dataclass(slots=True)
class _Entry:
    """One cached file. `size` is 0 until the file is complete. It is not evicted while it has `users`."""

    store: Store
    row: bytes
    path: str
    size: int = 0
    users: int = 0
    used_s: float = 0.0
    filling: trio.Lock = field(default_factory=trio.Lock)

    @property
    def is_obsolete(self) -> bool:
        try:
            record = self.store.get(self.row)
        except errors.Stale:  # the store reads a snapshot that has been deleted
            return True
        return record is None or bool(read_storage_record(record.value).retired_ns)


_Key = tuple[bytes, int, int]  # row, when it was made, start


class PackCache:
    def __init__(self, directory: Path, bytes_max: int = BYTES_MAX) -> None:
        self._directory = directory
        self._bytes_max = bytes_max
        self._entries: OrderedDict[_Key, _Entry] = OrderedDict()  # the least recently used one first
        self.size = 0

    @asynccontextmanager
    async def hold(self, store: Store, parts: Sequence[RepositoryFile]) -> AsyncIterator[list[str]]:
        """Provides the paths of the cached files for `parts`, and pins the files during the block.

        It writes the missing ones. Raises NoSpace, and any error from reading chunks.
        """
        entries = [self._use(store, part) for part in parts]
        try:
            missing = [(entry, part) for entry, part in zip(entries, parts, strict=True) if not entry.size]
            if missing:
                await self._trim(sum(part.size for _, part in missing))
            for entry, part in missing:
                async with entry.filling:
                    if not entry.size:
                        await write_part(part, Path(entry.path))
                        entry.size = part.size
                        self.size += part.size
            yield [entry.path for entry in entries]
        finally:
            now_s = trio.current_time()
            for entry in entries:
                entry.users -= 1
                entry.used_s = now_s

    async def tidy(self) -> None:
        """Evicts the files of deleted repositories and retired packs, idle ones, and any over the limit."""
        for key in list(self._entries):
            entry = self._entries.get(key)
            if entry is not None and (entry.is_obsolete or entry.used_s + IDLE_S < trio.current_time()):
                await self._evict(key)
            await trio.lowlevel.checkpoint()
        await self._trim(0)

    def _use(self, store: Store, part: RepositoryFile) -> _Entry:
        key = part.row, part.content.stored.created_ns, part.start
        entry = self._entries.get(key)
        if entry is None:
            # A name of its own: an evicted file of the same part may just be being unlinked.
            path = f"{self._directory}/cached-{os.urandom(8).hex()}"
            entry = self._entries[key] = _Entry(store, part.row, path)
        self._entries.move_to_end(key)
        entry.users += 1
        return entry

    async def _trim(self, coming_bytes: int) -> None:
        room = shutil.disk_usage(self._directory).free + self.size - FREE_BYTES_MIN
        bytes_max = min(self._bytes_max, room // FREE_SHARE) - coming_bytes
        for key in list(self._entries):
            if self.size <= bytes_max and len(self._entries) <= FILES_MAX:
                return
            await self._evict(key)

    async def _evict(self, key: _Key) -> None:
        entry = self._entries.get(key)
        if entry is not None and not entry.users:
            del self._entries[key]
            self.size -= entry.size
            await _unlink(Path(entry.path))


async def write_part(part: RepositoryFile, target: Path) -> None:
    """Writes a repository's file to `target`, and removes it again on failure. May raise NoSpace."""
    check_room(target.parent, part.size)
    try:
        for offset in range(0, part.size, MIB):
            await append(target, await part.content.read(part.start + offset, min(MIB, part.size - offset)))
    except BaseException:
        await _unlink(target)
        raise


async def append(target: Path, data: bytes | bytearray) -> None:
    """Appends to a file in a thread, because a busy disk blocks writers. May raise NoSpace."""

    def write() -> None:
        check_room(target.parent, len(data))
        with disk_errors(), target.open("ab") as file:
            file.write(data)

    await trio.to_thread.run_sync(write)


def check_room(directory: Path, size: int) -> None:
    """Raises NoSpace if `size` more bytes, at least a MiB, would leave the node's state too little room."""
    if size >= MIB and shutil.disk_usage(directory).free < size + FREE_BYTES_MIN:
        raise errors.NoSpace(_NO_ROOM)


async def while_room_lasts(directory: Path, write: Callable[[], Awaitable[object]]) -> None:
    """Runs `write`, whose size is unknown. Cancels it and raises NoSpace if the disk gets too full."""

    async def watch() -> None:
        while True:
            await trio.sleep(ROOM_CHECK_S)
            check_room(directory, MIB)

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            await write()
            nursery.cancel_scope.cancel()
    except ExceptionGroup as group:
        raise group.exceptions[0] from None


@contextmanager
def disk_errors() -> Iterator[None]:
    """Turns the errors of a full disk into NoSpace."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise errors.NoSpace(_NO_ROOM) from None
        raise


async def _unlink(path: Path) -> None:
    with trio.CancelScope(shield=True):
        await trio.Path(path).unlink(missing_ok=True)
