"""The episodes of clients: their own daemon, their network or their member fails while programs work.

The programs are those of `residents.py`. `losses.py` has the errors that they may see.
"""

import contextlib
import random
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from typing import Final

from tests.support.mount import losses, residents
from tests.support.mount.clients import ClientHost
from tests.support.mount.clusters import Node
from tests.support.mount.losses import (
    DEATH,
    DISMISSAL,
    OWN_CRASH,
    OWN_RESTART,
    RESTART,
    STOP,
    Event,
)
from tests.support.waiting import wait_for
from tools.stress_runs.life_episodes import takeovers
from tools.stress_runs.life_episodes.files import load
from tools.stress_runs.life_episodes.world import ABSENT, PATIENCE_S, World

_NOT_EXPORTED: Final = ("reader in topics", "reader in forge", "publisher", "pusher")
_PROGRAMS: Final = [name for name in residents.PROGRAMS if name not in _NOT_EXPORTED]
_TAKERS, _RIVALS = ([name for name in residents.TAKERS if name.startswith(who)] for who in ("taker", "rival"))
_CUT_S_MAX: Final = 16.0  # after the client has noticed; its session ends sooner, and its calls wait longer


def client_restart(world: World, rng: random.Random) -> None:
    """`aspen restart` of a client or of its member, several times, while programs work on the client."""
    host, is_own = rng.choice(world.clients), rng.random() < 0.5
    with load(world, rng, [host]) as stop, _programs(world, rng, host, rng.choice(world.nodes)) as events:
        for _ in range(rng.randint(2, 4)):
            with _fault(world, rng, host, OWN_RESTART if is_own else RESTART, events):
                (host if is_own else _member(world, host)).restart()
        stop.touch()


def client_crash(world: World, rng: random.Random) -> None:
    """SIGKILL for the daemon of a client alone, several times, under the same programs."""
    world.explain(r"a successor starts", r"may have happened", r"may have (ended|crashed) two daemons")
    world.explain(r"was being written when")
    host = rng.choice(world.clients)
    with _programs(world, rng, host, rng.choice(world.nodes)) as events:
        for _ in range(rng.randint(3, 6)):
            with _fault(world, rng, host, OWN_CRASH, events):
                host.crash()


def client_kill(world: World, rng: random.Random) -> None:
    """A client's host is lost under load, while it holds a lock. The lock becomes free."""
    world.explain(r"dead mount")
    host = rng.choice(world.clients)
    with world.scratch(rng, rng.choice(["files", "kv"])) as directory, load(world, rng, [host]) as stop:
        lock, node = f"{directory}/lock", rng.choice(world.nodes)
        holder = host.sh(f"exec 3> {lock}; flock 3; sleep {PATIENCE_S:g} > /dev/null 2>&1 & echo $!")
        try:
            world.expect("a client's lock for others", node.sh(f"flock -n {lock} echo free", check=False), "")
            host.kill()
            assert host.has_ended()
        finally:
            host.run("kill", holder.strip())
        stop.touch()
        node.sh(f"flock {lock} true", timeout_s=PATIENCE_S)
        host.start()


def client_cut(world: World, rng: random.Random) -> None:
    """A client is cut off from its member or from all, under the same programs."""
    host = rng.choice(world.clients)
    with (
        _programs(world, rng, host, rng.choice(world.nodes)) as events,
        _fault(world, rng, host, DEATH, events),
    ):
        before = host.figure("connections_total")
        for node in rng.choice([world.nodes, [_member(world, host)]]):
            world.cluster.part(host, node)
        assert wait_for(
            lambda: host.member() is None or host.figure("connections_total") > before, PATIENCE_S
        )
        time.sleep(rng.uniform(0, _CUT_S_MAX))
        world.cluster.mend()


def client_tunnel(world: World, rng: random.Random) -> None:
    """SIGKILL for the tunnel of a client or of its member, several times, under the same programs."""
    host = rng.choice(world.clients)
    with _programs(world, rng, host, rng.choice(world.nodes)) as events:
        for _ in range(rng.randint(2, 4)):
            with _fault(world, rng, host, DEATH, events):
                takeovers.kill_tunnels(world, [rng.choice([host, _member(world, host)])])


def failover(world: World, rng: random.Random) -> None:
    """A client's member is killed, stopped, cut off or unmounted, or evicts it, under the same programs."""
    world.explain(r"dead mount", r"a successor starts", r"was not committed when", r"secrets are sealed")
    world.explain(r"lock", r"session")
    host = rng.choice(world.clients)
    member = _member(world, host)
    column, fault = rng.choice(
        [
            *((DEATH, one) for one in (member.kill, member.crash, member.pause)),
            (DEATH, lambda: world.cluster.isolate(member)),
            (STOP, member.stop),
            (DISMISSAL, lambda: member.aspen("client", "evict", f"c{host.number}")),
        ]
    )
    with _programs(world, rng, host, rng.choice([one for one in world.nodes if one is not member])) as events:
        with _fault(world, rng, host, column, events):
            fault()
        time.sleep(rng.uniform(0, 5))
        world.cluster.revive()
        member.sh("sync files", check=False)  # it reports once what the client has reported already
        world.recover(lag_max=100)  # the programs go on writing


def _member(world: World, host: ClientHost) -> Node:
    return world.cluster[host.wait_connected()]


def _may_cost_locks(event: Event) -> bool:
    is_long = event.ended - event.begun >= takeovers.SESSION_S
    return event.column in (STOP, DISMISSAL) or (event.column == DEATH and is_long)


@contextlib.contextmanager
def _fault(
    world: World, rng: random.Random, host: ClientHost, column: str, events: list[Event]
) -> Iterator[None]:
    """Records the fault of the body, which begins at a random moment and ends with a new connection."""
    time.sleep(rng.uniform(0, 1))
    begun = time.monotonic()
    with losses.reconnecting(host):
        yield
    events.append(Event(column, begun, time.monotonic()))
    world.counts[f"faults for clients ({column})"] += 1


@contextlib.contextmanager
def _programs(world: World, rng: random.Random, host: ClientHost, node: Node) -> Iterator[list[Event]]:
    """Runs the programs on a client during the body, and their rivals for locks on a member. Then judges them
    by the events that the body has listed.
    """
    world.explain(*ABSENT, r"\blost\b", r"in the memory of", r"the member reports")
    world.explain(f"{takeovers.NOT_STORED}: secrets/")  # its writer gets EIO, which is judged below
    takeovers.prepare(world, node)
    events: list[Event] = []
    with contextlib.ExitStack() as stack:
        places = {tree: stack.enter_context(world.scratch(rng, tree)) for tree in ("files", "kv")}

        def running(at: Node, defers: list[str], names: list[str]) -> contextlib.AbstractContextManager:
            base = stack.enter_context(tempfile.TemporaryDirectory(prefix="aspen-life-"))
            job = residents.Job(rng.getrandbits(48), str(at.mountpoint), places, base, defers, names)
            return residents.running(job, at.left, PATIENCE_S)

        lost_before = host.figure("lost_locks_total")
        with running(node, [], _RIVALS) as rivals, running(host, losses.DEFERS, _PROGRAMS + _TAKERS) as told:
            yield events
            # A client is connected before it has reclaimed its locks, and a probe could take a lapsed one.
            host.sh(f"touch {places['files']}", timeout_s=PATIENCE_S)  # calls wait for the recovery
            if not (has_lost_lock := host.figure("lost_locks_total") != lost_before):
                for path in (f"{place}/holder-in-{tree}/flock" for tree, place in places.items()):
                    taken = node.sh(f"flock -n {path} echo {path}", check=False)
                    world.expect(f"locks that {host} has lost in silence", taken, "")
            elif any(map(_may_cost_locks, events)):
                # These are the drafts that those locks may guard.
                world.explain(f"{takeovers.NOT_STORED}: kv/ .*LockLost")
            else:
                world.report(f"{host} has lost locks too soon after: {events[0].column}")
        findings: Counter[str] = Counter()
        reports = takeovers.without_lost_page(world, host, told)
        judged = losses.judged(reports, events, has_lost_lock=has_lost_lock)
        for text, excuse in (*judged, *losses.judged(rivals, [])):
            world.counts[f"on a client: {excuse or 'no promise allows it'}"] += 1
            findings[text] += not excuse
        for text, count in (+findings).most_common(20):
            world.report(f"{text} ({count} times after: {events[0].column})")
    world.cluster.wait_healthy(PATIENCE_S)
    world.check()
