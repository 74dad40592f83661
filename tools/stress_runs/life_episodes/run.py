"""Months of use in an hour: the episodes of `tools/stress life`, their order, and what they found.

A round has every chosen episode of use once, in an order that the seed decides, and after each a
snapshot and an episode of administration. After every episode one mount is compared with the model, and the
logs are read. A finding that leaves the cluster unusable ends it, and the run goes on with a new one.
docs/dev/testing.md is the manual.
"""

import itertools
import math
import random
import time
import traceback
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Final, NamedTuple

from tests.support.mount.clusters import MODES
from tests.support.mount.releases import Release
from tools.stress_runs.life_episodes import (
    administration,
    failovers,
    files,
    integrations,
    programs,
    services,
    snapshots,
    takeovers,
)
from tools.stress_runs.life_episodes.world import World

Episode = Callable[[World, random.Random], None]


def _by_name(*episodes: Episode) -> dict[str, Episode]:
    return {episode.__name__: episode for episode in episodes}


USE: Final = _by_name(
    files.trickle,
    files.burst,
    files.idle,
    files.archive,
    files.quota,
    files.trash,
    programs.lockfile,
    programs.rotation,
    programs.sqlite,
    programs.push,
    programs.partition,
    services.watch,
    services.queue,
    services.rotate,
    services.fill,
    integrations.hooks,
    integrations.http,
)
NEED_CLIENTS: Final = _by_name(
    failovers.client_restart,
    failovers.client_crash,
    failovers.client_kill,
    failovers.client_cut,
    failovers.failover,
    failovers.client_tunnel,
)
ADMINISTRATION: Final = _by_name(
    administration.restart,
    administration.kill,
    administration.check,
    administration.backup,
    administration.replace,
    takeovers.handover,
    takeovers.crash,
    takeovers.tunnel,
    integrations.move,
    integrations.outage,
    *NEED_CLIENTS.values(),
)
SNAPSHOT: Final = snapshots.snapshot.__name__
EPISODES: Final = USE | _by_name(snapshots.snapshot) | ADMINISTRATION
NEED_THREE_NODES: Final = frozenset({"partition", "replace", "failover", "tunnel"})
NEED_IROH: Final = frozenset({"tunnel", "client_tunnel"})
NEED_STORE: Final = frozenset({"move", "outage"})  # with one of them, the data is in the object store
NEED_OUTSIDE: Final = NEED_STORE | {"hooks", "http"}  # these need a network namespace of the run's own
NEED_KEEPER: Final = frozenset({"handover", "crash"})


class Finding(NamedTuple):
    step: int
    episode: str
    mode: str
    text: str


class Report(NamedTuple):
    seed: int
    seconds: float
    clusters: int
    episodes: dict[str, list[float]]  # the seconds that each run of an episode took
    findings: list[Finding]
    counts: dict[str, int]  # of takeovers, of the errors that programs saw in them, and of snapshots


def possible(chosen: Collection[str], nodes: int, clients: int, *, iroh: bool) -> list[str]:
    """Gives those of the chosen episodes that a cluster with so many nodes and clients can have."""
    impossible = {*(() if nodes >= 3 else NEED_THREE_NODES), *(() if clients else NEED_CLIENTS)}
    impossible.update(NEED_OUTSIDE if iroh else NEED_IROH)
    return [name for name in EPISODES if name in chosen and name not in impossible]


def schedule(seed: int, chosen: Collection[str], rounds: int | None) -> Iterator[str]:
    """Yields the names of the episodes in order; each round has every chosen one at least once."""
    rng = random.Random(seed)
    for number in itertools.count() if rounds is None else range(rounds):
        uses, maintenance = ([name for name in kind if name in chosen] for kind in (USE, ADMINISTRATION))
        rng.shuffle(uses)
        rng.shuffle(maintenance)
        if number == 0:  # only a young state has few free pages, so growth and deletion meet it first
            uses.sort(key=lambda name: name != "trickle")
        for index in range(max(len(uses), len(maintenance), 1)):
            yield from uses[index : index + 1]
            if SNAPSHOT in chosen:
                yield SNAPSHOT
            if maintenance:
                yield maintenance[index % len(maintenance)]


class Life:
    """One run. Without a `mode`, its clusters take the modes in turn, from one that the seed decides."""

    def __init__(
        self,
        seed: int,
        *,
        nodes: int = 3,
        clients: int = 0,
        iroh: bool = False,
        mode: str | None = None,
        release: Release | None = None,
        say: Callable[[str], object] = lambda _: None,
    ) -> None:
        self._seed, self._nodes, self._release, self._say = seed, nodes, release, say
        self._modes = [mode] if mode else [one for one in MODES if nodes > 1 or one != "mixed"]
        self._clients, self._iroh = clients, iroh
        self._world: World | None = None
        self._chosen: list[str] = []
        self._clusters, self._step, self._episode, self._mode = 0, 0, "", ""
        self._findings: list[Finding] = []
        self._counts: Counter[str] = Counter()

    def run(
        self,
        chosen: Collection[str],
        *,
        seconds: float = math.inf,
        rounds: int | None = None,
        crashes: float = math.inf,
    ) -> Report:
        """Begins episodes until the time, the rounds or the crashes are over. It leaves nothing behind."""
        begun = time.monotonic()
        durations: dict[str, list[float]] = {}
        try:
            names = self._chosen = possible(chosen, self._nodes, self._clients, iroh=self._iroh)
            for step, name in enumerate(schedule(self._seed, names, rounds), 1):
                started = time.monotonic()
                if started - begun >= seconds or self._counts[takeovers.CRASHES] >= crashes:
                    break
                self._step, self._episode = step, name
                self._play(EPISODES[name], random.Random(f"{self._seed} {step}"))
                durations.setdefault(name, []).append(round(time.monotonic() - started, 1))
                self._say(f"{step:4} {name:14} {durations[name][-1]:6.1f} s")
            if self._world is not None and self._world.snapshots:
                self._episode = SNAPSHOT
                self._play(snapshots.delete_all, random.Random(self._seed))
        finally:
            self._end_cluster()
        took_s = round(time.monotonic() - begun, 1)
        return Report(self._seed, took_s, self._clusters, durations, self._findings, dict(self._counts))

    def _play(self, episode: Episode, rng: random.Random) -> None:
        try:
            world = self._world or self._begin_cluster()
            for host in world.hosts:
                host.extend()
            episode(world, rng)
            world.settle()
            world.compare(rng.choice(world.hosts))
            world.read_logs()
        except Exception as error:  # whatever an episode did not expect is a finding
            frames = [
                one for one in traceback.extract_tb(error.__traceback__) if "/life_episodes/" in one.filename
            ]
            self._report(f"{type(error).__name__} in {frames[-1].name}, line {frames[-1].lineno}: {error}")
            if self._world is not None:
                self._world.read_logs()
            self._end_cluster()

    def _begin_cluster(self) -> World:
        self._mode = self._modes[(self._seed + self._clusters) % len(self._modes)]
        self._clusters += 1
        self._say(f"a new cluster: nodes={self._nodes} clients={self._clients} mode={self._mode}")
        self._world = World(
            self._nodes, self._mode, self._release, self._report, self._counts, self._clients, iroh=self._iroh
        )
        chosen = set(self._chosen)
        self._world.start(outside=bool(chosen & NEED_OUTSIDE), on_store=bool(chosen & NEED_STORE))
        return self._world

    def _end_cluster(self) -> None:
        world, self._world = self._world, None
        if world is not None:
            world.close()

    def _report(self, text: str) -> None:
        self._findings.append(Finding(self._step, self._episode, self._mode, text))
        self._say(f"FINDING in {self._episode}: {text}")
