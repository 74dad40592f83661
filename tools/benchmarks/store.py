"""Measures the store of one node, without mount or control socket.

The figures are microseconds per accepted and per committed transaction, committed transactions a second from
1, 16 and 128 tasks, how long the loop is held up while many keys are applied, and memory with many keys.
"""

import argparse
import os
import statistics
import time
from pathlib import Path

import trio

from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.state_machine.types import absent, add, exists, merge, patch, put
from tools.harness.figures import memory_mib, print_values, save
from tools.harness.fixtures import scratch

QUICK = "--keys 1000"
Figures = dict[str, float]


async def accepted(store: NodeStore, figures: Figures) -> None:
    """As creating a file does: 2 compares, 4 operations on 4 keys."""
    await store.txn([], [put(b"f/dir", b"d" * 100), put(b"f/count", b"")])
    samples = []
    for number in range(8000):
        start = time.perf_counter()
        await store.txn(
            [absent(b"f/d%07d" % number), exists(b"f/dir")],
            [
                put(b"f/d%07d" % number, b"x" * 40),
                put(b"f/n%07d" % number, b"y" * 100),
                merge(b"f/dir", patch(0, b"12345678")),
                merge(b"f/count", add(0, 1)),
            ],
        )
        samples.append(time.perf_counter() - start)
        if number % 32 == 0:
            await trio.lowlevel.checkpoint()
    await store.committed()
    samples.sort()
    figures["accepted_p50_us"] = round(statistics.median(samples) * 1e6, 1)
    figures["accepted_p99_us"] = round(samples[len(samples) * 99 // 100] * 1e6, 1)


async def committed(store: NodeStore, figures: Figures) -> None:
    total, above = [], []
    for number in range(400):
        await trio.sleep(0.001)
        start = time.perf_counter()
        await store.txn([], [put(b"f/one", b"%d" % number)])
        await store.committed()
        spent = (time.perf_counter() - start) * 1e6
        total.append(spent)
        above.append(spent - store.pipeline.syncer.last_ns / 1000)
    figures["committed_p50_us"] = round(statistics.median(total))
    figures["above_fdatasync_p50_us"] = round(statistics.median(above))
    figures["above_fdatasync_p90_us"] = round(statistics.quantiles(above, n=10)[8])
    for tasks in (1, 16, 128):
        done = 0

        async def write(task: int, each: int) -> None:
            nonlocal done
            for number in range(each):
                await store.committed((await store.txn([], [put(b"f/%d" % task, b"%d" % number)])).revision)
                done += 1

        start = time.perf_counter()
        async with trio.open_nursery() as nursery:
            for task in range(tasks):
                nursery.start_soon(write, task, 300 if tasks == 1 else 60)
        figures[f"committed_per_s_{tasks}"] = round(done / (time.perf_counter() - start))


async def stall(store: NodeStore, figures: Figures, keys: int = 50_000) -> None:
    """The longest time that a task which only yields does not run, while `keys` keys are applied."""
    for number in range(keys // 100):
        await store.txn([], [put(b"f/s%08d" % (number * 100 + one), b"z" * 100) for one in range(100)])
        if number % 4 == 0:
            await trio.lowlevel.checkpoint()
    gaps = []
    before = store.pipeline.applier.batches
    last = time.perf_counter()
    while store.status()["overlay_bytes"] or store.pipeline._to_evict:
        for _ in range(200):
            await trio.lowlevel.checkpoint()
            now = time.perf_counter()
            gaps.append(now - last)
            last = now
    gaps.sort()
    figures["stall_max_ms"] = round(gaps[-1] * 1e3, 2)
    figures["stall_p999_ms"] = round(gaps[len(gaps) * 999 // 1000] * 1e3, 2)
    figures["stall_batches"] = store.pipeline.applier.batches - before


async def fill(store: NodeStore, figures: Figures, keys: int) -> None:
    start = time.perf_counter()
    for number in range(keys // 100):
        await store.txn([], [put(b"f/m%08d" % (number * 100 + one), b"m" * 100) for one in range(100)])
        await trio.lowlevel.checkpoint()
    await store.committed()
    figures["fill_keys_per_s"] = round(keys / (time.perf_counter() - start))
    while store.status()["overlay_bytes"]:  # noqa: ASYNC110 – a figure, without an event
        await trio.sleep(0.05)
    figures["anonymous_mib"] = memory_mib(os.getpid())
    figures["resident_mib"] = memory_mib(os.getpid(), field="VmRSS")
    figures["state_mib"] = round(int(store.status()["state_bytes"]) / (1 << 20))


async def measure(directory: Path, keys: int) -> Figures:
    figures: Figures = {"anonymous_empty_mib": memory_mib(os.getpid())}
    store = NodeStore.open(directory, SystemClock(), SystemEntropy())
    async with trio.open_nursery() as nursery:
        await nursery.start(store.run)
        await accepted(store, figures)
        await committed(store, figures)
        await stall(store, figures)
        if keys:
            await fill(store, figures, keys)
        nursery.cancel_scope.cancel()
    start = time.perf_counter()
    store.close()
    figures["close_ms"] = round((time.perf_counter() - start) * 1e3)
    start = time.perf_counter()
    NodeStore.open(directory, SystemClock(), SystemEntropy()).close()
    figures["open_ms"] = round((time.perf_counter() - start) * 1e3)
    return figures


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--keys", type=int, default=1_000_000)


def run(arguments: argparse.Namespace) -> None:
    figures = trio.run(measure, scratch(), arguments.keys)
    print_values("figure", figures)
    save(arguments, figures)
