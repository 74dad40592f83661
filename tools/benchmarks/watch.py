"""Measures what followers of changes cost a put, on three nodes.

One client puts one key at the leader. The followers are spread over the nodes, and another process reads what
they receive. Compare `kv.watch` with "nobody", and `events.watch` with "the journal alone". Prints medians
of the rounds: puts a second, the daemons' processor time for each put, and how long after the last put all
followers had it. Then the daemons' memory around followers that do not read, with puts of 128 KiB.
"""

import argparse
import contextlib
import multiprocessing
import os
import selectors
import socket
import sys
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection
from typing import Any, BinaryIO

from aspenfs.client.connection import ControlClient
from aspenfs.control import protocol
from aspenfs.limits import CONTROL_REQUESTS_MAX, MIB
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import usable_network
from tools.harness.figures import cpu_s, memory_mib, new_samples, print_table, print_values, save
from tools.harness.fixtures import connect, new_cluster, socket_of

QUICK = "--followers 30 --rounds 1 --seconds 0.1"
Request = tuple[str, dict[str, Any]]
LAST = b"the last value"


def receive(answers: BinaryIO) -> int | None:
    """The id of the next message."""
    message = protocol.decode(answers.read(protocol.payload_size(answers.read(protocol.HEADER_BYTES))))
    if "error" in message:
        raise protocol.decode_error(message["error"])
    return message.get("id")


@contextlib.contextmanager
def following(cluster: Cluster, requests: list[Request]) -> Iterator[dict[socket.socket, int]]:
    """The connections, each with the number of its followers."""
    connections = {}
    with contextlib.ExitStack() as stack:
        for place, node in enumerate(cluster):
            share = requests[place :: len(cluster)]
            for at in range(0, len(share), CONTROL_REQUESTS_MAX):
                connection = stack.enter_context(socket.socket(socket.AF_UNIX))
                connection.connect(socket_of(node))
                answers = stack.enter_context(connection.makefile("rb"))
                connection.sendall(protocol.encode(protocol.hello(os.urandom(protocol.CLIENT_ID_BYTES))))
                some = share[at : at + CONTROL_REQUESTS_MAX]
                for number, (method, params) in enumerate(some, 1):
                    connection.sendall(protocol.encode({"id": number, "method": method, "params": params}))
                unanswered = {None, *range(1, len(some) + 1)}  # the greeting has no id
                while unanswered:
                    unanswered.discard(receive(answers))
                connections[connection] = len(some)
        yield connections


def drain(connections: dict[socket.socket, int], pipe: Connection) -> None:
    """Reads until every follower has LAST. Searches for it only once `pipe` has announced it."""
    selector, tails = selectors.DefaultSelector(), dict.fromkeys(connections, b"")
    for connection in connections:
        selector.register(connection, selectors.EVENT_READ, connection)
    buffer, missing, is_announced = bytearray(MIB), sum(connections.values()), False
    while missing:
        for key, _ in selector.select():
            size = key.data.recv_into(buffer)
            if is_announced := is_announced or pipe.poll():
                data = tails[key.data] + buffer[:size]
                missing -= data.count(LAST)
                tails[key.data] = data[1 - len(LAST) :]
    pipe.send(None)


def pids(cluster: Cluster) -> list[int]:
    return [node.pid for node in cluster]


def put(client: ControlClient, value: bytes = b"1234") -> None:
    client.txn([], [{"op": "put", "key": b"hot", "value": value}])


def measure(cluster: Cluster, client: ControlClient, seconds: float) -> tuple[float, float]:
    time.sleep(0.5)  # for the daemons to end the requests of the case before
    count, before_s, begun = 0, cpu_s(*pids(cluster)), time.monotonic()
    while (took := time.monotonic() - begun) < seconds:
        put(client)
        count += 1
    return count / took, (cpu_s(*pids(cluster)) - before_s) / count * 1e6


def measure_read(
    cluster: Cluster, client: ControlClient, seconds: float, connections: dict[socket.socket, int]
) -> tuple[float, float, float]:
    pipe, other_end = multiprocessing.Pipe()
    reader = multiprocessing.get_context("fork").Process(target=drain, args=(connections, other_end))
    reader.start()
    try:
        figures = measure(cluster, client, seconds)
        pipe.send(None)
        put(client, LAST)
        begun = time.monotonic()
        if not pipe.poll(60):
            sys.exit("some followers have not received the last put")
        return *figures, (time.monotonic() - begun) * 1e3
    finally:
        reader.kill()
        reader.join()


def measure_unread(cluster: Cluster, client: ControlClient, requests: list[Request]) -> dict[str, float]:
    def after_puts() -> float:
        for _ in range(100):  # more than the store's ring of recent changes holds
            put(client, bytes(MIB // 8))
        return memory_mib(*pids(cluster))

    found = {"before": after_puts()}
    with following(cluster, requests):
        found |= {"connected": memory_mib(*pids(cluster)), "100 puts": after_puts(), "200 puts": after_puts()}
    time.sleep(3)
    return found | {"closed": memory_mib(*pids(cluster))}


def of_key(key: str) -> Request:
    return "kv.watch", {"start": key.encode(), "end": key.encode() + b"\0"}


def of_prefix(prefix: str) -> Request:
    return "events.watch", {"prefix": prefix}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--followers", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--seconds", type=float, default=1.5)


def run(options: argparse.Namespace) -> None:
    numbers = range(options.followers)
    without_journal = {
        "kv.watch of other keys": [of_key(f"other/{number}") for number in numbers],
        "kv.watch of this key": [of_key("hot") for _ in numbers],
        "nobody": [],
    }
    with_journal = {  # last, because the journal goes on after its followers
        "events.watch of other keys": [of_prefix(f"kv/other/{number}") for number in numbers],
        "events.watch of files": [of_prefix(f"files/{number}") for number in numbers],
        "events.watch of this key": [of_prefix("kv/hot") for _ in numbers],
        "the journal alone": [],
    }
    cases = [*without_journal.items()] * options.rounds + [*with_journal.items()] * options.rounds
    rows, cluster = new_samples(), new_cluster(3, usable_network(3)).start()
    with connect(cluster.wait_leader()) as client:
        memory = measure_unread(cluster, client, without_journal["kv.watch of this key"])
        for name, requests in cases:
            with following(cluster, requests) as connections:
                if name.endswith("this key"):
                    found = measure_read(cluster, client, options.seconds, connections)
                else:
                    found = measure(cluster, client, options.seconds)
            for column, value in zip(("puts/s", "CPU µs/put", "delay ms"), found, strict=False):
                rows[name][column].append(value)
    print_table("followers", rows)
    print_values("MiB with followers that do not read", memory)
    save(options, {"followers": rows, "unread_memory_mib": memory})
