"""The workload of the event journal: runs the real `EventStream` on each process, and checks the delivered
events.

Two *guests* each track their own position. Two *workers* share a registered cursor, as the nodes that run a
hook do, and commit the events that they handled together with it. Each call goes to a random node.
"""

import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

from aspenfs import errors
from aspenfs.features.events.core import journal_reader, kv_events
from aspenfs.features.events.core.cluster_events import ObservedCluster
from aspenfs.features.events.core.envelope import GAP, StreamEvent, StreamPosition, from_envelope
from aspenfs.features.events.core.maintenance import JournalMaintenance
from aspenfs.features.events.core.selection import EventSelection
from aspenfs.features.events.core.stream import FOLLOWERS, EventPage, EventStream
from aspenfs.formats.text import json_bytes
from aspenfs.state_machine import journal
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import EQUAL, absent, compare_mod_revision, delete, prefix_end, put
from tools.simulator import client_requests
from tools.simulator.cluster import SimCluster
from tools.simulator.invariants import Violation
from tools.simulator.process import SimProcess
from tools.simulator.threads import SimSignal
from tools.simulator.workloads.services import Done, ProcessStore, SimClientTasks

_BYTES_MAX: Final = 1_200  # about ten revisions
_ROW_BYTES_MAX: Final = 600  # of the simulator's small transactions
_NAME: Final = "workers"
_CURSOR: Final = FOLLOWERS + _NAME.encode()
_HANDLED: Final = b"x/handled"  # not journaled
_OF_KEYS: Final = EventSelection(["kv.write", "kv.delete", "kv.expired"])


class _Node(ProcessStore):
    def __init__(self, cluster: SimCluster, process: SimProcess) -> None:
        super().__init__(process)
        self._cluster = cluster
        clock = process.machine.clock
        self.stream = EventStream(
            cast("Store", self), clock, "sim", [kv_events.DECODER], self._sleep, self._view
        )
        self.spawn(self._keep_up)

    def _view(self) -> ObservedCluster:
        return ObservedCluster(self.process.raft.leader, self.process.raft.term, {})

    async def _sleep(self, seconds: float = 0) -> None:
        await self.wait(SimSignal(), seconds)

    async def require_level(self, level: int) -> None:
        if self.process.engine.level < level:
            raise errors.UpgradeNeeded(f"feature level {level}")

    async def _keep_up(self) -> None:
        maintenance = JournalMaintenance(self.stream, _BYTES_MAX)
        while True:
            if self.process.engine.level < journal.LEVEL <= self.process.machine.knows_level:
                self.soon(self._raise_level)
            with suppress(errors.ClusterError, errors.NoSpace, errors.Overloaded):
                await maintenance.take_turn()
            await self._sleep(0.5)

    def _raise_level(self) -> None:
        process = self.process
        if process.replica.alone:
            client_requests.submit(process, process.engine.level_command(journal.LEVEL), lambda result: None)
            return
        with suppress(errors.NotLeader, errors.Busy):
            process.raise_level(lambda node: self._cluster.machines[node].knows_level)
            process.replica.pump()


class JournalWorkload:
    """Writes keys and follows their events. `seen` has each guest's events: none if the feature level never
    rose.
    """

    def __init__(self, clients: SimClientTasks) -> None:
        self._clients = clients
        self._cluster = clients.cluster
        self._rng = clients.rng
        self._nodes: dict[SimProcess, _Node] = {}
        self._start: StreamPosition | None = None
        self._last_revision = 0  # of the writer, once it has ended
        self.seen: dict[str, list[StreamEvent]] = {"the quick guest": [], "the slow guest": []}

    def start(self) -> None:
        self._clients.spawn(self._set_up())

    async def _call(self, act: Callable[[EventStream], Awaitable[Any]], *, repeats: bool = True) -> Any:
        def send(process: SimProcess, done: Done) -> None:
            for living in self._cluster.processes():  # the leader's maintenance runs even if nobody calls it
                if living not in self._nodes:
                    self._nodes[living] = _Node(self._cluster, living)
            self._nodes[process].serve(partial(act, self._nodes[process].stream), done)

        return await self._clients.call(send, repeats=repeats)

    async def _set_up(self) -> None:
        async def register(stream: EventStream) -> StreamPosition | None:
            await stream.register(_NAME, None, [absent(_CURSOR)])
            return stream.cursor(_NAME)

        while self._start is None:
            if self._clients.stopped:
                return
            self._start = await self._call(register, repeats=False)
        for events, pause_ms in zip(self.seen.values(), (400, 8_000), strict=True):
            self._clients.spawn(self._follow(self._start, events, pause_ms))
            self._clients.spawn(self._work())
        while not self._clients.stopped:
            await self._call(self._write, repeats=False)
            await self._clients.pause(300)
        self._last_revision = await self._call(self._write)

    async def _write(self, stream: EventStream) -> int:
        written, deleted = (b"k/journal/%d" % number for number in self._rng.sample(range(4), 2))
        value = b"%d" % self._rng.getrandbits(32)
        return (await stream.store.txn([], [put(written, value), delete(deleted)])).revision

    def _is_finished(self, position: StreamPosition) -> bool:
        return 0 < self._last_revision < position.revision

    async def _follow(self, position: StreamPosition, events: list[StreamEvent], pause_ms: int) -> None:
        while not self._is_finished(position):
            page = await self._call(partial(self._read, position=position))
            events += page.events
            position = page.following
            await self._clients.pause(1 if self._last_revision else pause_ms)

    async def _read(self, stream: EventStream, position: StreamPosition) -> EventPage:
        """Reads a random prefix of a page of events, so that readers also resume in the middle of a
        revision.
        """
        await stream.join()
        try:
            page = await stream.read(position, _OF_KEYS, gaps=True)
        finally:
            stream.leave()
        prefix = page.events[: self._rng.randint(1, 6)]
        return page if len(prefix) == len(page.events) else EventPage(prefix, prefix[-1].following)

    async def _work(self) -> None:
        async def step(stream: EventStream) -> bool:
            # This node may lag, and so lack either.
            row = stream.store.get(_CURSOR)
            cursor = stream.cursor(_NAME)
            if row is None or cursor is None:
                return False
            page = await self._read(stream, cursor)
            if page.following > cursor:
                handled = put(_HANDLED, json.dumps([event.envelope() for event in page.events]).encode())
                fence = compare_mod_revision(_CURSOR, EQUAL, row.mod_revision)
                await stream.acknowledge(_NAME, page.following, [fence], [handled])
            return self._is_finished(cursor)

        while not await self._call(step):
            await self._clients.pause(800)

    def check(self) -> None:
        if self._start is None:
            return
        store = cast("Store", ProcessStore(self._cluster.members()[0]))
        size = sum(journal.row_bytes(row) for _, row in store.scan(journal.ROWS, prefix_end(journal.ROWS)))
        if size != journal_reader.size_bytes(store):
            raise Violation(
                "journal-size", f"rows of {size} bytes count as {journal_reader.size_bytes(store)}"
            )
        oldest = journal_reader.oldest(store)
        if oldest > self._start.revision and size < _BYTES_MAX - _ROW_BYTES_MAX:
            raise Violation("journal-size", f"trimmed to {size} bytes")
        handled = []
        for _, change in sorted(self._cluster.log.items()):
            for key, value in change.events:
                if key == _HANDLED and value:
                    handled += [from_envelope(envelope) for envelope in json.loads(value)]
        for who, events in {**self.seen, "the workers": handled}.items():
            self._check_events(who, events, self._start, oldest)

    def _check_events(
        self, who: str, events: Sequence[StreamEvent], start: StreamPosition, oldest: int
    ) -> None:
        """Checks that a reader got each change of a key from `start` on, in order, except in true gaps."""
        due = []  # the revision, ordinal, key and value of each event that has yet to come
        for revision, change in sorted(self._cluster.log.items()):
            if revision < start.revision:
                continue
            of_keys = [(key, value) for key, value in change.events if key.startswith(b"k/")]
            for ordinal, (key, value) in enumerate(of_keys):
                shown = None if value is None else json_bytes("v", value)["v"]
                due.append((revision, ordinal, key[2:].decode(), shown))
        for event in events:
            if event.type == GAP:
                first, last = event.data["from_revision"], event.data["to_revision"]
                if not first <= last < oldest:
                    raise Violation("journal-gap", f"{who}: revisions {first} to {last} were not trimmed")
                due = [expected for expected in due if not first <= expected[0] <= last]
                continue
            received = event.revision, event.ordinal, event.data["key"], event.data.get("value")
            if due[:1] != [received]:
                raise Violation("journal-events", f"{who} got {received} in place of {due[:1]}")
            del due[0]
        if due and due[0][0] <= self._last_revision:
            raise Violation("journal-events", f"{who} never got {due[0]}")
