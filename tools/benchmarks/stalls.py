"""Measures how long one caller can stall the others, in every tree of a node, with many or large entries.

While a command runs, a bystander calls statfs(2) every 5 ms. A stall is the most CPU time that the daemon's
event loop has used during one such call, less the time for which the bystander waited for a CPU. So a busy
machine makes it too low rather than too high. The aim is 50 ms, and 100 ms for the atomic deletion of
40,000 keys.
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from aspenfs.client import Client, Op
from tests.support.mount.clusters import Node
from tools.harness.figures import report
from tools.harness.fixtures import connect, new_cluster

QUICK = "--scale 0.005"
LARGE = 1_000_000
AS_USER = "setpriv --reuid=71000 --regid=71000 --clear-groups"
Scaled = Callable[[int], range]


def call_all(node: Node, method: str, calls: list[dict]) -> None:
    def call_some(first: int) -> None:
        with connect(node) as client:
            for params in calls[first::8]:
                client.call(method, **params)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(call_some, range(8)))


def write_secrets(node: Node, data: dict[str, dict]) -> None:
    calls = [{"operation": "update", "path": path, "data": one} for path, one in data.items()]
    call_all(node, "secrets.request", calls)


# --- each of these fills a tree, and yields commands ---


def keys(node: Node, scaled: Scaled) -> Iterator[str]:
    with Client(str(node.state)) as client:
        for batch in scaled(100):
            client.txn([], [Op.put(f"many/{batch}-{n}", "v" * 64) for n in range(100)])
        for n in scaled(200):
            client.put(f"large/{n}", bytes(LARGE))
    yield "aspen snapshot create keys"
    for folder in ("many", "large"):
        yield from (f"ls -l kv/{folder}", f"aspen kv ls {folder}/", f"ls -l .snapshots/keys/kv/{folder}")
    yield "cat kv/large/*"
    with Client(str(node.state)) as client:
        for batch in scaled(400):
            client.txn([], [Op.put(f"old/{batch}-{n}", "v" * 64) for n in range(100)])
    yield "test -d kv/old && echo then delete-prefix old/ | aspen kv txn # delete-prefix"


def files(node: Node, scaled: Scaled) -> Iterator[str]:
    yield f"mkdir files/many && cd files/many && seq {len(scaled(10_000))} | xargs touch"
    yield f"dd if=/dev/urandom of=files/large bs=1M count={len(scaled(100))} status=none"
    yield from ("ls -l files/many", "aspen snapshot create files", "ls -l .snapshots/files/files/many")
    yield "rm -r files/many files/large"


def secrets(node: Node, scaled: Scaled) -> Iterator[str]:
    node.aspen("secrets", "init")
    for folder, count, size in (("many", 2000, 64), ("large", 100, 500_000)):
        write_secrets(
            node, {f"secret/data/{folder}/{n}": {"data": {"value": "v" * size}} for n in scaled(count)}
        )
        yield f"ls -l secrets/secret/{folder}"
    rule = 'path "secret/+/%s*" { capabilities = ["read", "list"] }\n'
    texts = {f"p{n}": "".join(rule % f"{n}/{k}" for k in range(99)) + rule % "many" for n in scaled(50)}
    write_secrets(node, {f"sys/policies/acl/{name}": {"policy": text} for name, text in texts.items()})
    write_secrets(node, {"auth/unix/users/user": {"uid": 71000, "policies": list(texts)}})
    yield from (f"{AS_USER} cat secrets/secret/many/0", f"{AS_USER} ls -l secrets/secret/many")


def forge(node: Node, scaled: Scaled) -> Iterator[str]:
    call_all(node, "forge.create", [{"name": f"many/{n}"} for n in scaled(4000)])
    yield from ("ls forge/many", "aspen forge list", "git ls-remote forge/many/0.git")


def topics(node: Node, scaled: Scaled) -> Iterator[str]:
    for name, count, batch in (("many", 100, [b"v" * 64] * 200), ("large", 50, [b"v" * LARGE])):
        node.aspen("topic", "create", name)
        with Client(str(node.state)) as client:
            for _ in scaled(count):
                client.topic(name).publish(*batch)
        yield from (f"aspen topic consume {name}", f"ls -lR topics/{name}")


def cluster(node: Node, scaled: Scaled) -> Iterator[str]:
    yield from ("ls -lR cluster", "cat cluster/metrics")


TREES = {tree.__name__: tree for tree in (keys, files, secrets, forge, topics, cluster)}


def measure(node: Node, command: str) -> dict[str, float]:
    def ms(task: str, field: int) -> float:
        return int(Path(f"/proc/{task}/schedstat").read_text().split()[field]) / 1e6

    loop, stall_ms = f"{node.pid}/task/{node.pid}", 0.0
    environment = os.environ | node.environment
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    began_ms = ms(loop, 0)
    with subprocess.Popen(
        ["sh", "-c", command], cwd=node.mountpoint, env=environment, stdout=subprocess.DEVNULL
    ) as child:
        while child.poll() is None:
            waited_ms, before_ms = ms("thread-self", 1), ms(loop, 0)
            os.statvfs(node.mountpoint)
            stall_ms = max(stall_ms, ms(loop, 0) - before_ms - (ms("thread-self", 1) - waited_ms))
            time.sleep(0.005)
    if child.returncode:
        sys.exit(f"`{command}` exited with {child.returncode}")
    return {"stall ms": stall_ms, "CPU ms of the loop": ms(loop, 0) - began_ms}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", nargs="+", choices=TREES, default=list(TREES))
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the numbers of entries")


def run(arguments: argparse.Namespace) -> None:
    node, rows = new_cluster(1).start()[1], {}
    began_s = time.monotonic()
    for tree in arguments.only:
        for command in TREES[tree](node, lambda count: range(max(1, round(count * arguments.scale)))):
            name = command.replace(AS_USER, "with many rules:").rpartition("| ")[2]
            rows[name] = measure(node, command)
            elapsed_s = time.monotonic() - began_s
            print(f"{elapsed_s:3.0f} s  {name}: {rows[name]['stall ms']:.0f} ms", file=sys.stderr)
    report(arguments, "command", rows)
    print(*(line for line in node.new_log().splitlines() if "slow step" in line), sep="\n")
