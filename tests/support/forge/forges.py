"""A forge on a store in memory, with the chunks in a dict."""

import re
from collections.abc import Mapping, Sequence
from hashlib import sha256
from pathlib import Path

import trio

from aspenfs.chunks.core.backends import NoHeadroom
from aspenfs.features.forge.core.ports import ROOT_USER
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.repository import Repository
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import Compare, Operation, TxnResult
from tests.support.forge.gits import git
from tests.support.state_machine.subject import FakeClock, FakeEntropy


class ChunksHere:
    """`Chunks` that counts what transactions name."""

    def __init__(self, store: MemoryStore) -> None:
        self._store, self.held = store, dict[bytes, bytes]()
        self.counts: dict[bytes, int] = {}
        self.pinned: list[bytes] = []
        self.headroom = NoHeadroom()

    def put(self, data: bytes) -> bytes:
        digest = sha256(data).digest()
        self.held[digest] = data
        return digest

    def pin_all(self, digests: Sequence[bytes]):
        self.pinned += digests
        return lambda: [self.pinned.remove(digest) for digest in digests]

    def release(self, digests: Sequence[bytes]) -> None:
        pass

    async def read(self, digest: bytes, offset: int, size: int, ahead=()) -> bytes:
        return self.held[digest][offset : offset + size]

    async def txn(
        self, compares: Sequence[Compare], then: Sequence[Operation], named: Mapping[bytes, int]
    ) -> TxnResult:
        result = await self._store.txn(compares, then)
        if result.succeeded:
            for digest, delta in named.items():
                self.counts[digest] = self.counts.get(digest, 0) + delta
        return result

    async def yield_to_loop(self) -> None:
        await trio.lowlevel.checkpoint()


class Bytes:
    """A `Source`."""

    def __init__(self, data: bytes) -> None:
        self._data, self.size = data, len(data)

    def read(self, offset: int, size: int) -> bytes:
        return self._data[offset : offset + size]


def forge() -> Forge:
    clock = FakeClock()
    store = MemoryStore(clock, FakeEntropy(), trio.Event)
    made = Forge(store=store, chunks=ChunksHere(store), clock=clock, entropy=FakeEntropy(), host=lambda: "n1")
    store.observe(made.apply, (b"g/",))
    return made


async def filled(made: Forge, source: Path, name: str = "r") -> Repository:
    """A repository with the objects of another one, in one pack, and no refs."""
    repository = await made.create(name, ROOT_USER)
    git(source, "repack", "-a", "-d", "-q")
    for pack in (source / ".git/objects/pack").glob("*.pack"):
        identity = bytes.fromhex(pack.stem.removeprefix("pack-"))
        await repository.add_pack(
            identity, Bytes(pack.read_bytes()), pack.with_suffix(".idx").read_bytes(), 1
        )
    return repository


def history(directory: Path, parents: Sequence[Sequence[int]], object_format: str = "sha1") -> list[bytes]:
    """The ids of commits with these parents, by their numbers; tag cN names each."""
    git(directory, "init", "-q", "-b", "main", f"--object-format={object_format}")
    lines = []
    for number, above in enumerate(parents):
        lines.append(f"commit refs/tags/c{number}\nmark :{number + 1}\n")
        lines.append(f"committer A <a@b> {1_700_000_000 + number * 7 % 5} +0000\ndata 1\n{number % 10}\n")
        lines += [f"{'merge' if place else 'from'} :{one + 1}\n" for place, one in enumerate(above)]
        lines.append(f"M 644 inline f{number}\ndata 2\n{number % 10}\n\n")
    git(directory, "fast-import", "--quiet", "--force", stdin="".join(lines).encode())
    found = git(directory, "for-each-ref", "--format=%(objectname) %(refname)", "refs/tags")
    ids = {int(number): name.encode() for name, number in re.findall(r"(\w+) refs/tags/c(\d+)", found)}
    return [ids[number] for number in range(len(parents))]
