"""Measures `aspen changes` on a node with many keys and as many secrets, and what it does to the mount.

It fills a node, changes --recent keys and as many secrets, and lists only those, then everything. Meanwhile
another thread writes a file, and reports its longest call. Filling 100,000 secrets takes some minutes, so
--keep saves the node for the next run. For the cost of recording writers, use these:

    tools/bench main --against 0.6.0 --only write_key,replace_key,write_secret
    tools/bench etcd --against 0.6.0 --parts tls
"""

import argparse
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from aspenfs.limits import TXN_OPS_MAX
from tests.support.mount.mounting import Mount
from tools.harness.figures import cpu_s, interleaved, new_samples, report
from tools.harness.fixtures import connect, new_mount

QUICK = "--names 50 --recent 5 --rounds 1"
CLIENTS = 8  # that write secrets at the same time


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--names", type=int, default=100_000, help="keys, and as many secrets")
    parser.add_argument("--recent", type=int, default=100, help="of each kind, which are changed again")
    parser.add_argument("--rounds", type=int, default=3, help="whose median is reported")
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="keeps the filled node there")


def write(mount: Mount, count: int) -> None:
    names = [f"app{number % 100}/name{number}" for number in range(count)]
    value = str(time.time_ns())
    with connect(mount) as client:
        for first in range(0, count, TXN_OPS_MAX):
            some = names[first : first + TXN_OPS_MAX]
            client.txn([], [{"op": "put", "key": name.encode(), "value": value.encode()} for name in some])

    def write_secrets(first: int) -> None:
        with connect(mount) as client:
            for name in names[first::CLIENTS]:
                data = {"data": {"value": value}}
                client.call("secrets.request", operation="update", path=f"secret/data/{name}", data=data)

    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(write_secrets, range(CLIENTS)))


def filled_node(count: int, keep: Path | None) -> Mount:
    mount = new_mount()
    home = keep.resolve() / str(count) if keep else mount.base
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    mount.state = home / "state"
    mount.environment["ASPEN_STATE_DIR"] = str(mount.state)
    if not (key := home / "key").exists():
        mount.start().aspen("secrets", "init")
        write(mount, count)
        mount.aspen("secrets", "opener", "add", "bench", str(key))
        mount.stop()
    return mount.start(f"unseal={key}")


def measure(mount: Mount, since_ns: int, path: str) -> dict[str, float]:
    longest_s = 0.0
    with connect(mount) as client, ThreadPoolExecutor(1) as pool:
        began_s = time.monotonic()
        began_cpu_s = cpu_s(mount.pid)
        listing = pool.submit(partial(client.call, "changes.list", since_ns=since_ns, path=path))
        while not listing.done():
            call_s = time.monotonic()
            (mount.mountpoint / "files/probe").write_bytes(b"x")
            longest_s = max(longest_s, time.monotonic() - call_s)
            time.sleep(0.02)
        return {
            "lines": sum(line is not None for line in listing.result().items),
            "elapsed s": time.monotonic() - began_s,
            "CPU s": cpu_s(mount.pid) - began_cpu_s,
            "longest write ms": longest_s * 1000,
        }


def run(arguments: argparse.Namespace) -> None:
    mount = filled_node(arguments.names, arguments.keep)
    since_ns = time.time_ns()
    write(mount, arguments.recent)
    lists = {
        "the recent changes": (since_ns, ""),
        "those of keys": (since_ns, "kv"),
        "those of secrets": (since_ns, "secrets"),
        "the newest of everything": (0, ""),
        "the newest of all keys": (0, "kv"),
        "the newest of all secrets": (0, "secrets"),
    }
    samples = new_samples()
    for _, name in interleaved(lists, arguments.rounds):
        for column, figure in measure(mount, *lists[name]).items():
            samples[name][column].append(figure)
    report(arguments, f"{arguments.names:,} keys and secrets", samples)
