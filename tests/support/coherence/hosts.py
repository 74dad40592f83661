"""Several hosts over one replicated store, without Raft: one log, and a replica of the state on each host.

What a host may see differently from another one is what a real cluster lets differ: how far it has applied
the log, when its own proposals come back to it, and whether it reaches the others at all. All of it is
decided by a seed, in virtual time (`trio.testing.MockClock`), so a run that fails fails again.

    Log         what is agreed: one order of commands
    HostStore   the Store port of one host: an engine of its own that is fed from the log
    Host        what is mounted there: volume, trees
    Hosts       the log and the hosts; `run` makes one and runs a test in it
"""

import math
import random
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import trio
import trio.testing

from aspenfs import errors
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.chunks.core.rows import named_by
from aspenfs.features.files.core.check import FilesystemCheck
from aspenfs.features.files.core.schema import SCHEMA
from aspenfs.features.files.core.volume import Volume
from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.limits import PROPOSAL_TIMEOUT_MS
from aspenfs.state_machine import commands, scopes
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.levels import DELEGATIONS
from aspenfs.state_machine.memory_state import MemoryState
from aspenfs.state_machine.patience import is_patient
from aspenfs.state_machine.speculative.writes import SpeculativeWrites
from aspenfs.state_machine.state import Outcome
from aspenfs.state_machine.store import Dedup, Observer
from aspenfs.state_machine.types import Compare, Event, Operation, Record, TxnResult
from aspenfs.state_machine.watch import Watcher
from aspenfs.stored.check import Problem
from aspenfs.vfs.tree import Usage
from tests.support.coherence.peers import HostPeers
from tests.support.files.volumes import MemoryChunks
from tests.support.trees.subject import Mounted
from tests.support.vfs.mounts import TestMount

EPOCH_NS = 1_700_000_000_000_000_000
TIMEOUT_S = PROPOSAL_TIMEOUT_MS / 1000
POLL_S = 0.0005  # for `until`, where a test must act before the next message arrives


class VirtualClock:
    """The time of the virtual clock; no two looks give the same."""

    def __init__(self) -> None:
        self._last = EPOCH_NS

    def time_ns(self) -> int:
        self._last = max(self._last + 1, EPOCH_NS + int(trio.current_time() * 1e9))
        return self._last

    def monotonic_ns(self) -> int:
        return self.time_ns()


class Entry(NamedTuple):
    command: Command
    proposer: int  # node id
    origin: object


class HostLink:
    """The `kv.speculative.group_queue.ProposalPort` of a HostStore."""

    def __init__(self, store: HostStore) -> None:
        self.store = store
        self.refusal: errors.AspenError | None = None  # of the local disk
        self.stall: errors.AspenError | None = None  # of the chunks' way to a majority
        self._proposals: list[tuple[Command, Callable[[object], None]]] = []

    @property
    def alone(self) -> bool:
        return self.store.hosts.alone

    @property
    def has_leader(self) -> bool:
        return not self.store.cut

    def check(self, operations: Sequence[Operation]) -> None:
        if operations and self.refusal is not None:
            raise self.refusal

    def chunk_bytes(self, operations: Sequence[Operation]) -> int:
        return 0

    def is_prepared(self, operations: Sequence[Operation]) -> bool:
        return self.stall is None and not any(named_by(operations))

    async def prepare(self, operations: Sequence[Operation]) -> None:
        if self.stall is not None:
            raise self.stall.with_traceback(None)

    def propose(self, command: Command, encoded: bytes, done: Callable[[object], None]) -> None:
        self._proposals.append((command, done))
        self.spawn(self._propose_first)

    async def _propose_first(self) -> None:
        await trio.sleep(self.store.delay())
        command, done = self._proposals.pop(0)
        try:
            done(await self.store._run(command, delayed=False))
        except errors.AspenError as error:
            done(error)

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        self.store.hosts.nursery.start_soon(work)

    async def wait(self, signal: Any, timeout_s: float) -> None:
        with trio.move_on_after(timeout_s):
            await signal.wait()


class HostStore:
    """The Store port on one host. `delay` gives how long an entry takes to get here, in virtual seconds."""

    def __init__(self, hosts: Hosts, node_id: int, delay: Callable[[], float]) -> None:
        self.hosts, self.node_id, self.delay = hosts, node_id, delay
        self.state = MemoryState()
        self.engine = Engine(self.state, hosts.clock, hosts, trio.Event)
        self.get, self.range, self.scan = self.engine.get, self.engine.range, self.engine.scan
        self.heads, self.page = self.engine.heads, self.engine.page
        self.current_writer = self.engine.current_writer
        self.link = HostLink(self)
        self.ahead = SpeculativeWrites(self.engine, node_id, hosts.clock, trio.Event, self.link, SCHEMA)
        self.outcomes: dict[int, Outcome] = {}  # of entries that somebody here waits for
        self.paused = False  # applies nothing: a slow host
        self.cut = False  # and reaches nobody: a partition
        self.belated: list[Entry] | None = None  # what is proposed while `cut`, and arrives afterwards
        self.abandoned_total = 0
        self._moved = trio.Event()

    @property
    def alone(self) -> bool:
        return self.hosts.alone

    @property
    def is_only_member(self) -> bool:
        return self.hosts.alone or self.hosts.is_left_alone

    @property
    def leaderless(self) -> bool:
        return self.cut

    @property
    def revision(self) -> int:
        return self.engine.revision

    @property
    def replay_floor(self) -> int:
        return self.engine.revision

    @property
    def level(self) -> int:
        return self.engine.level

    @property
    def level_changed(self) -> list[Callable[[], object]]:
        return self.engine.level_changed

    def all_rows(self):
        return self.engine.overlay

    # --- applying ---

    def apply_next(self) -> None:
        """One more entry, as the replica does it: evaluated, shown, told to observers."""
        entry = self.hosts.log[self.revision]
        origin = entry.origin if entry.proposer == self.node_id else None
        index, outcome = self.engine.submit(entry.command, origin)
        self.engine.committed_to(index)
        self.state.apply(self.engine.overlay.pending(index))
        self.engine.overlay.evict(index)
        if index in self.outcomes:
            self.outcomes[index] = outcome
        self._moved.set()
        self._moved = trio.Event()

    def catch_up(self) -> None:
        while self.revision < len(self.hosts.log):
            self.apply_next()

    async def pump(self) -> None:
        while True:
            if not self._has_work():
                await self.hosts.changed.wait()
                continue
            await trio.sleep(self.delay())
            if self._has_work():
                self.apply_next()

    def _has_work(self) -> bool:
        return self.revision < len(self.hosts.log) and not (self.paused or self.cut)

    def leap(self) -> None:
        """After `paused`: all that it has missed at once, before anybody who waits for some of it goes on."""
        self.catch_up()
        self.go_on()

    def go_on(self) -> None:
        """After `paused` or `cut`."""
        self.paused = self.cut = False
        if self.belated:
            self.hosts.log += self.belated
            self.belated.clear()
        self.hosts.tell()

    async def _until(self, index: int) -> None:
        with trio.move_on_after(math.inf if is_patient() else TIMEOUT_S):
            while self.revision < index:
                await self._moved.wait()
        if self.revision < index:
            raise errors.NoQuorum("the entry did not come back in time")

    # --- the port ---

    async def txn(
        self,
        compares: Sequence[Compare],
        then: Sequence[Operation],
        else_: Sequence[Operation] = (),
        *,
        dedup: Dedup | None = None,
        origin: object = None,
    ) -> TxnResult:
        command, _ = self.engine.txn_command(compares, then, else_, dedup)
        result = await self._run(command, origin)
        assert isinstance(result, TxnResult)
        return result

    async def _run(self, command: Command, origin: object = None, *, delayed: bool = True) -> Any:
        command = commands.decode(commands.encode(command))  # what travels is bytes
        await self._wait_while_patient()
        if self.cut:
            if self.belated is not None:
                self.belated.append(Entry(command, self.node_id, origin))
            await trio.sleep(TIMEOUT_S)
            self.abandoned_total += 1
            raise errors.NoQuorum("nobody answers")
        if delayed and not self.alone:
            await trio.sleep(self.delay())  # to the leader
        log = self.hosts.log
        log.append(Entry(command, self.node_id, origin))
        index = len(log)
        self.outcomes[index] = Outcome(None, (), ())
        self.hosts.tell()
        try:
            if self.alone:
                self.catch_up()
            await self._until(index)
            result = self.outcomes[index].result
        finally:
            del self.outcomes[index]
        if isinstance(result, errors.AspenError):
            raise result
        return result

    async def committed(self, revision: int | None = None) -> int:
        if revision is None:
            await self.ahead.drain()
        return await self.engine.committed(revision)

    def observe(self, observer: Observer, keyspaces: Collection[bytes] = ()) -> Callable[[], None]:
        return self.engine.observe(observer, keyspaces)

    def watch(self, start: bytes, end: bytes, *, from_revision: int | None = None) -> Watcher:
        return self.engine.watch(start, end, from_revision=from_revision)

    async def require_level(self, level: int) -> None:
        if level > self.level:
            await self._run(self.engine.level_command(level))

    async def lease_grant(self, ttl_ms: int, lease: int = 0) -> int:
        return int(await self._run(self.engine.grant_command(ttl_ms, lease)))

    async def lease_keepalive(self, lease: int) -> int:
        return int(await self._run(self.engine.keepalive_command(lease)))

    async def lease_revoke(self, lease: int) -> None:
        await self._run(self.engine.revoke_command(lease))

    def leases(self) -> list[tuple[int, int, int]]:
        return self.engine.leases()

    async def compact(self, revision: int) -> None:
        while await self._run(self.engine.compact_command(revision)):
            pass

    def is_current(self, inodes: Collection[int] | None = None) -> bool:
        return not self.cut and not self._lacks(inodes)

    def _lacks(self, inodes: Collection[int] | None) -> bool:
        """Whether a read waits for an unapplied entry. Only those of keys and secrets go by their scope."""
        if self.revision >= len(self.hosts.log):
            return False
        return (
            inodes is None
            or {*scopes.SECRETS, *scopes.of_permissions(b"")}.isdisjoint(inodes)
            or any(
                SCHEMA.scope_of(one.command) is None or not scopes.changed_by(one.command).isdisjoint(inodes)
                for one in self.hosts.log[self.revision :]
            )
        )

    async def _wait_while_patient(self) -> None:
        while self.cut and is_patient():
            await self.hosts.changed.wait()

    async def barrier(self, inodes: Collection[int] | None = None) -> int:
        await self._wait_while_patient()
        if self.cut:
            await trio.sleep(TIMEOUT_S)
            raise errors.NoQuorum("nobody answers")
        if self._lacks(inodes):
            await self._until(len(self.hosts.log))
        return self.revision


class Beside:
    """The Tasks port over a nursery; an error of ours is for those who wait, any other fails the test."""

    nursery: trio.Nursery

    def event(self) -> trio.Event:
        return trio.Event()

    async def pause(self) -> None:
        await trio.sleep(0.001)

    async def wait(self, signal: Any, timeout_s: float) -> None:
        with trio.move_on_after(timeout_s):
            await signal.wait()

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        self.nursery.start_soon(work)


class Host:
    """files/ mounted on one host, with its housekeeping, but no kernel: `mounted` drives it by paths."""

    def __init__(self, hosts: Hosts, node_id: int, delay_s: float = 0.002, mode: str = "") -> None:
        """`mode`: default, wsync or nowsync for a host that takes delegations. wsync is also `soft`."""
        self.hosts, self.mode, self.peers = hosts, mode, HostPeers(self)
        self.members: set[int] | None = None  # None: whoever asks
        self.scope = trio.CancelScope()
        self.store = hosts.store(node_id, delay_s)
        self.tasks = Beside()
        self.volume = Volume(
            self.store,
            RefcountedChunks(self.store, hosts.chunk_store),
            hosts.clock,
            tasks=self.tasks,
            is_member=self.is_member,
            peers=self.peers if mode else None,
            nowsync=mode == "nowsync",
            repeats=mode == "default",
        )
        self.mount = TestMount()
        self.tree = FilesTree(self.volume, lambda: Usage(4096, 100, 50, 0, 0), self.mount)
        self.shown = self.mount.show(self.tree)  # for a FileSystem
        self.mounted = Mounted(self.tree)
        self.store.observe(self._observe)
        self.rounds = True

    def is_member(self, node: int) -> bool:
        return self.members is None or node in self.members

    async def start(self) -> None:
        await self.hosts.nursery.start(self._run)
        await self.volume.format()
        self.tree.orphans.recover()
        await self.tree.orphans.round()
        await self.tree.locks.begin()
        if self.mode:
            await self.store.require_level(DELEGATIONS)
            await self.volume.delegations.round()

    async def _run(self, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                self.tasks.nursery = nursery
                nursery.start_soon(self._upkeep)
                task_status.started()

    async def _upkeep(self) -> None:
        while True:
            await trio.sleep(0.5)
            if self.rounds:
                await self.tree.locks.round()
                with suppress(errors.NoQuorum):
                    await self.tree.orphans.round()
                    await self.volume.delegations.round()
                    await self.tree.reap()
                    if not self.store.alone:
                        await self.tree.locks.publish()

    def _observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        if not self.store.alone:
            for event in events:
                self.tree.on_change(event, origin is self.volume)

    def kill(self) -> None:
        """As SIGKILL does it: whatever it was about to do, it does not."""
        self.store.cut = True
        self.scope.cancel()

    async def unmount(self) -> None:
        self.tree.orphans.unmounted()
        await self.volume.delegations.end()
        await self.tree.orphans.session.close()
        await self.tree.reap()
        self.kill()


class Hosts:
    """The agreed log and those who follow it. `random` is the only source of chance."""

    def __init__(self, seed: int = 0) -> None:
        self.random = random.Random(seed)
        self.clock = VirtualClock()
        self.chunk_store = MemoryChunks()  # replicated beside the log: every host has every chunk
        self.log: list[Entry] = []
        self.alone = False
        self.has_leader = True
        self.is_left_alone = False  # there is one member, and its proposals are still in flight
        self.changed = trio.Event()
        self.hosts: list[Host] = []
        self.nursery: trio.Nursery

    def random_bytes(self, size: int) -> bytes:
        return self.random.randbytes(size)

    def tell(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    def store(self, node_id: int, delay_s: float = 0.002) -> HostStore:
        """A store that applies what is agreed, each entry within `delay_s`."""
        store = HostStore(self, node_id, lambda: self.random.uniform(0, delay_s))
        store.catch_up()
        self.nursery.start_soon(store.pump)
        return store

    async def host(self, node_id: int, delay_s: float = 0.002, mode: str = "") -> Host:
        """files/ mounted on one host more."""
        host = Host(self, node_id, delay_s, mode)
        await host.start()
        self.hosts.append(host)
        return host

    async def everywhere(self) -> None:
        """Returns when every host that is there has applied all that is agreed."""
        for host in self.hosts:
            if not host.store.cut:
                await host.store.barrier()

    def volume(self, node_id: int, delay_s: float = 0.002) -> Volume:
        store = self.store(node_id, delay_s)
        return Volume(store, RefcountedChunks(store, self.chunk_store), self.clock)

    async def end_leases(self) -> None:
        """What the leader does now and then."""
        store = HostStore(self, 0, lambda: 0.0)
        while True:
            await trio.sleep(0.25)
            store.catch_up()
            if not self.has_leader:  # this stands in for `Outages.prolonged`
                for lease, _, _ in store.leases():
                    self.log.append(Entry(store.engine.keepalive_command(lease), 0, None))
            elif (command := store.engine.expire_command()) is not None:
                self.log.append(Entry(command, 0, None))
                self.tell()

    def problems(self) -> list[Problem]:
        """What is wrong with files/ after all that is agreed."""
        store = HostStore(self, 0, lambda: 0.0)
        store.catch_up()
        return list(FilesystemCheck(store, self.chunk_store.has).problems())

    def rows(self, prefix: bytes) -> Iterator[tuple[bytes, Record]]:
        store = HostStore(self, 0, lambda: 0.0)
        store.catch_up()
        return store.scan(prefix, prefix + b"\xff" * 300)


def run(test: Callable[[Hosts], Awaitable[None]], seed: int = 0, *, seconds: float = 600) -> None:
    """Runs `test` in virtual time; afterwards every invariant of files/ holds."""

    async def main() -> None:
        hosts = Hosts(seed)
        async with trio.open_nursery() as nursery:
            hosts.nursery = nursery
            nursery.start_soon(hosts.end_leases)
            with trio.fail_after(seconds):
                await test(hosts)
            nursery.cancel_scope.cancel()
        assert hosts.problems() == []

    # As pytest-trio does it: the order in which tasks run is a function of the seed too.
    scheduling = vars(trio._core._run)
    scheduling["_ALLOW_DETERMINISTIC_SCHEDULING"] = True
    scheduling["_r"].seed(seed)
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


async def together(*works: Callable[[], Awaitable[object]]) -> list[Any]:
    """All at once; what each returned, or the error of ours that it raised."""
    results: list[Any] = [None] * len(works)

    async def one(at: int, work: Callable[[], Awaitable[object]]) -> None:
        try:
            results[at] = await work()
        except errors.AspenError as error:
            results[at] = error

    async with trio.open_nursery() as nursery:
        for at, work in enumerate(works):
            nursery.start_soon(one, at, work)
    return results


def with_hosts(test: Callable[[Hosts, Host, Host, Host], Awaitable[None]], seed: int = 0) -> None:
    async def main(hosts: Hosts) -> None:
        a, b, c = [await hosts.host(node_id) for node_id in (1, 2, 3)]
        await hosts.everywhere()
        await test(hosts, a, b, c)

    run(main, seed)
