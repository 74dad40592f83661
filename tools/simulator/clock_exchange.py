"""Samples the clocks of the other voters for one simulated process, as `cluster/consensus/clock_watch.py`
does.

The real `ClockRates` evaluates the samples. A lost request or reply is not retried before the next round.
"""

from collections.abc import Callable
from typing import Any, Protocol

from aspenfs.cluster.raft.clock_rates import ClockRates, ClockReading
from aspenfs.cluster.raft.node import Raft
from aspenfs.limits import CLOCK_READINGS, CLOCK_SAMPLE_S
from tools.simulator.machine import SimMachine
from tools.simulator.scheduler import SECOND
from tools.simulator.world import SimWorld


class Sampler(Protocol):
    """The part of `SimProcess` that clock sampling needs."""

    node: int
    raft: Raft
    alive: bool
    paused: bool

    def do(self, action: Callable[..., object], *arguments: Any) -> None: ...


class ClockExchange:
    def __init__(self, process: Sampler, machine: SimMachine, world: SimWorld) -> None:
        self._process = process
        self._clock = machine.clock
        self._world = world
        self.rates = ClockRates(self._clock.monotonic_ns, self._clock.awake_ns)

    def begin(self) -> None:
        self._world.scheduler.after(self._clock.virtual_ns(CLOCK_SAMPLE_S * SECOND), self._due, "clocks")

    def _due(self) -> None:
        if self._process.alive:
            if not self._process.paused:
                self._process.do(self._sample_clocks)
            self.begin()

    def _sample_clocks(self) -> None:
        configuration = self._process.raft.configuration
        voters = {*configuration.voters, *configuration.outgoing} - {self._process.node}
        self.rates.check_own_clocks()
        self.rates.keep(voters)
        for node in sorted(voters):
            self._ask(node, 0, ())

    def _ask(self, node: int, life: int, readings: tuple[ClockReading, ...]) -> None:
        """Adds a reading of a voter's clock to the `readings` from its incarnation `life`. If the voter has
        restarted since, the earlier readings are dropped.
        """
        sent_ns = self._clock.monotonic_ns()
        process = self._process
        world = self._world

        def arrives() -> None:
            peer = world.source(node, process.node)
            if peer is None:
                return
            of_life = peer.incarnation
            peer_ns = peer.clock.monotonic_ns()
            after_ns = world.question_ns()
            world.scheduler.after(after_ns, lambda: process.do(answered, of_life, peer_ns), "clocks")

        def answered(of_life: int, peer_ns: int) -> None:
            reading = ClockReading(sent_ns, peer_ns, self._clock.monotonic_ns())
            self._answered(node, of_life, (*(readings if of_life == life else ()), reading))

        world.scheduler.after(world.question_ns(), arrives, "clocks")

    def _answered(self, node: int, life: int, readings: tuple[ClockReading, ...]) -> None:
        if len(readings) < CLOCK_READINGS:
            self._ask(node, life, readings)
        else:
            self.rates.sampled(node, life, readings)
