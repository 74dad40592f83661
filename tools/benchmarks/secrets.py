"""Measures secrets through running mounts, as programs use them; several mounts take turns.

The mounts are of one cluster, whose secrets are unsealed. The run mounts engines with names of its own, and
removes them again. `secrets-engines` measures the engines by themselves.
"""

import argparse
import os
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from aspenfs.client.connection import ControlClient
from tools.harness.dispatch import CLEANUP
from tools.harness.figures import interleaved, new_samples, report

QUICK = "--rounds 1 --seconds 0.2"
CLIENTS: Final = 8  # that have certificates issued at the same time
BATCH: Final = 1_000
AIMS: Final = {
    "read a secret of 1 KiB": 2_000,
    "encrypt by a file": 2_000,
    "encrypt in batches, items": 20_000,
    "issue P-256, not stored": 800,
    "issue P-256, stored": 200,
}


class Place:
    """One mount, with what is measured on it."""

    def __init__(self, text: str) -> None:
        self.name, _, places = text.partition("=")
        mountpoint, _, state = places.partition(":")
        self.secrets, self.socket = Path(mountpoint, "secrets"), str(Path(state, "ctl.sock"))
        self.client = ControlClient(self.socket)
        self.latencies_s: list[float] = []

    def ask(self, operation: str, path: str, client: ControlClient | None = None, **data: Any) -> Any:
        return (
            (client or self.client).call("secrets.request", operation=operation, path=path, data=data).result
        )

    def set_up(self) -> None:
        for path, kind in (("bench-kv", "kv"), ("bench-transit", "transit"), ("bench-pki", "pki")):
            self.ask("update", f"sys/mounts/{path}", type=kind)
        self.ask("update", "bench-kv/data/a", data={"value": "x" * 1024})
        self.ask("update", "bench-transit/keys/a")
        self.ask("update", "bench-pki/root/generate/internal", common_name="CA", key_type="ec")
        for role, is_kept in (("kept", False), ("free", True)):
            self.ask(
                "update", f"bench-pki/roles/{role}", allow_any_name=True, key_type="ec", no_store=is_kept
            )

    def take_away(self) -> None:
        for path in ("bench-kv", "bench-transit", "bench-pki"):
            self.ask("delete", f"sys/mounts/{path}")

    def measures(self, seconds: float) -> Iterator[tuple[str, float]]:
        path, plain = self.secrets / "bench-kv/a", "eA==" * 16

        def read() -> int:
            began = time.perf_counter()
            file = os.open(path, os.O_RDONLY)
            assert len(os.read(file, 4096)) == 1024
            os.close(file)
            self.latencies_s.append(time.perf_counter() - began)
            return 1

        yield "read a secret of 1 KiB", rate(read, seconds)
        exchange = os.open(self.secrets / "bench-transit/a/encrypt", os.O_RDWR)

        def encrypt() -> int:
            os.write(exchange, b"x" * 64)
            assert os.read(exchange, 4096).startswith(b"vault:v1:")
            return 1

        yield "encrypt by a file", rate(encrypt, seconds)
        os.close(exchange)
        batch = [{"plaintext": plain}] * BATCH

        def encrypt_many() -> int:
            return len(
                self.ask("update", "bench-transit/encrypt/a", batch_input=batch)["data"]["batch_results"]
            )

        yield "encrypt in batches, items", rate(encrypt_many, seconds)
        for title, role in (("issue P-256, not stored", "free"), ("issue P-256, stored", "kept")):
            yield title, self.issued(role, seconds)

    def issued(self, role: str, seconds: float) -> float:
        """By several clients at once."""

        def client(_: int) -> float:
            with ControlClient(self.socket) as own:
                return rate(
                    lambda: len(self.ask("update", f"bench-pki/issue/{role}", own, common_name="a.b")) and 1,
                    seconds,
                )

        with ThreadPoolExecutor(CLIENTS) as pool:
            return sum(pool.map(client, range(CLIENTS)))


def rate(call: Callable[[], int], seconds: float) -> float:
    done, began = 0, time.perf_counter()
    while (passed := time.perf_counter() - began) < seconds:
        done += call()
    return done / passed


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("mounts", nargs="+", metavar="NAME=MOUNTPOINT:STATE_DIR")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1, help="for each figure")


def run(arguments: argparse.Namespace) -> None:
    places, rows = [Place(text) for text in arguments.mounts], new_samples()
    places[0].set_up()
    CLEANUP.callback(places[0].take_away)
    for _, place in interleaved(places, arguments.rounds):
        for title, value in place.measures(arguments.seconds):
            rows[title][place.name].append(value)
    for title, aim in AIMS.items():
        rows[title]["aim"] = aim
    for place in places:
        quantiles = statistics.quantiles(place.latencies_s, n=100)
        for share in (50, 99):
            rows[f"read a secret, p{share} µs"][place.name] = quantiles[share - 1] * 1e6
    rows["read a secret, p50 µs"]["aim"] = 500
    report(arguments, "medians, per second", rows)
