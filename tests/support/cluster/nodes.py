"""Nodes of one cluster in one process: real state directories, certificates and sockets on loopback."""

import gc
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import wraps
from pathlib import Path
from typing import NamedTuple

import trio

from aspenfs.cluster.peers import ca, credentials
from aspenfs.cluster.peers.ca import ClusterCa, NodeName
from aspenfs.cluster.peers.credentials import NodeCredentials
from aspenfs.cluster.peers.network import PeerNetwork
from aspenfs.cluster.raft.messages import Message, MessageType
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.identity import Incarnation, NodeIdentity
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.state_machine import levels
from tests.support.trio_loop import in_trio
from tests.support.waiting import DEADLINE_S, until, wait_for

CLOCK, ENTROPY = SystemClock(), SystemEntropy()
CLUSTER_ID = b"c" * 16


class Row(NamedTuple):
    """A member as the network wants it."""

    addresses: tuple[str, ...]
    state: str = "member"
    log_id: bytes = b""
    topology: int = 0


def make_authority(name: str = "demo") -> ClusterCa:
    return ca.new_authority(name, CLOCK.time_ns())


def make_credentials(
    directory: Path,
    authority: ClusterCa,
    node_id: int,
    *,
    cluster_id: bytes = CLUSTER_ID,
    made_s_ago: int = 0,
    lifetime_s: int = 3600,
) -> NodeCredentials:
    """A node's directory, as after a join."""
    identity.write(directory, NodeIdentity(cluster_id, "demo", node_id))
    log_id = identity.create_log_id(directory, ENTROPY)
    key = credentials.make_node_key(directory)
    now = CLOCK.time_ns() - made_s_ago * 1_000_000_000
    certificate = ca.sign(authority, key.public_key(), NodeName(cluster_id, node_id, log_id), now, lifetime_s)
    return credentials.install(directory, certificate, [authority.certificate])


class Node:
    """One PeerNetwork and what it delivered."""

    def __init__(
        self,
        shown: NodeCredentials,
        *,
        incarnation: int = 1,
        mark: int | None = None,
        former: tuple[int, ...] = (),
        advertise: Sequence[str] = (),
        knows_level: int = levels.KNOWN,
    ) -> None:
        """`mark`: drawn, if it is not given."""
        self.id = shown.name.node_id
        self.credentials = shown
        self.received: list[tuple[int, Message]] = []
        self.batches: list[int] = []  # how many messages came in one call
        self.lost: list[int] = []
        self.arrived = trio.Event()
        started = Incarnation(incarnation, mark or int.from_bytes(ENTROPY.random_bytes(8)), former)
        self.network = PeerNetwork(
            shown,
            started,
            CLOCK,
            deliver=self._deliver,
            unreachable=self.lost.append,
            advertise=advertise,
            knows_level=knows_level,
        )

    def _deliver(self, peer: int, messages: Sequence[Message]) -> None:
        self.received += [(peer, message) for message in messages]
        self.batches.append(len(messages))
        self.arrived.set()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.network.ports[0]}"

    @property
    def row(self) -> Row:
        return Row((self.address,), log_id=self.credentials.name.log_id)


def message(to: int, sender: int, *, term: int = 1, commit: int = 0, context: bytes = b"") -> Message:
    return Message(MessageType.HEARTBEAT, to, sender, term, commit=commit, context=context)


@asynccontextmanager
async def running(*nodes: Node, connect: bool = True) -> AsyncIterator[trio.Nursery]:
    """The networks run, know and, unless told otherwise, reach each other; all ends with the block."""
    async with trio.open_nursery() as nursery:
        for node in nodes:
            await nursery.start(node.network.run, ["127.0.0.1:0"])
        if connect:
            table = {node.id: node.row for node in nodes}
            for node in nodes:
                node.network.set_members(table)
            for node in nodes:
                others = {other.id for other in nodes} - {node.id}
                await until(
                    lambda node=node, others=others: node.network.connected() >= others, what="connected"
                )
        yield nursery
        nursery.cancel_scope.cancel()


def make_nodes(directory: Path, count: int, authority: ClusterCa | None = None) -> list[Node]:
    authority = authority or make_authority()
    return [
        Node(make_credentials(directory / f"n{number}", authority, number)) for number in range(1, count + 1)
    ]


class Background:
    """Nodes that run in a thread of their own, for tests that speak to them by plain sockets."""

    def __init__(self, make: Callable[[], Sequence[Node]]) -> None:
        """`make` is called in the loop."""
        self._make = make
        self._started = threading.Event()
        self._thread = threading.Thread(target=trio.run, args=(self._main,))

    def __enter__(self) -> Background:
        self._thread.start()
        assert self._started.wait(DEADLINE_S)
        return self

    def __exit__(self, *error: object) -> None:
        trio.from_thread.run_sync(self._scope.cancel, trio_token=self._token)
        self._thread.join(DEADLINE_S)
        assert not self._thread.is_alive()

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        with trio.CancelScope() as self._scope:
            self.nodes = self._make()
            async with running(*self.nodes):
                self._started.set()
                await trio.sleep_forever()

    def run[T](self, function: Callable[..., Awaitable[T]], *arguments: object) -> T:
        """In the loop's thread; what it returns or raises."""
        return trio.from_thread.run(function, *arguments, trio_token=self._token)


def in_trio_without_leaks[**P](test: Callable[P, Awaitable[None]]) -> Callable[P, None]:
    """Runs the test with `in_trio`, and fails it if it leaves a file descriptor open."""

    @wraps(test)
    def run(*arguments: P.args, **named: P.kwargs) -> None:
        gc.collect()  # what others left behind would go meanwhile
        gc.freeze()  # so that the next collections look only at what is new
        before = descriptors()
        in_trio(test)(*arguments, **named)
        gc.collect()
        # A thread that looks up a name goes on to its end.
        assert wait_for(lambda: descriptors() <= before, DEADLINE_S), "descriptors were left open"

    return run


def descriptors() -> set[str]:
    """What this process has open, by what it is (a socket's has its inode number)."""
    found = set()
    for name in os.listdir("/proc/self/fd"):
        try:
            found.add(os.readlink(f"/proc/self/fd/{name}"))
        except FileNotFoundError:
            continue  # the listing's own
    return {each for each in found if not each.startswith(("/proc/", "anon_inode"))}
