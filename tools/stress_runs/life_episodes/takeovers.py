"""The episodes in which a mount outlives its daemon or tunnel, and the errors that its programs may see.

The programs are those of `residents.py`. docs/dev/design/takeover.md has the promises.
"""

import contextlib
import errno
import os
import random
import re
import signal
import socket
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from aspenfs.limits import SESSION_KEEPALIVE_MS, SESSION_TTL_MS
from tests.support.mount import residents
from tests.support.mount.clusters import Node
from tests.support.mount.mounting import find_tunnels, read_pid
from tests.support.mount.residents import APPEND, MEMORY, NAME, OWN, PUBLISH, SECRET, WRITE, Failure, Job
from tests.support.waiting import wait_for
from tools.stress_runs.life_episodes.files import load
from tools.stress_runs.life_episodes.world import ABSENT, PATIENCE_S, World, connect, git, vault

CRASHES: Final = "crashes"
# After a longer pause a node of a cluster may have lost its session, and with it locks and unlinked files.
SESSION_S: Final = (SESSION_TTL_MS - SESSION_KEEPALIVE_MS) / 1000
DYING_S: Final = 0.1  # in which a killed daemon may still read a request
NOT_STORED: Final = "may not have been stored"
_NEED_SESSION: Final = ("holder", "contender", "unlinked")


class Fault(NamedTuple):
    """One replacement of a daemon, until its secrets are open. The times are those of `time.monotonic`."""

    begun: float
    ended: float
    kills: list[float]  # of the daemon and of successors; a handover has none


def handover(world: World, rng: random.Random) -> None:
    """`aspen restart`, several times, while programs work and hold descriptors and locks."""
    node = rng.choice(world.nodes)
    with load(world, rng, [node]) as stop, _programs(world, rng, node) as faults:
        for _ in range(rng.randint(2, 4)):
            time.sleep(rng.uniform(0, 1))
            others = [word for word in node.options.split(",") if word and not word.startswith("unseal=")]
            option = f"unseal={rng.choice(['', key_file(world)])}"
            with _replacing(world, node, faults):
                node.restart("-o", option)
                node.options = ",".join([*others, option])
                world.expect("sealed after `aspen restart`", is_sealed(node), False)
            world.counts["restarts"] += 1
        stop.touch()


def crash(world: World, rng: random.Random) -> None:
    """SIGKILL for the daemon alone, and for some successors as they start, under the same programs."""
    world.explain(r"a successor starts", r"successor has failed: it was killed by signal 9")
    world.explain(r"may have happened", r"may have (ended|crashed) two daemons", r"was not committed when")
    world.explain(r"\blost\b", r"secrets are sealed")
    node, start_s = rng.choice(world.nodes), 0.0
    with _programs(world, rng, node) as faults:
        for _ in range(rng.randint(6, 12)):
            time.sleep(rng.uniform(0, 1))
            with _replacing(world, node, faults) as kills:
                _kill(node.pid, kills)
                if start_s and rng.random() < 0.3:
                    _kill_successor(node, kills, rng.uniform(0, start_s))
                    world.counts["successors killed as they started"] += 1
                node.await_successor()
                start_s = time.monotonic() - kills[-1]
                if f"unseal={key_file(world)}" in node.options:
                    assert wait_for(lambda: not is_sealed(node), PATIENCE_S), "`unseal=` opens nothing"
                else:
                    world.expect("sealed after a crash without `unseal=`", is_sealed(node), True)
                    with connect(node) as client:
                        vault(client, "update", "sys/unseal", key=world.shares[0])
            world.counts[CRASHES] += 1


def tunnel(world: World, rng: random.Random) -> None:
    """SIGKILL for the tunnels of one, some or all members, under the same programs. No call may fail."""
    node = rng.choice(world.nodes)
    with load(world, rng, world.nodes) as stop, _programs(world, rng, node):
        for _ in range(rng.randint(2, 4)):
            time.sleep(rng.uniform(0, 1))
            kill_tunnels(world, rng.sample(world.nodes, rng.randint(1, len(world.nodes))))
            world.cluster.wait_usable(PATIENCE_S)
        stop.touch()
    node.sh("rm files/.usable-*")
    for host in world.clients:
        host.wait_connected()


def kill_tunnels(world: World, hosts: list[Node]) -> None:
    """Kills the tunnel of each host, and returns when each has a new one."""
    world.explain(r"the tunnel has (ended|exited) with status -9")
    killed = [(host, find_tunnels(host.pid)) for host in hosts]
    for _, (pid,) in killed:
        os.kill(pid, signal.SIGKILL)
        world.counts["tunnels killed"] += 1
    assert wait_for(lambda: all(find_tunnels(host.pid) - old for host, old in killed), PATIENCE_S), killed


def _kill(pid: int, kills: list[float]) -> None:
    kills.append(time.monotonic())
    os.kill(pid, signal.SIGKILL)


def _kill_successor(node: Node, kills: list[float], after_s: float) -> None:
    keeper = read_pid(node.state / "keeper.pid")
    children = Path(f"/proc/{keeper}/task/{keeper}/children")

    def successors() -> set[int]:
        return set(map(int, children.read_text().split())) - {node.pid}

    assert wait_for(lambda: bool(successors()), PATIENCE_S), "no successor starts"
    time.sleep(after_s)
    (successor,) = successors()
    _kill(successor, kills)
    assert wait_for(lambda: bool(successors() - {successor}), PATIENCE_S), "no second successor starts"


@contextlib.contextmanager
def _replacing(world: World, node: Node, faults: list[Fault]) -> Iterator[list[float]]:
    """Records the fault of the body, which gets the list of its kills."""
    begun, kills = time.monotonic(), list[float]()
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(node.state / "ctl.sock"))
        yield kills
        faults.append(Fault(begun, time.monotonic(), kills))
        with contextlib.suppress(ConnectionResetError):
            connection.settimeout(PATIENCE_S)
            while connection.recv(4096):  # it must end
                pass
    world.cluster.network.started(node.number, node.pid)


def key_file(world: World) -> Path:
    return world.nodes[0].base / "unseal.key"


def is_sealed(node: Node) -> bool:
    with connect(node) as client:
        return bool(vault(client, "read", "sys/seal-status")["sealed"])


def prepare(world: World, node: Node) -> None:
    """Makes the secrets, the topic and the repository of the programs, once in a cluster's life."""
    if key_file(world).exists():
        return
    world.init_secrets(node)
    node.aspen("secrets", "opener", "add", OWN, str(key_file(world)))
    with connect(node) as client:
        for name in (*range(8), "draft"):
            vault(client, "update", f"secret/data/{OWN}/{name}", data={"value": f"secret {name}"})
    node.aspen("forge", "create", OWN)
    node.sh(f"mkdir topics/{OWN}; seq 8 > topics/{OWN}/publish")
    work, repository = node.base / OWN, str(node.mountpoint / f"forge/{OWN}.git")
    git(node.base, "init", "--template=", OWN)
    git(work, "commit", "--allow-empty", "-m", "Begin")
    git(work, "push", repository, "HEAD:refs/heads/main")  # the first push decides what HEAD names


def without_lost_page(world: World, host: Node, told: list[Any]) -> list[Any]:
    """Leaves the mapper's reports out if two crashes have interrupted one of its write-backs. That request is
    not repeated, since it may be their cause, and its page then gives EIO or SIGBUS.
    """
    log = (host.state / "daemon.log").read_text(errors="replace")[host.log_seen :]
    for inode in re.findall(r"crashed two daemons: opcode=16 inode=(\d+)", log):
        if (refusal := f"a mapped page of inode {inode} could not be stored") in log:
            world.explain(refusal)
            world.counts["write-backs that two crashes interrupted"] += 1
            return [
                (word, rest)
                for word, rest in told
                if not (Failure(*rest).program if word == "failed" else rest).startswith("mapper")
            ]
    return told


@contextlib.contextmanager
def _programs(world: World, rng: random.Random, node: Node) -> Iterator[list[Fault]]:
    """Runs the programs on a node during the body, which gets the list of its faults. Then judges them."""
    world.explain(
        *ABSENT,
        r"in the memory of the previous daemon|lost when the daemon restarted",
        r"has not stored yet is lost|unsaved data of an open file was lost",
    )
    world.explain(f"{NOT_STORED}: (secrets|forge|cluster)/")
    prepare(world, node)
    defers = [] if len(world.nodes) == 1 else [APPEND, WRITE] + [NAME] * node.is_nowsync
    faults: list[Fault] = []
    with (
        world.scratch(rng) as files,
        world.scratch(rng, "kv") as keys,
        tempfile.TemporaryDirectory(prefix="aspen-life-") as base,
    ):
        places, programs = {"files": files, "kv": keys}, list(residents.PROGRAMS)
        job = Job(rng.getrandbits(48), str(node.mountpoint), places, base, defers, programs)
        with residents.running(job, node.left, PATIENCE_S) as told:
            yield faults
            slow = sum(fault.ended - fault.begun >= SESSION_S for fault in faults if fault.kills)
            world.counts[f"crashes that took {SESSION_S:g} s or more"] += slow
            has_session = len(world.nodes) == 1 or not slow
            for other in world.nodes if has_session else ():
                for path in (f"{files}/holder-in-files/flock", f"{keys}/holder-in-kv/flock"):
                    taken = other.sh(f"flock -n {path} echo {path}", check=False)
                    world.expect(f"held locks that {other} can take", taken, "")
        _judge(world, without_lost_page(world, node, told), faults, has_session=has_session)
        if any(fault.kills for fault in faults):  # each reports a loss once, which the programs have judged
            node.sh("sync files", check=False)
            world.cluster.acknowledge_losses()
    world.cluster.wait_healthy(PATIENCE_S)
    world.check()


def _judge(world: World, told: list[Any], faults: list[Fault], *, has_session: bool) -> None:
    findings: Counter[str] = Counter()
    for word, *rest in told:
        if word == "failed":
            failure = Failure(*rest[0])
            name, reason = errno.errorcode[failure.errno], excuse(failure, faults)
            text = f"{failure.program}: {failure.call} gives {name}"
        else:
            name, reason, text = "wrong result", "", rest[0]
        if not (reason or has_session) and any(part in text.partition(":")[0] for part in _NEED_SESSION):
            reason = "a pause beyond the session"
        world.counts[f"{name}: {reason or 'no promise allows it'}"] += 1
        if not reason:
            findings[text] += 1
    for text, count in findings.most_common(20):
        world.report(f"{text} ({count} times in {len(faults)} takeovers)")


def excuse(failure: Failure, faults: list[Fault]) -> str:
    """Returns the exception to the promises that allows this failure, or "" if there is none."""
    recent = [fault for fault in faults if fault.begun <= failure.ended and failure.since <= fault.ended]
    has_crashed = any(fault.kills for fault in recent)
    kills = sum(failure.begun - DYING_S <= at <= failure.ended for fault in recent for at in fault.kills)
    if failure.errno == errno.ENOKEY and has_crashed and failure.kind in (SECRET, MEMORY):
        return "sealed after a crash"
    is_late_name = has_crashed and failure.is_deferred and failure.kind == NAME
    if is_late_name and failure.errno in (errno.ENOENT, errno.EEXIST):
        return "a name whose last change was lost with nowsync"
    if failure.errno != errno.EIO:
        return ""
    if kills and failure.kind in (NAME, APPEND):
        return "an append under way" if failure.kind == APPEND else "a change of a name under way"
    if has_crashed and failure.is_deferred:
        return "uncommitted changes in a cluster"
    if has_crashed and failure.kind == PUBLISH:
        return "an open `publish` after a crash"
    if recent and failure.kind == MEMORY:
        return "kept in memory"
    return "a call that two crashes interrupted" if kills > 1 else ""
