"""Measures Vault's API of a node alone, beside a real Vault with raft storage.

Both are asked by the same client over plain HTTP on loopback, with a token that has a policy. aspenfs always
writes an audit trail, so Vault gets a file device. The servers take turns in each round, and the table has
the medians of the rounds. To compare versions of aspenfs too, name their source trees: `before=../old now=.`
"""

import argparse
import asyncio
import base64
import json
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.support.mount.networks import free_port
from tools.harness.dispatch import CLEANUP, ROOT
from tools.harness.figures import cpu_s, interleaved, median_ratio, new_samples, print_table, save
from tools.harness.fixtures import new_mount, scratch
from tools.stress_runs.vault_comparison import servers

QUICK = "--rounds 1 --seconds 0.1"
TIMEOUT_S = 60
PEER = "Vault"
POLICY = "".join(
    f'path "{path}" {{ capabilities = ["create", "read", "update"] }}\n'
    for path in ("secret/data/*", "transit/encrypt/k", "pki/issue/r")
)
VALUE = {"data": {"value": "x" * 1024}}
Work = Callable[[int], tuple[str, str, dict[str, Any]]]  # by the client's number: method, path and fields
WORK: dict[str, Work] = {
    "read": lambda _: ("GET", "secret/data/read", {}),
    "write": lambda number: ("POST", f"secret/data/write/{number}", VALUE),
    "encrypt": lambda _: ("POST", "transit/encrypt/k", {"plaintext": base64.b64encode(bytes(1024)).decode()}),
    "issue": lambda number: ("POST", "pki/issue/r", {"common_name": f"h{number}.example.com"}),
}


def prepare(server: servers.Server, audit_file: Path | None = None) -> str:
    """Makes what the work needs, and returns the clients' token."""
    root = server.open()
    if audit_file:
        server.ask("POST", "sys/audit/file", root, type="file", options={"file_path": str(audit_file)})
    role = {"allowed_domains": "example.com", "allow_subdomains": True, "key_type": "ec", "ttl": "1h"}
    for path, fields in {
        "transit/keys/k": {},
        "pki/root/generate/internal": {"common_name": "Root", "key_type": "ec", "ttl": "700h"},
        "pki/roles/r": role,
        "secret/data/read": VALUE,
        "sys/policies/acl/bench": {"policy": POLICY},
    }.items():
        server.ask("POST", path, root, **fields)
    token = server.ask("POST", "auth/token/create", root, policies=["bench"])["auth"]["client_token"]
    for method, path, fields in (
        work(0) for work in WORK.values()
    ):  # the first of a kind loads code and keys
        server.ask(method, path, token, **fields)
    return token


async def read_answer(reader: asyncio.StreamReader) -> None:
    """Reads a response, which must be 200. http.client would take too much CPU from the server."""
    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().lower().split("\r\n")
    headers = dict(line.split(": ", 1) for line in lines if line)
    body = await reader.readexactly(int(headers.get("content-length", 0)))
    while "transfer-encoding" in headers:
        size = int(await reader.readline(), 16)
        body += await reader.readexactly(size + 2)
        if not size:
            break
    if first.split()[1] != "200":
        raise RuntimeError(f"{first}: {body[:200]!r}")


async def load(port: int, token: str, work: Work, clients: int, seconds: float) -> tuple[float, list[float]]:
    """Returns the requests a second, and the time of each in ms."""
    connections = [await asyncio.open_connection("127.0.0.1", port) for _ in range(clients)]
    times_ms, start = [], time.perf_counter()

    async def ask(number: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        method, path, fields = work(number)
        body = json.dumps(fields) if fields else ""
        request = (
            f"{method} /v1/{path} HTTP/1.1\r\nHost: 127.0.0.1\r\nX-Vault-Token: {token}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
        ).encode()
        while (began := time.perf_counter()) < start + seconds:
            writer.write(request)
            await read_answer(reader)
            times_ms.append(1000 * (time.perf_counter() - began))
        writer.close()

    async with asyncio.timeout(seconds + TIMEOUT_S):
        await asyncio.gather(*(ask(number, *streams) for number, streams in enumerate(connections)))
    return len(times_ms) / (time.perf_counter() - start), times_ms


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("trees", nargs="*", metavar="NAME=TREE", help="default: this source tree")
    parser.add_argument("--only", type=lambda text: text.split(","), default=WORK, help=",".join(WORK))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="for each server in each round")


def run(arguments: argparse.Namespace) -> None:
    if unknown := set(arguments.only) - set(WORK):
        arguments.parser.error(f"unknown work: {', '.join(sorted(unknown))}")
    peer = CLEANUP.enter_context(servers.vault(servers.find_vault(), is_durable=True))
    targets, pids = {PEER: (peer.port, prepare(peer, scratch() / "audit.log"))}, {}
    for name, _, tree in (word.partition("=") for word in arguments.trees or [f"aspenfs={ROOT}"]):
        mount = new_mount(f"http=127.0.0.1:{(port := free_port())}")
        mount.environment["PYTHONPATH"] = str(Path(tree).resolve())
        pids[name] = mount.start().pid
        targets[name] = port, prepare(servers.Server(port))
    rates, costs = new_samples(), new_samples()
    for work, clients in ((work, clients) for work in arguments.only for clients in (1, 16)):
        row = f"{work}, {clients} at once"
        for _, name in interleaved(targets, arguments.rounds):
            before_s = cpu_s(pids[name]) if name in pids else 0
            rate, times_ms = asyncio.run(load(*targets[name], WORK[work], clients, arguments.seconds))
            rates[row][name].append(rate)
            costs[row][f"{name} p50 ms"].append(statistics.median(times_ms))
            if name in pids:
                costs[row][f"{name} CPU µs"].append(1e6 * (cpu_s(pids[name]) - before_s) / len(times_ms))
        for name in pids:
            rates[row][f"{name} / {PEER}"].append(median_ratio(rates[row][name], rates[row][PEER]))
    print_table("requests a second", rates)
    print_table("one request", costs)
    save(arguments, {row: rates[row] | costs[row] for row in rates})
