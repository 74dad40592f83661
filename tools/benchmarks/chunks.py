"""Measures chunks on three nodes over TLS on loopback: MiB a second, and CPU time a MiB on each.

Three processes on one disk. Writing: so many tasks put a chunk and wait until a majority has it on disk.
Reading: a node that has nothing reads a file chunk by chunk, with what follows fetched ahead.
"""

import argparse
import multiprocessing
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import trio

from aspenfs.chunks.core.garbage import GarbageCandidates
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.chunks.replication.group_sync import GroupSync
from aspenfs.chunks.replication.replicator import ChunkReplicator
from aspenfs.cluster.peers.credentials import load
from aspenfs.cluster.raft.types import Configuration, NodeId
from aspenfs.host.disk import RealDisk
from aspenfs.limits import CHUNK_FETCH_AHEAD_BYTES, KIB, MIB
from aspenfs.state_machine.memory_store import MemoryStore
from tests.support.cluster.nodes import CLOCK, ENTROPY, Node, Row, make_authority, make_credentials
from tests.support.mount.networks import free_port
from tests.support.waiting import until
from tools.harness.dispatch import CLEANUP
from tools.harness.figures import cpu_s, report
from tools.harness.fixtures import scratch

QUICK = "--mib 8"
NODES = (1, 2, 3)
SWITCH_INTERVAL_SECONDS = 0.0005  # as `cluster/store/pipeline.py` has it while a store runs


class Bench:
    """One node: chunks on a disk, links to the others."""

    def __init__(self, directory: Path, number: int, ports: Sequence[int]) -> None:
        shown = load(directory)
        assert shown is not None
        self.node = Node(shown)
        self.number, self.ports = number, ports
        disk = RealDisk(directory)
        self.chunk_store = ChunkStore.open(disk)
        store = MemoryStore(CLOCK, ENTROPY, trio.Event)
        self.sync = GroupSync(self.chunk_store.sync, lambda: self.chunk_store.dirty)
        self.replicator = ChunkReplicator(
            self.chunk_store,
            store,
            self.node.network,
            lambda: Configuration(NODES),
            NodeId(number),
            CLOCK,
            GarbageCandidates(store),
            sync=self.sync,
            leads=lambda: False,
        )

    async def run(self, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        sys.setswitchinterval(SWITCH_INTERVAL_SECONDS)
        async with trio.open_nursery() as nursery:
            await nursery.start(self.node.network.run, [f"127.0.0.1:{self.ports[self.number - 1]}"])
            self.node.network.set_members(
                {number: Row((f"127.0.0.1:{port}",)) for number, port in zip(NODES, self.ports, strict=True)}
            )
            await nursery.start(self.replicator.run)
            await until(lambda: len(self.node.network.connected()) == 2, what="connected")
            task_status.started()


class Meter:
    """Wall and CPU time of a stretch, on all nodes."""

    def __init__(self, processes: Sequence[int]) -> None:
        self.processes = processes
        self.cpu = list(map(cpu_s, processes))
        self.began = time.perf_counter()

    def figures(self, mib: float) -> dict[str, float]:
        took = time.perf_counter() - self.began
        used = [cpu_s(process) - before for process, before in zip(self.processes, self.cpu, strict=True)]
        figures = {"MiB/s": round(mib / took, 1)}
        for number, seconds in zip(NODES, used, strict=True):
            figures[f"ms/MiB node {number}"] = round(1000 * seconds / mib, 2)
        return figures


async def write(bench: Bench, mib: int, size: int, tasks: int, processes: Sequence[int]) -> dict[str, float]:
    count = mib * MIB // size
    numbers = iter(range(count))
    noise = os.urandom(size)
    seed = os.urandom(8)

    async def writer() -> None:
        for number in numbers:
            digest = bench.replicator.put(seed + number.to_bytes(8, "big") + noise[16:])
            await bench.replicator.pusher.ensure([digest])

    meter, syncs = Meter(processes), bench.sync.syncs
    async with trio.open_nursery() as nursery:
        for _ in range(tasks):
            nursery.start_soon(writer)
    figures = meter.figures(mib)
    figures["syncs here"] = bench.sync.syncs - syncs
    figures["ms a chunk"] = round(1000 * tasks * size / MIB / figures["MiB/s"], 2)
    await until(lambda: not bench.replicator.pusher._queues[3].queue, what="the last one has it")
    return figures


async def read_all(bench: Bench, mib: int, size: int, processes: Sequence[int]) -> dict[str, float]:
    noise, seed = os.urandom(size), os.urandom(8)
    digests = []
    for number in range(mib * MIB // size):
        digest = bench.replicator.put(seed + number.to_bytes(8, "big") + noise[16:])
        await bench.replicator.pusher.ensure([digest])
        digests.append(digest)
    await until(
        lambda: not any(peer.queue or peer.in_flight for peer in bench.replicator.pusher._queues.values())
    )
    for at in range(0, len(digests), 1000):
        bench.chunk_store.delete(digests[at : at + 1000])
    meter = Meter(processes)
    for at, digest in enumerate(digests):
        if not bench.chunk_store.has(digest):
            ahead = digests[at + 1 : at + 1 + CHUNK_FETCH_AHEAD_BYTES // size]
            await bench.replicator.fetch(
                digest, [other for other in ahead if not bench.chunk_store.has(other)]
            )
        bench.chunk_store.get(digest)
    return meter.figures(mib)


async def measure(
    directory: Path, ports: Sequence[int], processes: Sequence[int], mib: int
) -> dict[str, Any]:
    results: dict[str, Any] = {}
    bench = Bench(directory / "n1", 1, ports)
    async with trio.open_nursery() as nursery:
        await nursery.start(bench.run)
        for size, tasks in (
            (MIB, 1),
            (MIB, 2),
            (MIB, 4),
            (MIB, 16),
            (64 * KIB, 1),
            (64 * KIB, 16),
            (16 * KIB, 16),
        ):
            share = mib if size == MIB else mib // 8
            name = f"write {size // KIB} KiB × {tasks}"
            results[name] = await write(bench, share, size, tasks, processes)
        for size in (MIB, 64 * KIB):
            results[f"read {size // KIB} KiB"] = await read_all(
                bench, mib // (1 if size == MIB else 8), size, processes
            )
        nursery.cancel_scope.cancel()
    return results


async def serve(directory: Path, number: int, ports: Sequence[int]) -> None:
    bench = Bench(directory / f"n{number}", number, ports)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bench.run)
        await trio.sleep_forever()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--mib", type=int, default=512)


def run(arguments: argparse.Namespace) -> None:
    directory, authority, ports = scratch(), make_authority(), [free_port() for _ in NODES]
    for number in NODES:
        make_credentials(directory / f"n{number}", authority, number)
    processes = [os.getpid()]
    for number in NODES[1:]:
        other = multiprocessing.get_context("spawn").Process(
            target=trio.run, args=(serve, directory, number, ports)
        )
        other.start()
        CLEANUP.callback(other.join)
        CLEANUP.callback(other.kill)
        processes.append(other.pid)
    report(arguments, "chunks × tasks", trio.run(measure, directory, ports, processes, arguments.mib))
