#!/usr/bin/env python3
"""What the HTTP addresses of a mount manage: `tools/bench_http.py [--rounds N] [--seconds S]`.

A node alone with one secret of 1 KiB, read with a token by clients of their own processes that ask again as
soon as they are answered: over the unix socket, TCP and HTTPS; beside them `sys/seal-status`, which needs no
keys, and the metrics address. Then how long a small file takes to be written meanwhile, and what the first
request costs in time and memory. The ways take turns in each round. Prints a table and a line of JSON.
"""

import argparse
import http.client
import json
import multiprocessing
import os
import socket
import ssl
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from tests.mount.mounting import Mount
from tests.web.test_certificate import make

TIMEOUT_S = 60


class Way(NamedTuple):
    """How clients ask, and for what. `where`: the path of a socket, or a port."""

    name: str
    where: str | int
    path: str
    certificate: str | None = None


class _Local(http.client.HTTPConnection):
    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(TIMEOUT_S)
        self.sock.connect(self.host)


def connect(way: Way) -> http.client.HTTPConnection:
    if isinstance(way.where, str):
        return _Local(way.where)
    if way.certificate is not None:
        context = ssl.create_default_context(cafile=way.certificate)
        return http.client.HTTPSConnection("localhost", way.where, timeout=TIMEOUT_S, context=context)
    return http.client.HTTPConnection("127.0.0.1", way.where, timeout=TIMEOUT_S)


def ask(
    connection: http.client.HTTPConnection, method: str, path: str, token: str = "", body: object = None
) -> bytes:
    connection.request(method, path, json.dumps(body) if body else None, {"X-Vault-Token": token})
    answer = connection.getresponse()
    text = answer.read()
    if answer.status >= 300:
        raise RuntimeError(f"{method} {path}: {answer.status} {text.decode()}")
    return text


def work(way: Way, token: str, seconds: float, told: "multiprocessing.Queue[list[float]]") -> None:
    connection, times = connect(way), []
    ask(connection, "GET", way.path, token)
    end = time.perf_counter() + seconds
    while (began := time.perf_counter()) < end:
        ask(connection, "GET", way.path, token)
        times.append(time.perf_counter() - began)
    told.put(times)


def load(
    way: Way, token: str, clients: int, seconds: float, meanwhile: Callable[[], None] = lambda: None
) -> list[float]:
    """The times of all requests, in ms."""
    told: multiprocessing.Queue[list[float]] = multiprocessing.Queue()
    processes = [
        multiprocessing.Process(target=work, args=(way, token, seconds, told)) for _ in range(clients)
    ]
    for process in processes:
        process.start()
    meanwhile()
    times = [1000 * value for _ in processes for value in told.get(timeout=TIMEOUT_S)]
    for process in processes:
        process.join()
    return times


def write_files(place: Path, times: list[float], seconds: float) -> None:
    end = time.perf_counter() + seconds
    while (began := time.perf_counter()) < end:
        place.write_bytes(b"x")
        times.append(1000 * (time.perf_counter() - began))


def resident_mib(pid: int) -> float:
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / (1 << 20)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        return int(taken.getsockname()[1])


def p(times: list[float], percent: int) -> float:
    return statistics.quantiles(times, n=100)[percent - 1]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="for each way in each round")
    wanted = parser.parse_args()
    tcp, tls, metrics = free_port(), free_port(), free_port()
    with tempfile.TemporaryDirectory() as directory:
        make(Path(directory) / "a", "localhost")
        certificate = f"{directory}/a.crt"
        plain = Mount(f"http=127.0.0.1:{tcp},metrics=127.0.0.1:{metrics}", deadline_s=3600)
        secured = Mount(
            f"http=127.0.0.1:{tls},http_cert={certificate},http_key={directory}/a.key", deadline_s=3600
        )
        try:
            report = measure(plain.start(), secured.start(), tcp, tls, metrics, certificate, wanted)
        finally:
            plain.close()
            secured.close()
    print(json.dumps(report))


def measure(
    plain: Mount,
    secured: Mount,
    tcp: int,
    tls: int,
    metrics: int,
    certificate: str,
    wanted: argparse.Namespace,
) -> dict[str, object]:
    local, secret = str(plain.state / "http.sock"), "/v1/secret/data/app"
    before, began = resident_mib(plain.pid), time.perf_counter()
    ask(connect(Way("", local, "")), "GET", "/v1/sys/init")
    first_ms, loaded = 1000 * (time.perf_counter() - began), resident_mib(plain.pid)
    print(f"first request {first_ms:.0f} ms, and {loaded - before:.1f} MiB of memory from then on\n")
    tokens = {}
    for mount in (plain, secured):
        connection = connect(Way("", str(mount.state / "http.sock"), ""))
        made = json.loads(
            ask(connection, "PUT", "/v1/sys/init", body={"secret_shares": 1, "secret_threshold": 1})
        )
        ask(connection, "POST", secret, made["root_token"], {"data": {"value": "x" * 1024}})
        tokens[mount] = made["root_token"]
    ways = [
        (Way("secret, unix socket", local, secret), plain),
        (Way("secret, TCP", tcp, secret), plain),
        (Way("secret, HTTPS", tls, secret, certificate), secured),
        (Way("sys/seal-status, unix socket", local, "/v1/sys/seal-status"), plain),
        (Way("metrics address", metrics, "/metrics"), plain),
    ]
    times: dict[tuple[str, int], list[float]] = defaultdict(list)
    rates: dict[tuple[str, int], list[float]] = defaultdict(list)
    files: dict[int, list[float]] = defaultdict(list)
    place = plain.mountpoint / "files/beside"
    for _ in range(wanted.rounds):
        write_files(place, files[0], wanted.seconds)
        for clients in (1, 16):
            for way, mount in ways:
                found = load(way, tokens[mount], clients, wanted.seconds)
                times[way.name, clients] += found
                rates[way.name, clients].append(len(found) / wanted.seconds)
            load(
                ways[1][0],
                tokens[plain],
                clients,
                wanted.seconds + 0.5,
                lambda clients=clients: write_files(place, files[clients], wanted.seconds),
            )  # type: ignore[misc]
    print(f"{'':30} {'clients':>7} {'requests/s':>10} {'p50 ms':>7} {'p99 ms':>7}")
    rows = [
        {
            "way": name,
            "clients": clients,
            "per_s": round(statistics.median(rates[name, clients])),
            "p50_ms": round(p(found, 50), 2),
            "p99_ms": round(p(found, 99), 2),
        }
        for (name, clients), found in times.items()
    ]
    for row in rows:
        print("{way:30} {clients:7} {per_s:10} {p50_ms:7} {p99_ms:7}".format(**row))
    print("\na file of 1 byte written meanwhile")
    beside = [
        {"clients": clients, "p50_ms": round(p(found, 50), 2), "p99_ms": round(p(found, 99), 2)}
        for clients, found in files.items()
    ]
    for line in beside:
        print("{clients:38} {p50_ms:18} {p99_ms:7}".format(**line))
    return {"first_ms": first_ms, "memory_mib": loaded - before, "ways": rows, "files": beside}


if __name__ == "__main__":
    main()
