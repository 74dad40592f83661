"""The workload of file locks: programs on each mount of `files.py` lock a few files, and count in them.

A program works in bursts, so that its node takes lock delegations and other nodes recall them. The checks
compare what the programs were told with each other, and with the sessions in the committed log.
"""

import os
import stat
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from aspenfs import errors
from aspenfs.cluster.raft.types import Entry
from aspenfs.features.files.core import layout
from aspenfs.file_locks import rows as lock_rows
from aspenfs.state_machine.levels import LOWEST_SERVED
from aspenfs.state_machine.types import Event
from aspenfs.vfs.locks.table import END_MAX, Lock, conflict
from tools.simulator.cluster import SimCluster
from tools.simulator.invariants import Violation
from tools.simulator.scheduler import RandomStreams
from tools.simulator.workloads.file_nodes import SimFilesMount
from tools.simulator.workloads.files import FAILURES, FileWorkload, RootCaller

_FILES: Final = 3  # the first is locked with flock(2), the others with fcntl(2)
_RANGES: Final = ((0, END_MAX), (0, 9), (10, END_MAX))  # of the last file; byte 0 protects its number
_PROGRAMS: Final = 2  # on each host
_ROUND_S: Final = 0.5
_BURST_MAX: Final = 30  # locks in a row
_FAILURES: Final = (*FAILURES, errors.NoLocks)


@dataclass(frozen=True, slots=True)
class LockMix:
    """How the lock programs behave."""

    roaming: float = 0.3  # the fraction of bursts on a random file, and not on their node's own
    reading: float = 0.5  # the fraction of bursts that only read
    waiting: float = 0.5  # the fraction of requests that wait
    think_s: float = 0.5  # the mean time between two bursts


@dataclass(eq=False, slots=True)
class Claim:
    """A lock from its request until its release is committed."""

    host: SimFilesMount
    ino: int
    lock: Lock
    session: int  # the last under which it may be in the rows
    is_held: bool = False  # as its program believes
    rivals: list[Claim] = field(default_factory=list)  # all that have conflicted since the request


class LockWorkload:
    """Runs lock programs and sessions on each mount of a `FileWorkload`, and stops with it."""

    def __init__(
        self, cluster: SimCluster, streams: RandomStreams, files: FileWorkload, mix: LockMix
    ) -> None:
        self.cluster = cluster
        self.files = files
        self.mix = mix
        self.rng = streams.stream("locks")
        self.counts: dict[int, int] = {}  # by file: the last number whose writer has unlocked it
        self.figures = Counter[str]()
        self._claims: list[Claim] = []
        self._sessions: dict[bytes, int] = {}  # of the committed log: key -> the revision that created it
        self._programs: list[LockProgram] = []

    def start(self) -> None:
        self.files.mounted.append(self._on_mount)
        self.cluster.applied.append(self._on_applied)

    @property
    def busy(self) -> bool:
        members = self.cluster.members()
        return any(not program.is_done and program.host.process in members for program in self._programs)

    def all_figures(self) -> Counter[str]:
        """Returns the counts of the programs and of all hosts, without those that are 0."""
        hosts = [program.host.tree.locks.delegations for program in self._programs[::_PROGRAMS]]
        taken_count = sum(host.taken for host in hosts)
        grants = sum(host.grants for host in hosts)
        return self.figures + Counter(lock_delegations=taken_count, locks_without_commit=grants)

    def _on_applied(self, entry: Entry, events: Sequence[Event]) -> None:
        for key, record, _ in events:
            if key.startswith(layout.SESSION_PREFIX):
                self._sessions[key] = 0 if record is None else record.create_revision

    def _on_mount(self, host: SimFilesMount) -> None:
        def observe(revision: int, events: Sequence[Event], origin: object) -> None:
            for event in events:
                if event.key.startswith((layout.LOCK_PREFIX, layout.SESSION_PREFIX)):
                    host.tree.on_change(event, origin is host.volume)

        host.store.observe(observe, (layout.LOCK_PREFIX[:2],))
        host.store.spawn(partial(self._keep_up, host))
        for owner in range(1, 1 + _PROGRAMS):
            self._programs.append(LockProgram(self, host, owner))
            host.store.spawn(self._programs[-1].run)

    async def _keep_up(self, host: SimFilesMount) -> None:
        """Maintains a host's session and locks.

        In place of the expiry of leases, it ends the sessions of nodes that it does not reach.
        """
        session = host.tree.orphans.session
        while True:
            await host.tree.locks.round()
            with suppress(errors.AspenError):
                await session.refresh(())
                for key, row in host.store.range(layout.session_key(0), layout.session_key(1 << 32)):
                    node = int.from_bytes(key[3:], "big")
                    is_away = node not in host.connected() or not host.volume.is_member(node)
                    if is_away and node != host.node and self.rng.random() < 0.2:
                        await host.store.lease_revoke(row.lease)
                        self.figures["sessions_ended"] += 1
            await host.store.sleep(_ROUND_S)

    def is_live(self, host: SimFilesMount, session: int) -> bool:
        """Whether a session exists in the committed log, and its node is a member on every node."""
        is_member = all(host.node in member.configuration.members for member in self.cluster.members())
        return is_member and self.exists(host, session)

    def exists(self, host: SimFilesMount, session: int) -> bool:
        return bool(session) and self._sessions.get(layout.session_key(host.node)) == session

    def claim(self, host: SimFilesMount, ino: int, lock: Lock) -> Claim:
        """Records the start of a request."""
        new = Claim(host, ino, lock, host.tree.orphans.session.created)
        self._claims = [old for old in self._claims if old.host.process.alive or self._has_session(old.host)]
        for other in self._claims:
            if other.ino == ino and conflict(other.lock, lock):
                other.rivals.append(new)
                new.rivals.append(other)
        self._claims.append(new)
        return new

    def _has_session(self, host: SimFilesMount) -> bool:
        return self.exists(host, host.tree.orphans.session.created)

    def end(self, claim: Claim) -> None:
        """Records that a claim's program has given it up. It counts until its node has no such lock."""
        claim.is_held = False
        claim.host.store.spawn(partial(self._end_when_settled, claim))

    async def _end_when_settled(self, claim: Claim) -> None:
        while claim.host.tree.locks.is_changing(claim.ino):
            await claim.host.store.sleep(0.1)
        self._claims.remove(claim)

    def check_grant(self, claim: Claim, had_ended: bool) -> None:
        """Checks a lock that has been granted.

        `had_ended` is whether its node's session was already over at the time of the request.
        """
        host = claim.host
        session = claim.host.tree.orphans.session.created
        if had_ended and session == claim.session:
            raise Violation("locks-session", f"node {host.node} grants {claim.lock} after its session's end")
        claim.session = session
        claim.is_held = True
        for other in claim.rivals:
            if other.is_held and self.is_live(other.host, other.session) and self.is_live(host, session):
                raise Violation("locks-exclusion", f"inode {claim.ino}: {claim.lock} beside {other.lock}")


class LockProgram:
    """A process that locks files as the kernel and `vfs/` would ask for it."""

    def __init__(self, workload: LockWorkload, host: SimFilesMount, owner: int) -> None:
        self._workload = workload
        self._rng = workload.rng
        self._mix = workload.mix
        self.host = host
        self._tree = host.tree
        self._owner = owner
        self._files: list[int] = []
        self._errors = 0  # of the mount, before the last write
        self.is_done = False

    async def run(self) -> None:
        workload = self._workload
        rng = self._rng
        mix = self._mix
        store = self.host.store
        while len(self._files) < _FILES:
            with suppress(*FAILURES, errors.NotFound, errors.AlreadyExists):
                self._files.append(await self._ensure(b"locked-%d" % len(self._files)))
                continue
            await store.sleep(0.1)
        while not workload.files.stopped:
            await store.sleep(rng.expovariate(1 / mix.think_s))
            at = rng.randrange(_FILES) if rng.random() < mix.roaming else self.host.node % _FILES
            only_reads = rng.random() < mix.reading
            for _ in range(rng.randrange(_BURST_MAX)):
                if not self._may_lock():
                    break
                await self._step(at, is_exclusive=not only_reads and rng.random() < 0.7)
                await store.sleep(rng.expovariate(100))
        self.is_done = True

    def _may_lock(self) -> bool:
        """Whether the run goes on, a daemon would serve, and the node has a session."""
        is_served = self.host.store.level >= LOWEST_SERVED
        return not self._workload.files.stopped and is_served and bool(self._tree.orphans.session.created)

    async def _ensure(self, name: bytes) -> int:
        await self._tree.gate.before_lookup(layout.ROOT, name)
        with suppress(errors.AlreadyExists):
            await self._tree.names.make(layout.ROOT, name, stat.S_IFREG | 0o644, 0, 0)
        ino = self._tree.names.find(layout.ROOT, name)[0]
        await self._tree.volume.delegations.wait_committed(ino)
        return ino

    def _lock(self, at: int, is_exclusive: bool) -> Lock:
        owner = self._owner
        start, end = self._rng.choice(_RANGES) if at == _FILES - 1 else _RANGES[0]
        is_flock = at == 0
        return Lock(self.host.node, owner, is_flock, is_exclusive, start, end, owner, owner, 0)

    async def _step(self, at: int, *, is_exclusive: bool) -> None:
        """Locks the file at the index `at`, reads or raises its number, and unlocks it.

        Now and then it only tests the lock, or locks a second file meanwhile, which may deadlock.
        """
        draw = self._rng.random()
        wanted = self._lock(at, is_exclusive)
        if draw < 0.03:
            await self._test(self._files[at], wanted)
        elif claim := await self._take(self._files[at], wanted):
            number = 0 if wanted.start else await self._count(claim)
            uses_fcntl = at > 0
            if uses_fcntl and draw < 0.1:
                other_file = self._files[3 - at]  # of 1 and 2, the other one
                if second := await self._take(other_file, wanted):
                    await self._release(second, 0)
            await self._release(claim, number)

    async def _test(self, ino: int, wanted: Lock) -> None:
        workload = self._workload
        claim = workload.claim(self.host, ino, wanted)
        held = [rival for rival in claim.rivals if rival.is_held]
        with suppress(*_FAILURES):
            await self.host.store.barrier()
            blocker = await self._tree.test_lock(ino, wanted)
            if blocker is not None and not claim.rivals:
                raise Violation("locks-refused", f"F_GETLK on node {self.host.node} finds {blocker}")
            if blocker is None and any(
                rival.is_held and workload.is_live(rival.host, rival.session) for rival in held
            ):
                raise Violation("locks-hidden", f"F_GETLK on node {self.host.node} misses a lock on {ino}")
        workload.end(claim)

    async def _take(self, ino: int, wanted: Lock) -> Claim | None:
        workload = self._workload
        host = self.host
        tree = self._tree
        claim = workload.claim(host, ino, wanted)
        waits = self._rng.random() < self._mix.waiting
        had_ended = not workload.exists(host, claim.session)
        earlier = self._waiting(ino, wanted)
        workload.cluster.trace(f"node {host.node} locks inode {ino}, waits={waits}: {wanted}")
        try:
            if not tree.lock_now(ino, wanted, waits=waits):
                try:
                    await tree.lock(ino, wanted, waits=waits)
                except errors.WouldBlock:
                    await host.store.barrier()
                    await tree.lock(ino, wanted, waits=waits)
        except (errors.WouldBlock, errors.WouldDeadlock, *_FAILURES) as error:
            workload.cluster.trace(f"node {host.node} does not get {wanted}: {error!r}")
            if isinstance(error, errors.WouldBlock | errors.WouldDeadlock):
                workload.figures["locks_refused" if not waits else "deadlocks"] += 1
                if not claim.rivals:
                    raise Violation("locks-refused", f"node {host.node}, inode {ino}: {error}") from None
            workload.end(claim)
            return None
        workload.cluster.trace(f"node {host.node} has inode {ino}: {wanted}")
        workload.figures["locks"] += 1
        workload.check_grant(claim, had_ended)
        if waits and (passed := earlier & self._waiting(ino, wanted)):
            raise Violation("locks-order", f"node {host.node} gets inode {ino} before {sorted(passed)}")
        return claim

    def _waiting(self, ino: int, wanted: Lock) -> set[tuple[Lock, int]]:
        """Returns the conflicting requests that wait, each with its node's session.

        A request loses its place with that session, and may then queue again with the same turn.
        """
        rows = lock_rows.read(self._tree.volume, ino)
        waiting = (lock for lock in rows.table if lock.turn and conflict(lock, wanted))
        return {(lock, rows.sessions[lock.host]) for lock in waiting}

    async def _count(self, claim: Claim) -> int:
        """Reads the file's number without a barrier, and may raise it under an exclusive lock.

        Returns the number that it wrote, or 0.
        """
        workload = self._workload
        tree = self._tree
        ino = claim.ino
        caller: Any = RootCaller()
        self._errors = tree.gate.error_count
        with suppress(*_FAILURES):
            file = await tree.open(ino, os.O_RDWR, caller)
            try:
                number = int(bytes(await file.read(0, 8)) or b"0")
                least = workload.counts.get(ino, 0)
                if number < least and workload.is_live(self.host, claim.session):
                    raise Violation("locks-stale", f"node {self.host.node} reads {number}, not {least}")
                if self._rng.random() < 0.3:
                    await self.host.store.sleep(self._rng.expovariate(20))
                if claim.lock.is_exclusive and self._rng.random() < 0.3:
                    await file.write(0, b"%8d" % (number + 1))
                    return number + 1
            finally:
                tree.open_files.released(file)  # type: ignore[arg-type]  # without the wait of close(2)
        return 0

    async def _release(self, claim: Claim, number: int) -> None:
        """Unlocks a file. If that has succeeded without a loss, each later holder must read `number`."""
        workload = self._workload
        tree = self._tree
        ino = claim.ino
        claim.is_held, ahead = False, self.host.store.ahead
        position = ahead.position
        if not tree.unlock_now(ino, claim.lock):
            await tree.unlock(ino, claim.lock)
        workload.cluster.trace(f"node {self.host.node} has unlocked inode {ino}, number {number}")
        if ahead.settled < position and not tree.locks.is_changing(ino):
            raise Violation("locks-commit", f"node {self.host.node} unlocks inode {ino} before its commit")
        if number and tree.gate.error_count == self._errors and not tree.locks.is_changing(ino):
            workload.counts[ino] = max(number, workload.counts.get(ino, 0))
        workload.end(claim)
