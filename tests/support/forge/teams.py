"""A team with one repository in memory, on a store where other transactions come in between."""

import hashlib
import inspect
import itertools
import zlib
from collections.abc import Awaitable, Callable, Mapping
from functools import partial, wraps
from typing import Any

import trio

from aspenfs.features.forge.core.consistency_check import ForgeRowCheck
from aspenfs.features.forge.core.ports import Principal
from aspenfs.features.forge.core.refs.update import RefChange, RefUpdateResult, change_refs
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.tracker.tracker import Merger
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import TxnResult
from tests.support.forge.forges import Bytes, ChunksHere
from tests.support.state_machine.subject import FakeClock, FakeEntropy

MAIN, FOR_MAIN = "refs/heads/main", "refs/for/main"
# ann, bob and cy are writers.
ADMIN, ANN, BOB, CY, CONTRIBUTOR, CI, READER = (
    Principal(uid, frozenset(("*", name, str(uid))), "n1")
    for uid, name in enumerate(("admin", "ann", "bob", "cy", "contributor", "ci", "reader"), 1000)
)


class SharedStore(MemoryStore):
    """As in a cluster, a transaction suspends before it is evaluated. `overtaking` runs then, once."""

    overtaking: Callable[[], Awaitable[object]] | None = None

    async def txn(self, *arguments: Any, **more: Any) -> TxnResult:
        other, self.overtaking = self.overtaking, None
        await (other or trio.lowlevel.checkpoint)()
        return await super().txn(*arguments, **more)


class Team:
    """After `start`, the branch main of the repository r has the commit `first`."""

    def __init__(self, merger: Merger | None = None) -> None:
        self.clock = clock = FakeClock()
        self.store = SharedStore(clock, FakeEntropy(), trio.Event)
        self.forge = Forge(
            store=self.store,
            chunks=ChunksHere(self.store),
            clock=clock,
            entropy=FakeEntropy(),
            host=lambda: "n1",
            merger=merger,
        )
        self.store.observe(self.forge.apply, (b"g/",))
        self._seconds = itertools.count(1_700_000_000)

    async def start(self) -> Team:
        self.repository = await self.forge.create(
            "r", ADMIN, writers=["ann", "bob", "cy"], contributors=["contributor"], reporters=["ci"]
        )
        self.tracker = self.forge.tracker(self.repository)
        self.first = await self.commit()
        await self.push(MAIN, self.first)
        return self

    async def store_object(self, kind: bytes, content: bytes) -> str:
        whole = b"%b %d\0%b" % (kind, len(content), content)
        name = hashlib.sha1(whole).digest()
        await self.repository.add_loose(name, Bytes(zlib.compress(whole)), 1)
        return name.hex()

    async def commit(
        self,
        *parents: str,
        message: bytes = b"Work",
        files: Mapping[bytes, bytes] = {},
        written_s: int = 0,
        headers: bytes = b"",
    ) -> str:
        entries = [
            b"100644 %b\0%b" % (name, bytes.fromhex(await self.store_object(b"blob", content)))
            for name, content in sorted(files.items())
        ]
        tree, now_s = await self.store_object(b"tree", b"".join(entries)), next(self._seconds)
        lines = [f"tree {tree}", *(f"parent {parent}" for parent in parents)]
        lines += [f"author Ann A <a@b> {written_s or now_s} +0000", f"committer C <c@d> {now_s} +0000", ""]
        return await self.store_object(b"commit", "\n".join(lines).encode() + headers + b"\n" + message)

    def ref(self, name: str) -> str:
        return (self.repository.refs.get(name.encode()) or b"").decode()

    async def push(self, ref: str, value: str, who: Principal = ANN, *options: str) -> RefUpdateResult:
        """Forced. An empty value deletes the ref."""
        change = RefChange(ref.encode(), self.ref(ref).encode() or None, value.encode() or None)
        return await change_refs(self.repository, [change], who, 1, options)

    async def propose(self, **commit: Any) -> str:
        """The head of a new patch of ann's, on top of `first`."""
        head = await self.commit(self.first, **commit)
        await self.push(FOR_MAIN, head)
        return head

    async def protect(self, refs: str = MAIN, **rule: object) -> None:
        await self.forge.change("r", ADMIN, rules=[{"refs": refs, **rule}])

    def faults(self) -> list[Any]:
        return [fault for _, fault in ForgeRowCheck(self.store.scan, self.store.get).faults()]


def in_team(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Runs a test with a `Team` as its first argument, and checks all rows afterwards."""

    async def main(**given: Any) -> None:
        team = await Team().start()
        await test(team, **given)
        assert team.faults() == []

    @wraps(test)
    def run(**given: Any) -> None:
        trio.run(partial(main, **given))

    others = list(inspect.signature(test).parameters.values())[1:]
    run.__signature__ = inspect.Signature(others)  # type: ignore[attr-defined]
    return run
