"""What the forge needs of its host (`views/forge/local.py`, Host)."""

import logging
import os
import shutil
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import trio

from aspenfs import errors
from aspenfs.runtime.forge.copies import Copies
from aspenfs.runtime.forge.indexing import index_pack
from aspenfs.runtime.forge.spool import FileSpool

log = logging.getLogger(__name__)


class GitHost:
    """`directory` is emptied: what lies there belonged to processes that wrote to a mount that has ended."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(mode=0o700)
        self.git = Copies(directory)
        self._nursery: trio.Nursery | None = None
        self._limit = trio.CapacityLimiter(2)  # processes that index packs

    def spool(self) -> FileSpool:
        return FileSpool(self.directory)

    def is_alive(self, pid: int) -> bool:
        """0: a process of another PID namespace, which nobody here can see."""
        return not pid or os.path.exists(f"/proc/{pid}")

    async def in_thread(self, work: Callable[[], object]) -> object:
        return await trio.to_thread.run_sync(work)

    def begin_index(self, pack: Any) -> Callable[[], Awaitable[bytes]]:
        job = _Job(os.dup(pack.descriptor()), pack.size)
        work = partial(job.run, self.directory, self._limit)
        if self._nursery is None:
            return partial(job.now, work)
        self._nursery.start_soon(work)
        return job.wait

    async def run(self) -> None:
        """Lets packs be verified beside everything else, until it is cancelled."""
        async with trio.open_nursery() as self._nursery:
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None


class _Job:
    """A pack that is verified. Nobody may wait for it in the end."""

    def __init__(self, pack: int, size: int) -> None:
        self._pack, self._size = pack, size
        self._done = trio.Event()
        self._index = b""
        self._error: errors.AspenError | None = errors.Corrupt("pack", 0, "interrupted", "push again")

    async def run(self, directory: Path, limit: trio.CapacityLimiter) -> None:
        try:
            async with limit:
                self._index = await index_pack(self._pack, self._size, directory)
            self._error = None
        except errors.AspenError as error:
            self._error = error
        except Exception as error:
            log.exception("a pack cannot be verified")
            self._error = errors.Corrupt("pack", 0, repr(error), "see the log of the daemon")
        finally:
            os.close(self._pack)
            self._done.set()

    async def wait(self) -> bytes:
        await self._done.wait()
        if self._error is not None:
            raise self._error
        return self._index

    async def now(self, work: Callable[[], Awaitable[None]]) -> bytes:
        if not self._done.is_set():
            await work()
        return await self.wait()
