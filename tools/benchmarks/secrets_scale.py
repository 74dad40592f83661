"""Measures whether operations on secrets cost more on a node that holds many of them.

Mounts two nodes and fills them with --small and --large secrets of 1 KiB, as many certificates, and a tenth
as many tokens. Then it restarts them and measures each operation on both in turn. The figures are the
daemon's CPU time, which depends far less on other load than elapsed time does. Needs root, and some minutes
to fill.
"""

import argparse
import json
import os
import random
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

from aspenfs.client.connection import ControlClient
from tests.support.waiting import wait_for
from tools.harness.figures import cpu_s, report
from tools.harness.fixtures import connect, new_mount

QUICK = "--small 10 --large 20 --rounds 1"
CLIENTS: Final = 16  # that fill a node at the same time
DIRECTORIES: Final = 100
CALLS: Final = 100  # of one operation in one round
RESTARTS: Final = 3
VALUE: Final = {"value": "x" * 1024}


def ask(client: ControlClient, operation: str, path: str, token: str = "", /, **data: Any) -> Any:
    answer = client.call("secrets.request", operation=operation, path=path, data=data, token=token).result
    assert not answer["errors"], answer["errors"]
    return answer


def name_of(number: int) -> str:
    return f"app{number % DIRECTORIES}/key{number}"


def issue(client: ControlClient) -> str:
    return str(ask(client, "update", "pki/issue/web", common_name="www.example.com")["data"]["serial_number"])


def create_token(client: ControlClient) -> str:
    return str(ask(client, "update", "auth/token/create-orphan", policies=["reader"])["auth"]["client_token"])


class Node:
    def __init__(self, size: int, keep: Path | None) -> None:
        self.size, self.mount = size, new_mount()
        self.home = keep.resolve() / str(size) if keep else self.mount.base
        self.home.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.mount.state = self.home / "state"
        self.mount.environment["ASPEN_STATE_DIR"] = str(self.mount.state)
        self.secrets = self.mount.mountpoint / "secrets"
        self.made: dict[str, list[str]] = {"serials": [], "tokens": []}

    def fill(self) -> None:
        self.mount.start()
        made = self.home / "made.json"
        if made.exists():
            self.made = json.loads(made.read_text())
            return
        self.mount.aspen("secrets", "init")
        self.mount.aspen("secrets", "opener", "add", "scale", str(self.home / "key"))
        with connect(self.mount) as client:
            write = partial(ask, client, "update")
            write("sys/policies/acl/reader", policy='path "secret/*" { capabilities = ["read"] }')
            write("pki/root/generate/internal", common_name="CA", key_type="ec", ttl="87600h")
            write("pki/roles/web", allow_any_name=True, key_type="ec", ttl="240h")
            write("transit/keys/app")
        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(self._fill_share, range(CLIENTS)))
        made.write_text(json.dumps(self.made))

    def _fill_share(self, first: int) -> None:
        with connect(self.mount) as client:
            for number in range(first, self.size, CLIENTS):
                ask(client, "update", f"secret/data/{name_of(number)}", data=VALUE)
                self.made["serials"].append(issue(client))
                if number % 10 == 0:
                    self.made["tokens"].append(create_token(client))
                if number % 10_000 == 0:
                    print(f"filling: {number:,} of {self.size:,}", file=sys.stderr)

    def restart(self) -> tuple[float, float]:
        """Elapsed and CPU seconds from the mount command until a secret can be read."""
        self.mount.stop()
        began, secret = time.monotonic(), self.secrets / "secret" / name_of(0)
        self.mount.start(f"unseal={self.home / 'key'}")
        assert wait_for(lambda: os.access(secret, os.R_OK), 120), "the node stays sealed"
        assert secret.read_text() == VALUE["value"]
        return time.monotonic() - began, cpu_s(self.mount.pid)

    def is_idle(self) -> bool:
        """After a start the daemon scrubs a large state in the background, which is no operation's cost."""
        began = cpu_s(self.mount.pid)
        time.sleep(2)
        return cpu_s(self.mount.pid) - began < 0.06  # 3 % of a CPU; the scrub takes 10 %

    def operations(self, client: ControlClient) -> dict[str, Callable[[], object]]:
        """Secrets, certificates and tokens are picked at random, so that no cache hides the size."""
        read, write, list_ = (partial(ask, client, operation) for operation in ("read", "update", "list"))
        serial, token = (partial(random.choice, self.made[kind]) for kind in ("serials", "tokens"))
        first_token = self.made["tokens"][0]
        new_serials: list[str] = []
        new_tokens: list[str] = []

        def secret() -> str:
            return name_of(random.randrange(self.size))

        return {
            "read a secret as a file": lambda: (self.secrets / "secret" / secret()).read_bytes(),
            "read a secret with a token": lambda: read(f"secret/data/{secret()}", token()),
            "read one secret again and again": lambda: read(f"secret/data/{name_of(0)}", first_token),
            "write a secret": lambda: write(f"secret/data/{secret()}", data=VALUE),
            "list 10 secrets": lambda: list_("secret/metadata/app0", limit=10),
            f"list {DIRECTORIES} directories": lambda: list_("secret/metadata"),
            "encrypt": lambda: write("transit/encrypt/app", plaintext="eA=="),
            "issue a certificate": lambda: new_serials.append(issue(client)),
            "read a certificate": lambda: read(f"pki/cert/{serial()}"),
            "revoke a certificate": lambda: write("pki/revoke", serial_number=new_serials.pop()),
            "create a token": lambda: new_tokens.append(create_token(client)),
            "revoke a token": lambda: write("auth/token/revoke", token=new_tokens.pop()),
        }

    def cost_us(self, operation: Callable[[], object]) -> float:
        began = cpu_s(self.mount.pid)
        for _ in range(CALLS):
            operation()
        return (cpu_s(self.mount.pid) - began) / CALLS * 1e6


def measure(nodes: Sequence[Node], rounds: int) -> Iterator[tuple[str, list[float]]]:
    """Rows of a title and a figure for each node. Costs are means, to include deferred work."""
    restarts = [[node.restart() for node in nodes] for _ in range(RESTARTS)]
    for at, title in enumerate(("restart to unsealed, elapsed ms", "restart to unsealed, CPU ms")):
        yield title, [statistics.median(one[at] for one in own) * 1e3 for own in zip(*restarts, strict=True)]
    assert all(wait_for(node.is_idle, 600) for node in nodes), "a daemon stays busy after its start"
    with ExitStack() as stack:
        tables = {node: node.operations(stack.enter_context(connect(node.mount))) for node in nodes}
        for title in tables[nodes[0]]:
            costs = [[node.cost_us(tables[node][title]) for node in nodes] for _ in range(rounds)]
            yield f"{title}, CPU µs", [statistics.mean(own) for own in zip(*costs, strict=True)]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--small", type=int, default=10_000, help="secrets of the first node")
    parser.add_argument("--large", type=int, default=100_000, help="secrets of the second node")
    parser.add_argument("--rounds", type=int, default=9, help=f"of {CALLS} calls, for each figure")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keeps the filled nodes for the next run")


def run(options: argparse.Namespace) -> None:
    if not 0 < options.small < options.large or options.rounds < 1:
        options.parser.error("--small and --rounds must be at least 1, and --large more than --small")
    nodes = [Node(size, options.keep) for size in (options.small, options.large)]
    for node in nodes:
        node.fill()
    rows = {
        title: {f"{options.small:,}": small, f"{options.large:,}": large, "ratio": large / small}
        for title, (small, large) in measure(nodes, options.rounds)
    }
    report(options, "secrets, and certificates", rows)
