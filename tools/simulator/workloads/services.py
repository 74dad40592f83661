"""Adapters that run async services (files, topics, events) in the simulator: their tasks, store and
clients.
"""

import random
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from aspenfs import errors
from aspenfs.state_machine.patience import IS_REPEATING
from aspenfs.state_machine.types import Compare, Operation
from aspenfs.state_machine.watch import Signal as AnySignal
from aspenfs.vfs.locks.check import LOCK_CHECK, NO_CHECK
from tools.simulator import client_requests
from tools.simulator.cluster import SimCluster
from tools.simulator.process import SimProcess
from tools.simulator.scheduler import MS, SECOND
from tools.simulator.threads import SimSignal, SimTask

Done = Callable[[object], object]


async def first_outcome(begin: Callable[[Done], object]) -> Any:
    """Calls `begin` with a callback, and returns the callback's first argument, or raises it if it is an
    exception.
    """
    signal = SimSignal()
    outcomes = list[object]()

    def done(outcome: object) -> None:
        outcomes.append(outcome)
        signal.set()

    begin(done)
    await signal.wait()
    if isinstance(outcomes[0], Exception):
        raise outcomes[0]
    return outcomes[0]


def reraise(error: Exception | None) -> None:
    if error is not None:
        raise error


class ProcessTasks:
    """Gives a service local reads of a process's state, and runs its tasks until the process ends."""

    def __init__(self, process: SimProcess) -> None:
        self.process = process
        self.node_id = process.node
        engine = process.engine
        self.get = engine.get
        self.range = engine.range
        self.scan = engine.scan
        self.heads = engine.heads
        self.page = engine.page
        self.page = engine.page
        self.observe = engine.observe
        self.watch = engine.watch

    @property
    def revision(self) -> int:
        return self.process.engine.revision

    def soon(self, action: Callable[..., object], *arguments: Any, after_ns: int = 0) -> None:
        self.process.scheduler.after(after_ns, lambda: self.process.do(action, *arguments), "service")

    def event(self) -> SimSignal:
        return SimSignal()

    async def sleep(self, seconds: float) -> None:
        await self.wait(SimSignal(), seconds)

    async def pause(self) -> None:
        await self.sleep(0)

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            LOCK_CHECK.set(NO_CHECK)  # as in `daemon/tasks.py`
            IS_REPEATING.set(False)
            await work()

        self.process.tasks.append(SimTask(run(), self.soon, reraise))

    async def wait(self, signal: AnySignal, timeout_s: float) -> None:
        assert isinstance(signal, SimSignal)
        ended = signal.follower()
        self.soon(ended.set, after_ns=int(timeout_s * SECOND) + MS)
        await ended.wait()

    def serve(self, work: Callable[[], Awaitable[object]], done: Done) -> None:
        """Runs `work` as a task and passes its result or AspenError to `done`, unless the process
        ends first.
        """

        async def run() -> None:
            try:
                done(await work())
            except errors.AspenError as error:
                done(error)

        self.spawn(run)


class ProcessStore(ProcessTasks):
    """Implements the part of `Store` that topics and events use, on a simulated process."""

    async def txn(
        self,
        compares: Sequence[Compare],
        then: Sequence[Operation],
        else_: Sequence[Operation] = (),
        named: Mapping[bytes, int] | None = None,
    ) -> Any:
        command, _ = self.process.engine.txn_command(compares, then, else_)
        return await first_outcome(
            lambda done: self.soon(client_requests.submit, self.process, command, done)
        )

    async def committed(self, revision: int | None = None) -> int:
        return await self.process.engine.committed(revision)

    async def barrier(self, inodes: object = None) -> None:
        def read(done: Done) -> None:
            client_requests.read(
                self.process, lambda _: None, lambda *_: done(None), lambda: done(errors.NoQuorum())
            )

        await first_outcome(lambda done: self.soon(read, done))


class SimClientTasks:
    """Runs client tasks outside the simulated processes. `busy` counts them; `stop` asks them to finish."""

    def __init__(self, cluster: SimCluster, rng: random.Random) -> None:
        self.cluster = cluster
        self.rng = rng
        self._tasks: list[SimTask] = []
        self.stopped = False
        self.busy = 0

    def stop(self) -> None:
        self.stopped = True

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    def spawn(self, work: Coroutine[Any, None, None]) -> None:
        def ended(error: Exception | None) -> None:
            self.busy -= 1
            reraise(error)

        self.busy += 1
        self._tasks.append(
            SimTask(work, lambda step: self.cluster.scheduler.after(0, step, "service"), ended)
        )

    async def pause(self, most_ms: int) -> None:
        delay_ns = self.rng.randrange(most_ms * MS)
        await first_outcome(
            lambda done: self.cluster.scheduler.after(delay_ns, partial(done, None), "service")
        )

    async def call(self, send: Callable[[SimProcess, Done], object], *, repeats: bool = True) -> Any:
        """Sends a request to a random member and returns its result.

        If the outcome is unknown, it retries, or returns None if `repeats` is false.
        """

        def begin(done: Done) -> None:
            wait_ns = (20 if self.stopped else 2) * SECOND
            self.cluster.scheduler.after(wait_ns, partial(done, errors.NoQuorum()), "service")
            if members := self.cluster.members():
                send(self.rng.choice(members), done)

        while True:
            with suppress(errors.ClusterError, errors.NoSpace, errors.Overloaded):
                return await first_outcome(begin)
            await self.pause(100)
            if not repeats:
                return None
