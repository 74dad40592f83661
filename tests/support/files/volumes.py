"""A file system on a MemoryStore, for tests of the domain: real code, memory below."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from unittest.mock import patch

import blake3
import trio

from aspenfs import errors
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.features.files.core.check import FilesystemCheck
from aspenfs.features.files.core.layout import USAGE_KEY
from aspenfs.features.files.core.volume import Volume
from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import absent
from aspenfs.stored.check import Problem
from aspenfs.vfs.tree import Usage
from tests.support.trees.subject import CountingEntropy, StepClock, User
from tests.support.vfs.mounts import TestMount


class MemoryChunks:
    """The Blobs port over a dict."""

    def __init__(self) -> None:
        self.chunks: dict[bytes, bytes] = {}

    def put(self, data: bytes) -> bytes:
        digest = blake3.blake3(data).digest()
        self.chunks[digest] = bytes(data)
        return digest

    def get(self, digest: bytes, offset: int = 0, size: int | None = None) -> bytes:
        data = self.chunks.get(digest)
        if data is None:
            raise errors.NotFound(f"chunk {digest.hex()}")
        return data[offset : len(data) if size is None else offset + size]

    def has(self, digest: bytes) -> bool:
        return digest in self.chunks

    def delete(self, digests: Sequence[bytes]) -> None:
        for digest in digests:
            self.chunks.pop(digest, None)


CALLER = User()


class Setup:
    def __init__(self) -> None:
        self.clock = StepClock()
        self.store = MemoryStore(self.clock, CountingEntropy(), trio.Event)
        self.chunk_store = MemoryChunks()
        self.volume = Volume(self.store, RefcountedChunks(self.store, self.chunk_store), self.clock)
        self.mount = TestMount()
        self.tree = FilesTree(self.volume, lambda: Usage(4096, 100, 50, 0, 0), self.mount)
        self.shown = self.mount.show(self.tree)  # for a FileSystem

    def problems(self) -> list[Problem]:
        return list(FilesystemCheck(self.store, self.chunk_store.has).problems())


def run(test: Callable[[Setup], Awaitable[None]]) -> None:
    """Runs `test` on a fresh, formatted file system and checks every invariant after it."""

    async def main() -> None:
        setup = Setup()
        await setup.volume.format()
        with trio.fail_after(60):
            await test(setup)
        while await setup.tree.reap():
            pass
        assert setup.problems() == []

    trio.run(main)


def everything(setup: Setup) -> Iterator[bytes]:
    for key, _ in setup.store.scan(b"f/", b"f0"):
        yield key


def losing_races(volume: Volume) -> AbstractContextManager[object]:
    """Meanwhile the compares of each transaction fail, as if another node always came first."""
    return patch.object(volume, "txn", lambda *_, **__: volume.store.txn([absent(USAGE_KEY)], []))


async def scattered(setup: Setup, extents: int) -> int:
    """A file of so many extents of one byte, every second byte a hole."""
    attr, _ = await setup.tree.create(1, b"f", 0o644, 2, CALLER)
    for index in range(extents):
        await setup.tree.writer.write(attr.ino, 2 * index, b"x")
    return attr.ino
