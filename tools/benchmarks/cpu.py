"""Compares the daemons' CPU time per operation between source trees, or between mount options.

    tools/bench cpu --only put1,pub1,put128 before=../old after=.
    tools/bench cpu --only excl,unlink wsync=. nowsync=.,nowsync

Each SOURCE_DIR is a built checkout or an unpacked wheel, and gets a cluster of its own, with the mount
options that follow it. All run with this checkout's Python and libraries. The clusters take turns at slices
of a few operations, so the ratios hold on a busy machine too. The figures are medians of the rounds, in µs,
and include the keepers. A first round is not counted.
"""

import argparse
import ctypes
import fcntl
import os
import select
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

from aspenfs.control import protocol
from tests.support.mount.clusters import Node
from tests.support.mount.mounting import read_pid
from tools.benchmarks.files import CREATE, KIB, MIB, create_file, read_file
from tools.harness.dispatch import CLEANUP
from tools.harness.figures import Samples, cpu_s, in_turn, median_ratio, new_samples, report
from tools.harness.fixtures import new_cluster, socket_of

QUICK = "--nodes 1 --rounds 1 --count 25"
SLICE = 25  # of the --count steps of a round; put128 takes four times as many
MS_NOSUID, MS_NODEV, MS_REMOUNT = 2, 4, 32

Step = Callable[[range], int]  # does these steps, and returns the number of operations


class Client:
    """A connection to a control socket that sends a request without waiting for its answer."""

    def __init__(self, node: Node) -> None:
        self.socket, self.number = socket.socket(socket.AF_UNIX), 0
        self.socket.connect(socket_of(node))
        self.socket.sendall(protocol.encode(protocol.hello(os.urandom(protocol.CLIENT_ID_BYTES))))
        self.receive()

    def send(self, method: str, **params: object) -> None:
        self.number += 1
        self.socket.sendall(protocol.encode({"id": self.number, "method": method, "params": params}))

    def put(self, number: int) -> None:
        self.send("kv.txn", then=[{"op": "put", "key": b"bench/%d" % (number % 1000), "value": KIB[:256]}])

    def receive(self) -> None:
        size = protocol.payload_size(self.socket.recv(protocol.HEADER_BYTES, socket.MSG_WAITALL))
        message = protocol.decode(self.socket.recv(size, socket.MSG_WAITALL))
        if "error" in message:
            raise protocol.decode_error(message["error"])

    def close(self) -> None:
        self.socket.close()


def each(operation: Callable[[int], object], times: int = 1) -> Step:
    def step(numbers: range) -> int:
        for number in range(times * numbers.start, times * numbers.stop):
            operation(number)
        return times * len(numbers)

    return step


def keeper_of(node: Node) -> int:
    """Returns the pid of a node's keeper, or 0."""
    return read_pid(node.state / "keeper.pid")


def processes(*nodes: Node) -> list[int]:
    return [pid for node in nodes for pid in (node.pid, keeper_of(node)) if pid]


class Variant:
    """The cluster of one source tree. A workload is a method that prepares a round and returns its Step."""

    def __init__(self, text: str, arguments: argparse.Namespace, stack: ExitStack) -> None:
        self.name, _, rest = text.partition("=")
        source, _, options = rest.partition(",")
        self.cluster = new_cluster(arguments.nodes, source=Path(source), stack=stack)
        for node in self.cluster:
            node.options = options
        self.cluster.start()
        self.count, self.at_leader = arguments.count, arguments.at_leader
        self.serials = iter(range(1 << 30))

    def prepare(self, workload: str, stack: ExitStack) -> Step:
        leader = self.cluster.wait_leader()
        order = in_turn(self.cluster, leader.number - self.at_leader)
        self.caller, self.other, self.stack = order[0], order[-1], stack
        self.pids = {"caller": processes(self.caller)}
        if leader is not self.caller:
            self.pids["leader"] = processes(leader)
        if others := processes(*(node for node in order[1:] if node is not leader)):
            self.pids["others"] = others
        return getattr(self, workload)()

    def paths(self, made: int = 0) -> list[str]:
        """Returns names in a new directory, of which the first `made` exist."""
        directory = self.caller.mountpoint / "files" / str(next(self.serials))
        directory.mkdir()
        paths = [f"{directory}/f{number}" for number in range(max(made, self.count))]
        for path in paths[:made]:
            create_file(path)
        return paths

    def client(self, node: Node) -> Client:
        return self.stack.enter_context(closing(Client(node)))

    def open(self, path: str) -> int:
        descriptor = os.open(path, os.O_RDWR)
        self.stack.callback(os.close, descriptor)
        return descriptor

    def drop_names(self) -> None:
        """A remount drops the cached names of this mount alone. The FORGETs come before the timing."""
        flags = MS_REMOUNT | MS_NOSUID | MS_NODEV
        assert ctypes.CDLL(None).mount(None, bytes(self.caller.mountpoint), None, flags, None) == 0
        time.sleep(0.1)

    def excl(self) -> Step:
        """Creates a file of 1 KiB with O_EXCL."""
        paths = self.paths()
        return each(lambda number: create_file(paths[number]))

    def creat(self) -> Step:
        """Creates a file of 1 KiB with O_TRUNC."""
        paths = self.paths()
        return each(lambda number: create_file(paths[number], flags=CREATE & ~os.O_EXCL | os.O_TRUNC))

    def read(self) -> Step:
        """Opens, reads and closes a cached file."""
        paths = self.paths(50)
        for path in paths[:50]:
            read_file(path)
        return each(lambda number: read_file(paths[number % 50]), 4)

    def stat(self) -> Step:
        """Looks up a file that the kernel has not cached."""
        paths = self.paths(self.count)
        self.drop_names()
        return each(lambda number: os.stat(paths[number]))

    def ls(self) -> Step:
        """Lists and examines a file that the kernel has not cached, as `ls -l` does."""
        directories = {first: os.path.dirname(self.paths(SLICE)[0]) for first in range(0, self.count, SLICE)}
        self.drop_names()
        return lambda numbers: len([entry.stat() for entry in os.scandir(directories[numbers.start])])

    def write4k(self) -> Step:
        """Writes the next 4 KiB of a file."""
        descriptor = self.open(self.paths(1)[0])
        return each(lambda _: os.write(descriptor, 4 * KIB))

    def write1m(self) -> Step:
        """Writes 1 MiB of a file."""
        descriptor = self.open(self.paths(1)[0])

        def step(numbers: range) -> int:
            for number in numbers[::5]:
                os.pwrite(descriptor, os.urandom(16) + MIB[16:], number % SLICE << 20)  # no chunk is known
            os.fsync(descriptor)
            return len(numbers[::5])

        return step

    def flock(self) -> Step:
        """Locks and unlocks a file."""
        descriptor = self.open(self.paths(1)[0])
        return each(lambda _: [fcntl.flock(descriptor, how) for how in (fcntl.LOCK_EX, fcntl.LOCK_UN)], 4)

    def inval(self) -> Step:
        """Renames a file on another node, which invalidates what the caller's kernel has cached."""
        paths = self.paths(self.count)
        theirs = [self.other.mountpoint / Path(path).relative_to(self.caller.mountpoint) for path in paths]
        self.pids = {"caller": self.pids["caller"]}

        def step(numbers: range) -> int:
            for number in numbers:
                os.stat(paths[number])
                os.rename(theirs[number], f"{theirs[number]}~")
            return len(numbers)

        return step

    def rename(self) -> Step:
        """Renames a file."""
        paths = self.paths(self.count)
        return each(lambda number: os.rename(paths[number], f"{paths[number]}~"))

    def unlink(self) -> Step:
        """Unlinks a file."""
        paths = self.paths(self.count)
        return each(lambda number: os.unlink(paths[number]))

    def put1(self) -> Step:
        """Puts 256 bytes, with one client."""
        client = self.client(self.caller)
        return each(lambda number: (client.put(number), client.receive()))

    def pub1(self) -> Step:
        """Publishes 256 bytes to a topic, with one client."""
        client, topic = self.client(self.caller), f"t{next(self.serials)}"
        self.caller.call("topic.create", topic=topic)
        messages = [{"payload": KIB[:256]}]
        return each(
            lambda _: (client.send("topic.publish", topic=topic, messages=messages), client.receive())
        )

    def put128(self) -> Step:
        """Puts 256 bytes, with 128 clients that are spread over the nodes."""
        clients = [self.client(self.cluster[1 + number % len(self.cluster)]) for number in range(128)]
        by_descriptor = {client.socket.fileno(): client for client in clients}
        poll = self.stack.enter_context(select.epoll())
        for client in clients:
            poll.register(client.socket, select.EPOLLIN)

        def step(numbers: range) -> int:
            total, done = max(10 * len(numbers), len(clients)), 0
            for number, client in enumerate(clients):
                client.put(number)
            while done < total:
                for descriptor, _ in poll.poll():
                    by_descriptor[descriptor].receive()
                    if done + len(clients) < total:
                        by_descriptor[descriptor].put(done + len(clients))
                    done += 1
            return total

        return step

    def idle(self) -> Step:
        """Does nothing for a millisecond."""
        return each(lambda _: time.sleep(0.001))


WORKLOADS = (
    *("excl", "creat", "read", "stat", "ls", "write4k", "write1m", "flock", "inval", "rename", "unlink"),
    *("put1", "pub1", "put128", "idle"),
)


def measure(variants: list[Variant], workload: str, count: int) -> Iterator[tuple[str, dict[str, float]]]:
    """Runs one round of a workload, and yields each variant's µs per operation."""
    size = 4 * SLICE if workload == "put128" else SLICE
    with ExitStack() as stack:
        steps = {variant: variant.prepare(workload, stack) for variant in variants}
        spent = {variant: dict.fromkeys([*variant.pids, "elapsed"], 0.0) for variant in variants}
        done = dict.fromkeys(variants, 0)

        def add_clocks(variant: Variant, sign: int) -> None:
            for part, pids in variant.pids.items():
                spent[variant][part] += sign * cpu_s(*pids)
            spent[variant]["elapsed"] += sign * time.perf_counter()

        for turn, first in enumerate(range(0, count, size)):
            for variant in in_turn(variants, turn):
                add_clocks(variant, -1)
                done[variant] += steps[variant](range(first, min(count, first + size)))
                add_clocks(variant, 1)
    for variant in variants:
        parts = {part: seconds / done[variant] * 1e6 for part, seconds in spent[variant].items()}
        yield variant.name, {"CPU": sum(parts[part] for part in variant.pids), **parts}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "workloads:\n" + "\n".join(
        f"  {one:8}{getattr(Variant, one).__doc__}" for one in WORKLOADS
    )
    parser.add_argument(
        "variants", nargs="+", metavar="NAME=SOURCE_DIR[,OPTION...]", help="ratios are to the first"
    )
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--only", default=",".join(WORKLOADS), metavar="WORKLOAD,...")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--count", type=int, default=200, help="of operations in a round")
    parser.add_argument("--at-leader", action="store_true", help="call at the leader, not at a follower")


def run(arguments: argparse.Namespace) -> None:
    workloads = arguments.only.split(",")
    if unknown := set(workloads) - set(WORKLOADS):
        arguments.parser.error(f"no workload {', '.join(sorted(unknown))}; --help lists them")
    report(arguments, "µs per operation", compare(arguments.variants, workloads, arguments))


def compare(texts: list[str], workloads: list[str], arguments: argparse.Namespace) -> Samples:
    """Measures the variants that `texts` name, and returns a row for each workload of each."""
    rows, stack = new_samples(), CLEANUP.enter_context(ExitStack())
    variants = [Variant(text, arguments, stack) for text in texts]
    for number in range(1 + arguments.rounds):
        for workload in workloads:
            found = dict(measure(in_turn(variants, number), workload, arguments.count))
            print(f"round {number} {workload:7}", *(f"{v.name}={found[v.name]['CPU']:.0f}" for v in variants))
            for variant in variants if number else ():
                for part, value in found[variant.name].items():
                    rows[f"{workload} {variant.name}"][part].append(value)
    for workload in workloads:
        own = [rows[f"{workload} {variant.name}"] for variant in variants]
        for row in own:
            row["ratio of CPU"] = median_ratio(row["CPU"], own[0]["CPU"])
    stack.close()
    return rows
