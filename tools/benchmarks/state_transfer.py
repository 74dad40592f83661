"""Measures a state transfer: rows and MiB a second, and how long the loop waits for it.

Sender and receiver share one process, one loop and the disk of a temporary directory, so the figures are
those of a node that does both; the link is a function call with msgpack at both ends. The loop's wait is
what a task that sleeps 1 ms sees on top of that. Besides: the file of the sender, with a pin and without.
"""

import argparse
import random
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import trio

from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.transfer.client import StateTransferClient
from aspenfs.cluster.transfer.server import StateTransferServer, digest_of_state
from aspenfs.host.system import SystemEntropy
from aspenfs.limits import MIB
from aspenfs.state_machine.types import NO_ATTRIBUTES, Record
from tests.support.cluster.transfer_wire import Wire
from tools.harness.figures import print_table, print_values, save
from tools.harness.fixtures import scratch

QUICK = "--rows 20000"
BATCH = 16_384
SWITCH_INTERVAL_SECONDS = 0.0005  # as `cluster/store/pipeline.py` has it while a store runs


def fill(path: Path, rows: int, value_bytes: int) -> StateDb:
    state, draw = StateDb(path), random.Random(1)
    for first in range(0, rows, BATCH):
        numbers = range(first, min(rows, first + BATCH))
        state.apply(
            [
                (b"f/i%016x" % n, Record(draw.randbytes(value_bytes), n + 1, n + 1, 1, 0, 0, NO_ATTRIBUTES))
                for n in numbers
            ],
            numbers[-1] + 1,
            {"term": bytes(8)},
        )
    state.sync()
    state.refresh()
    return state


async def stalls(waits: list[float], task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
    task_status.started()
    while True:
        before = time.perf_counter()
        await trio.sleep(0.001)
        waits.append(time.perf_counter() - before - 0.001)


async def timed(work: Any) -> tuple[float, list[float]]:
    waits: list[float] = []
    async with trio.open_nursery() as nursery:
        await nursery.start(stalls, waits)
        before = time.perf_counter()
        await work()
        seconds = time.perf_counter() - before
        nursery.cancel_scope.cancel()
    return seconds, sorted(waits)


def figures(rows: int, size: int, measured: tuple[float, list[float]]) -> dict[str, Any]:
    seconds, waits = measured
    return {
        "seconds": round(seconds, 2),
        "rows_per_s": round(rows / seconds),
        "mib_per_s": round(size / seconds / MIB, 1),
        "wait_median_ms": round(statistics.median(waits) * 1e3, 2),
        "wait_p99_ms": round(waits[len(waits) * 99 // 100] * 1e3, 2),
        "wait_max_ms": round(waits[-1] * 1e3, 2),
    }


async def measure(place: Path, rows: int, value_bytes: int) -> dict[str, Any]:
    sys.setswitchinterval(SWITCH_INTERVAL_SECONDS)
    state = fill(place / "state", rows, value_bytes)
    ours, wire = place / "ours", Wire()
    ours.mkdir()
    server = StateTransferServer(state, SystemEntropy(), lambda: 1 << 50)
    server.register(wire.end(1))
    client = StateTransferClient(wire.end(2), ours)
    size = 0

    async def idle() -> None:
        await trio.sleep(1)

    async def fetch() -> None:
        nonlocal size
        size = (await client.fetch(lambda: 1, 1)).bytes

    async def digest() -> None:
        await digest_of_state(state)

    async def read() -> None:
        opened = await server.open(3, {"index": 0})
        after, end = b"", False
        while not end:
            block = await server.read(3, {"id": opened["id"], "after": after, "max": MIB})
            after, end = block["last"], block["end"]
        await server.end(3, {"id": opened["id"]})

    nothing = await timed(idle)
    fetched = await timed(fetch)
    results = {
        "nothing": figures(0, 0, nothing),
        "read by the sender": figures(rows, size, await timed(read)),
        "fetched, checked, synced": figures(rows, size, fetched),
        "state digest": figures(rows, size, await timed(digest)),
    }
    before = state.size_bytes()
    await server.open(3, {"index": 0})
    for turn in range(8):
        items = [
            (b"f/i%016x" % n, Record(bytes(value_bytes), 1, 1, 1, 0, 0, NO_ATTRIBUTES))
            for n in range(turn, rows, max(1, rows // 2000))
        ]
        state.apply(items, rows + 1 + turn)
        state.refresh()
    pinned = state.size_bytes()
    copy = StateDb(ours / "state.new")
    sizes = {"state": before, "after 8 x 2000 keys under a pin": pinned, "copy": copy.size_bytes()}
    copy.close()
    return {"rows": rows, "bytes": size, "results": results, "file_bytes": sizes}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=96)


def run(arguments: argparse.Namespace) -> None:
    found = trio.run(measure, scratch(), arguments.rows, arguments.value_bytes)
    print_table(f"{found['rows']:,} rows, {found['bytes'] / MIB:.0f} MiB", found["results"])
    print_values("file, MiB", {name: size / MIB for name, size in found["file_bytes"].items()})
    save(arguments, found)
