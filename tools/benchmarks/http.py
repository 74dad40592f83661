"""Measures requests to a node's HTTP addresses.

A node alone with one secret of 1 KiB, read with a token by clients of their own processes that ask again as
soon as they are answered: over the unix socket and HTTPS; beside them `sys/seal-status`, which needs no keys,
and the metrics address. Then how long a small file takes to be written meanwhile, and what the first request
costs in time and memory. The ways take turns in each round. `tools/bench vault` measures plain TCP.
"""

import argparse
import http.client
import json
import multiprocessing
import socket
import ssl
import statistics
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.support.mount.networks import free_port
from tests.support.web.self_signed import make
from tools.harness.figures import memory_mib, report
from tools.harness.fixtures import new_mount, scratch

QUICK = "--rounds 1 --seconds 0.5"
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


def quantiles(times_ms: list[float]) -> dict[str, float]:
    return {f"p{share} ms": statistics.quantiles(times_ms, n=100)[share - 1] for share in (50, 99)}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="for each way in each round")


def run(wanted: argparse.Namespace) -> None:
    tls, metrics, directory = free_port(), free_port(), scratch()
    make(directory / "a", "localhost")
    certificate = f"{directory}/a.crt"
    plain = new_mount(f"metrics=127.0.0.1:{metrics}").start()
    secured = new_mount(f"http=127.0.0.1:{tls},http_cert={certificate},http_key={directory}/a.key").start()
    local, secret = str(plain.state / "http.sock"), "/v1/secret/data/app"
    before, began = memory_mib(plain.pid, field="VmRSS"), time.perf_counter()
    ask(connect(Way("", local, "")), "GET", "/v1/sys/init")
    first_ms, loaded = 1000 * (time.perf_counter() - began), memory_mib(plain.pid, field="VmRSS")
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
            write = partial(write_files, place, files[clients], wanted.seconds)
            load(ways[0][0], tokens[plain], clients, wanted.seconds + 0.5, write)
    rows = {
        f"{name}, {clients} at once": {"requests/s": rates[name, clients], **quantiles(found)}
        for (name, clients), found in times.items()
    }
    rows |= {f"write a file beside {clients} clients": quantiles(found) for clients, found in files.items()}
    rows["the first request"] = {"p50 ms": first_ms, "more MiB": loaded - before}
    report(wanted, "way", rows)
