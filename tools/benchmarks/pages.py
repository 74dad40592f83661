"""Measures the web pages of secrets on a node that holds many, and how long they stall its mount.

Half of the secrets are in one folder, and the others in folders of a hundred. While a page is requested,
another thread calls statfs(2) on the mount, which the daemon's loop must answer. The aims are 100 ms for a
folder, and no call slower than that during any page. Needs root.

The secrets are written in batches, so the audit trail, which the page of readers searches, stays short.
With --tokens, a job has logged in so often. The pages that list credentials or readers then scan its tokens.
"""

import argparse
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

import requests

from aspenfs.client.connection import ControlClient
from tests.support.mount.mounting import ROOT, Mount
from tests.support.mount.networks import free_port
from tools.harness.figures import report
from tools.harness.fixtures import connect, new_mount

QUICK = "--secrets 20 --tokens 8 --rounds 1"
BATCH: Final = 60  # secrets in one transaction, with two rows each
CLIENTS: Final = 4  # that fill the node at the same time, and so share its syncs


def write(client: ControlClient, path: str, /, **data: Any) -> Any:
    return client.call("secrets.request", operation="update", path=path, data=data).result


def fill(mount: Mount, size: int, first: int) -> None:
    with connect(mount) as client:
        for start in range(first * BATCH, size, CLIENTS * BATCH):
            numbers = range(start, min(start + BATCH, size))
            name, *copies = (f"app{one // 200}/{one:07}" if one % 2 else f"flat/{one:07}" for one in numbers)
            write(client, f"secret/data/{name}", data={"user": "app", "password": "x" * 32, "copies": copies})


def add_tokens(mount: Mount, count: int) -> None:
    with connect(mount) as client:
        for _ in range(count):
            write(client, "auth/token/create", policies=["default"], display_name="job")


def sign_in(mount: Mount, url: str, name: str, path: str) -> requests.Session:
    with connect(mount) as client:
        write(client, f"sys/policy/{name}", policy=f'path "{path}" {{capabilities=["read","list","sudo"]}}')
        token = write(client, "auth/token/create", policies=[name])["auth"]["client_token"]
    session = requests.Session()
    session.trust_env = False
    session.post(f"{url}/sign-in", {"token": token}, headers={"origin": url}).raise_for_status()
    return session


def measure(mount: Mount, work: Callable[[], object], rounds: int) -> dict[str, object]:
    def elapsed_ms(step: Callable[[], object]) -> float:
        began = time.monotonic()
        step()
        return (time.monotonic() - began) * 1e3

    def probe() -> float:
        longest = 0.0
        while not ended.wait(0.002):
            longest = max(longest, elapsed_ms(partial(os.statvfs, mount.mountpoint)))
        return longest

    ended = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        stall = pool.submit(probe)
        try:
            first, *later = (elapsed_ms(work) for _ in range(rounds + 1))
        finally:
            ended.set()
    return {"first, ms": first, "median, ms": later, "longest statfs, ms": stall.result()}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--secrets", type=int, default=100_000, help="how many the node holds")
    parser.add_argument("--tokens", type=int, default=0, help="how many a job has left behind")
    parser.add_argument("--rounds", type=int, default=7, help="requests for each page, after the first")


def run(options: argparse.Namespace) -> None:
    if min(options.secrets, options.rounds) < 1:
        options.parser.error("--secrets and --rounds must be at least 1")
    address = f"127.0.0.1:{free_port()}"
    mount, url = new_mount(f"http={address}"), f"http://{address}"
    mount.environment["PYTHONPATH"] += f":{ROOT}/tests/support/mount/bulk"
    mount.start().aspen("secrets", "init")
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(partial(fill, mount, options.secrets), range(CLIENTS)))
        list(pool.map(partial(add_tokens, mount), [options.tokens // CLIENTS] * CLIENTS))
    with connect(mount) as client:  # it fails unless the copies were made
        last = f"secret/data/flat/{(options.secrets - 1) // 2 * 2:07}"
        client.call("secrets.request", operation="read", path=last, data={})
        person = write(client, "identity/entity", name="ann")["data"]["id"]
    admin, narrow = sign_in(mount, url, "admin", "*"), sign_in(mount, url, "narrow", "secret/metadata/z/*")

    def page(below: str, session: requests.Session = admin) -> Callable[[], object]:
        return lambda: session.get(f"{url}/secrets/secret/{below}").raise_for_status()

    cases = {
        "no page, for comparison": partial(time.sleep, 0.1),
        "the top folder": page(""),
        "the large folder": page("flat/"),
        "the middle of the large folder": page(f"flat/?after={options.secrets // 2:07}"),
        "a search that matches nothing": page("?q=nothing"),
        "a search whose matches are all hidden": page("?q=0", narrow),
        "a secret's fields": page("flat/0000000"),
        "its versions": page("flat/0000000?tab=versions"),
        "its readers": page("flat/0000000?tab=access"),
        "a person's credentials": lambda: admin.get(f"{url}/people/{person}").raise_for_status(),
    }
    rows = {title: measure(mount, work, options.rounds) for title, work in cases.items()}
    report(options, f"{options.secrets:,} secrets, {options.tokens:,} tokens", rows)
