"""Measures client mounts: beside their member's own mount, and 200 of them without kernels.

`mounts` has a cluster of one node. Its clients connect directly, and through a relay that delays each
direction by half of each of --delays. Round trips are the time that a delay adds, divided by the delay.
`fleet` has three members, whose sessions each read a key and a secret every second, as `cat` would.
`warm` counts the calls of real clients with warm caches, and runs that fleet: with each release that has
clients, with this code, and with `--cached-reads`. It takes one round.
`jobs` runs `tar x`, `git clone`, `rsync -a`, `npm ci`, `cp -r` and `rm -r` with --files files, over a round
trip of 20 ms: on a client of the last release, on one of this code, and on sshfs if that is installed. For
each file it counts the calls that the client waits for, and the commits that its member waits for.
"""

import argparse
import itertools
import multiprocessing
import os
import random
import shutil
import statistics
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import trio

from aspenfs.cluster.peers import frames
from aspenfs.cluster.peers.frames import PeerFrameType
from aspenfs.daemon.mount.cache_expiry import TICK_S
from aspenfs.features.client_mounts.core import credentials
from aspenfs.features.client_mounts.core.export import SECRETS, Export
from aspenfs.features.client_mounts.core.protocol import FRAME_BYTES_MAX, Attach, Notice
from aspenfs.features.client_mounts.service.client import dial
from aspenfs.features.client_mounts.tree.cache import SECRET_S
from tests.support.mount import releases
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import ROOT
from tests.support.waiting import wait_for
from tools.benchmarks.client_parts.jobs import jobs
from tools.benchmarks.client_parts.relay import delayed, in_process
from tools.benchmarks.cpu import keeper_of
from tools.harness.figures import (
    cpu_s,
    interleaved,
    median,
    median_ratio,
    memory_mib,
    new_samples,
    print_table,
    save,
)
from tools.harness.fixtures import DEADLINE_S, connect, new_cluster

QUICK = "--rounds 1 --seconds 0.2 --mib 4 --delays 2 --sessions 6 --files 12"
MIB = bytes(range(256)) * 4096
FILES = 100  # of the small ones, which are also what is listed
FLEET = "kv/app:ro", "secrets/secret/fleet:ro"


# --- mounts ---


def rate(seconds: float, work: Callable[[int], object]) -> float:
    count, begun = 0, time.monotonic()
    while (spent := time.monotonic() - begun) < seconds or not count:
        work(count)
        count += 1
    return count / spent


def read(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    while os.read(descriptor, len(MIB)):
        pass
    os.close(descriptor)


def write(path: Path, data: bytes, count: int = 1, *, syncs: bool = False) -> None:
    with path.open("wb", buffering=0) as file:
        for number in range(count):
            file.write(number.to_bytes(8, "big") + data[8:])  # no two chunks are the same
        if syncs:
            os.fsync(file.fileno())


def seconds_of(work: Callable[[], object]) -> float:
    begun = time.monotonic()
    work()
    return time.monotonic() - begun


def workloads(place: Path, source: Path, arguments: argparse.Namespace) -> dict[str, float]:
    """Measures in the empty directory `place`. `source` is the same directory at the server, from where the
    files come that the mount has not seen yet.
    """
    seconds, mib, figures = arguments.seconds, arguments.mib, {}
    for name in ("known", "unknown"):
        (source / name).mkdir()
        for number in range(FILES):
            (source / name / str(number)).write_bytes(os.urandom(1024))
    known, count = place / "known", FILES // 5
    os.stat(place / "unknown")
    figures["read an unknown file, ms"] = (
        seconds_of(lambda: [read(place / f"unknown/{n}") for n in range(count)]) * 1000 / count
    )
    os.listdir(known)
    figures["read a listed file, ms"] = (
        seconds_of(lambda: [read(known / str(n)) for n in range(count)]) * 1000 / count
    )
    figures["create a file, ms"] = (
        seconds_of(lambda: [write(place / f"new{n}", MIB[:1024]) for n in range(count)]) * 1000 / count
    )
    path = str(known / "0")
    figures["stat of a known name, /s"] = rate(2 * seconds, lambda _: os.stat(path))
    figures["list 100 names, /s"] = rate(seconds, lambda _: os.listdir(known))
    figures["ls -l of 100 names, /s"] = rate(seconds, lambda _: [entry.stat() for entry in os.scandir(known)])
    figures["write with fsync, MiB/s"] = mib / seconds_of(
        partial(write, place / "large", os.urandom(len(MIB)), mib, syncs=True)
    )
    descriptor = os.open(place / "large", os.O_RDONLY)
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    os.close(descriptor)
    figures["read, MiB/s"] = mib / seconds_of(partial(read, place / "large"))
    return figures


def mounts(arguments: argparse.Namespace) -> dict[str, dict[str, dict[str, object]]]:
    rows, memory = new_samples(), {}
    with ExitStack() as stack:
        cluster = new_cluster(1, stack=stack).start()
        member, own = cluster[1], cluster[1].mountpoint / "files"
        open_secrets(cluster)
        make_export(member)
        places, hosts = {"member": (own, own)}, {}
        for delay_ms in (0, *arguments.delays):
            address = delayed(stack, cluster.network.advertise(1), delay_ms)
            line = member.aspen(
                "client", "add", "all", f"c{delay_ms}", "--address", address, "--quiet"
            ).decode()
            host = stack.enter_context(closing(ClientHost(1, cluster.network, deadline_s=DEADLINE_S)))
            hosts[f"client {delay_ms} ms"] = host.attach(line)
            places[f"client {delay_ms} ms"] = host.mountpoint / "files", own
        for number, name in interleaved(places, arguments.rounds):
            place, source = (top / f"{number}-{name}" for top in places[name])
            place.mkdir()
            for workload, figure in workloads(place, source, arguments).items():
                rows[workload][name].append(figure)
            shutil.rmtree(source)
        time.sleep(4 * TICK_S * arguments.seconds)  # a client at rest returns freed memory
        for name, host in hosts.items():
            pids = host.pid, keeper_of(host)
            memory[name] = {
                "daemon, resident": memory_mib(host.pid, field="VmRSS"),
                "its peak": memory_mib(host.pid, field="VmHWM"),
            }
            memory[name] |= {
                "keeper, resident": memory_mib(pids[1], field="VmRSS"),
                "both, anonymous": memory_mib(*pids),
            }
    ratios, trips = defaultdict(dict), defaultdict(dict)
    for workload, row in rows.items():
        for delay_ms in (0, *arguments.delays):
            client = row[f"client {delay_ms} ms"]
            if workload.endswith("/s"):
                ratios[f"{workload}, to the member"][f"{delay_ms} ms"] = median_ratio(client, row["member"])
            elif workload.endswith(", ms") and delay_ms:
                added = (far - near for far, near in zip(client, row["client 0 ms"], strict=True))
                trips[workload.removesuffix(", ms")][f"{delay_ms} ms"] = median(added) / delay_ms
    return {"mounts": rows, "a client's ratio": ratios, "round trips": trips, "a client's MiB": memory}


# --- the fleet ---


async def session(line: str, rounds: Any, begin: trio.Event, task_status: trio.TaskStatus[None]) -> None:
    """Sends the calls of a client whose programs read a key and a secret every second."""
    given = credentials.decode(line.encode())
    authorities = await dial.fetch_authorities(given.addresses[0], given.fingerprints)
    greeting = Attach(os.urandom(16), given.token, given.export, "bench", "", abilities=("confirmations",))
    stream, attached, _ = await dial.attach(given.addresses[0], authorities, greeting)
    export, is_confirmed = Export.from_fields(attached.export), "confirmations" in attached.abilities
    cached, answers, handles = {}, [], itertools.count(1)
    revision = None

    async def receive() -> None:
        nonlocal revision
        for kind, payload in map(frames.split, await stream.receive(FRAME_BYTES_MAX)):
            body = frames.unpack(payload)
            assert kind in (PeerFrameType.ANSWER, PeerFrameType.PONG, PeerFrameType.NOTICE), body
            if kind == PeerFrameType.ANSWER:
                answers.append(body[1])
            elif kind == PeerFrameType.NOTICE and body[0] == Notice.CONFIRMED and body[3] != revision:
                revision = body[3]
                cached.pop(SECRETS, None)

    async def call(name: str, *arguments: object, path: object = ()) -> Any:
        """Returns the content for an open, and otherwise the first inode."""
        await stream.send([frames.encode(PeerFrameType.REQUEST, (1, name, arguments, path))])
        while not answers:
            await receive()
        result, entries = answers.pop()
        return result[3] if name == "open" else entries and entries[0][:2]

    task_status.started()
    while not begin.is_set():  # members that are busy with reads would admit the other sessions slowly
        await stream.send([frames.encode(PeerFrameType.PING, (0, []))])
        with trio.move_on_after(1):
            await begin.wait()
    await trio.sleep_until(due_s := trio.current_time() + random.random())
    for second in itertools.count(random.randrange(int(SECRET_S))):
        closed = []
        for root in export.paths:
            is_secret = root.tree == SECRETS
            opens = not export.cached_reads or (is_secret and not second % SECRET_S)
            directory, file = cached.get(root.tree) or (await call("getattr", (0, root.id)), None)
            if file is None or (is_secret and opens):
                file = await call("lookup", directory, b"value")
            path = [(directory[0], b"value", file[0])]
            if is_confirmed:
                cached[root.tree] = directory, file
            else:  # the names will have expired in a second
                path.append((~int.from_bytes(root.id, "big"), root.names[-1], directory[0]))
            if opens:
                closed.append(handle := next(handles))
                content = await call("open", file, handle, os.O_RDONLY, True, path=() if is_secret else path)
                assert content == b"hunter2"
            if not is_confirmed:
                await call("release", closed.pop())
        await stream.send([frames.encode(PeerFrameType.PING, (second * 1000, closed))])
        if export.cached_reads:
            await receive()
        rounds.value += 1
        await trio.sleep_until(due_s := due_s + 1)


async def sessions(lines: list[str], rounds: object) -> None:
    begin = trio.Event()
    async with trio.open_nursery() as nursery:
        for line in lines:
            await nursery.start(session, line, rounds, begin)
        begin.set()


def put_ms(node: Node, seconds: float) -> list[float]:
    """Times puts at 100 a second, which leaves the CPUs to the sessions."""
    times_ms, end = [], time.monotonic() + seconds
    with connect(node) as client:
        while (begun := time.monotonic()) < end:
            client.call("kv.txn", then=[{"op": "put", "key": b"bench", "value": bytes(256)}])
            times_ms.append((time.monotonic() - begun) * 1000)
            time.sleep(0.01)
    return sorted(times_ms)


def with_sessions(cluster: Cluster, lines: list[str], seconds: float) -> dict[str, float]:
    pids, rounds = [node.pid for node in cluster], multiprocessing.Value("q", 0)
    with ExitStack() as stack:
        generator = in_process(stack, sessions, lines, rounds)
        assert wait_for(lambda: sum(node.figure("clients_connected") for node in cluster) == len(lines), 60)
        time.sleep(min(2, seconds))  # their caches fill
        begun, before, done = time.monotonic(), cpu_s(*pids), rounds.value
        generated = cpu_s(generator) if lines else 0
        time.sleep(seconds)
        spent = time.monotonic() - begun
        figures = {
            "members' CPU ms/s": (cpu_s(*pids) - before) * 1000 / spent,
            "members' MiB": memory_mib(*pids),
        }
        figures["generator's CPU ms/s"] = (cpu_s(generator) - generated) * 1000 / spent if lines else 0
        figures["rounds/s"] = (rounds.value - done) / spent
        times_ms = put_ms(cluster.wait_leader(), seconds)
    return figures | {
        "put ms": statistics.median(times_ms),
        "put p99 ms": times_ms[len(times_ms) * 99 // 100],
    }


def fleet_cluster(stack: ExitStack, source: Path = ROOT) -> Cluster:
    cluster = new_cluster(3, source=source, stack=stack).start()
    open_secrets(cluster)
    cluster[1].aspen("kv", "put", "app/value", "hunter2")
    cluster[1].aspen("secrets", "put", "secret/fleet/value", "value=hunter2")
    make_export(cluster[1], "fleet", *FLEET)
    return cluster


def fleet_lines(cluster: Cluster, count: int) -> list[str]:
    """Returns credentials with a token each, for the members in turn."""
    add, address = (
        partial(cluster[1].call, "client.add", name="fleet", ttl_s=86_400),
        cluster.network.advertise,
    )
    return [add(client=f"c{n}", addresses=[address(n % 3 + 1)])["credentials"] for n in range(count)]


def fleet(arguments: argparse.Namespace) -> dict[str, dict[str, dict[str, object]]]:
    rows, counts = new_samples(), (0, arguments.sessions // 10 or 1, arguments.sessions)
    with ExitStack() as stack:
        cluster = fleet_cluster(stack)
        lines = fleet_lines(cluster, arguments.sessions)
        first = {}  # freed memory is used again, so only the first round shows what the sessions take
        for _, count in interleaved(counts, arguments.rounds):
            figures = with_sessions(cluster, lines[:count], 5 * arguments.seconds)
            first.setdefault(count, figures.pop("members' MiB"))
            for name, figure in figures.items():
                rows[count][name].append(figure)
    for count in counts[1:]:
        row, idle = rows[count], rows[0]
        row["put, to none"] = median_ratio(row["put ms"], idle["put ms"])
        row["CPU ms/s each"] = (median(row["members' CPU ms/s"]) - median(idle["members' CPU ms/s"])) / count
        row["KiB each"] = (first[count] - first[0]) * 1024 / count
    return {"sessions": rows}


# --- warm caches ---


def git(directory: Path, *arguments: str) -> None:
    settings = "-c", "user.name=A", "-c", "user.email=a@example.com"
    subprocess.run(["git", "-C", directory, *settings, *arguments], check=True, stdout=subprocess.DEVNULL)


def make_repository(directory: Path) -> None:
    """Makes 300 files in 30 directories."""
    for number in range(300):
        (path := directory / f"{number // 10}/{number}").parent.mkdir(parents=True, exist_ok=True)
        path.write_text(str(number))
    time.sleep(1)  # git reads the files again that are as young as its index
    for command in ("init -q", "-c core.bigFileThreshold=0 add .", "commit -qm first"):  # into one pack
        git(directory, *command.split())


def warm_reads(host: ClientHost) -> dict[str, float]:
    """Measures the better of two runs after a first one. Before each, the kernel's names have expired."""
    top = host.mountpoint
    works = {
        "git status": partial(git, top / "files/repo", "status", "--short"),
        "cat of a key": partial(read, top / "kv/app/value"),
        "cat of a secret": partial(read, top / "secrets/secret/fleet/value"),
    }
    figures = defaultdict(list)
    for _ in range(3):
        time.sleep(1.2)
        for name, work in works.items():
            before = host.figure("calls_total")
            figures[f"{name}, ms"].append(seconds_of(work) * 1000)
            figures[f"{name}, calls"].append(host.figure("calls_total") - before)
    return {name: min(some[1:]) for name, some in figures.items()}


def warm_release(source: Path, names: list[str], arguments: argparse.Namespace) -> dict[str, Any]:
    """Returns a column for each name. The second is with `--cached-reads`, and a read-only repository."""
    columns, seconds = {}, 3 * arguments.seconds
    with ExitStack() as stack:
        cluster = fleet_cluster(stack, source)
        member, lines = cluster[1], fleet_lines(cluster, arguments.sessions)
        make_repository(member.mountpoint / "files/repo")
        for number, name in enumerate(names):
            more = ("--read-only", "--cached-reads") if number else ()
            with closing(ClientHost(1, cluster.network, deadline_s=DEADLINE_S)) as host:
                host.environment["PYTHONPATH"] = str(source)
                host.attach(make_export(member, f"real{number}", "files/repo", *FLEET, *more))
                columns[name] = warm_reads(host)
        idle = with_sessions(cluster, [], seconds)
        for number, name in enumerate(names):
            if number:
                make_export(member, "fleet", *FLEET, "--replace", "--cached-reads")
            busy = with_sessions(cluster, lines, seconds)
            added = busy["members' CPU ms/s"] - idle["members' CPU ms/s"]
            columns[name]["members' CPU for a session, ms/s"] = added / busy["rounds/s"]
            columns[name]["put beside the sessions, to none"] = busy["put ms"] / idle["put ms"]
    return columns


def warm(arguments: argparse.Namespace) -> dict[str, dict[str, dict[str, object]]]:
    with closing(releases.PREVIOUS()) as release:
        columns = warm_release(release.path, [release.name], arguments)
    columns |= warm_release(ROOT, ["now", "cached reads"], arguments)
    rows = defaultdict(dict)
    for column, figures in columns.items():
        for name, figure in figures.items():
            rows[name][column] = figure
    cpu, last = rows["members' CPU for a session, ms/s"], release.name
    rows[f"that CPU, to {last}"] = {column: figure / cpu[last] for column, figure in cpu.items()}
    return {"warm": rows}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", choices=["mounts", "fleet", "warm", "jobs"])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--seconds", type=float, default=1.0, help="of each rate; five times that in the fleet"
    )
    parser.add_argument("--mib", type=int, default=128, help="of the large file")
    parser.add_argument(
        "--delays", type=int, nargs="*", default=[2, 30], metavar="MS", help="of a round trip"
    )
    parser.add_argument("--sessions", type=int, default=200, help="it also runs a tenth of them")
    parser.add_argument("--nodes", type=int, default=3, help="of the jobs' cluster")
    parser.add_argument("--files", type=int, default=120, help="of each job")


def run(arguments: argparse.Namespace) -> None:
    results = {}
    for part in (mounts, fleet, warm, jobs):
        if arguments.only in (None, part.__name__):
            results |= part(arguments)
    for title, rows in results.items():
        print_table(title, rows)
    save(arguments, results)
