"""Measures clones over HTTP from the forge, beside `git http-backend` on a local disk.

Both serve the same pack on loopback without TLS. http-backend writes straight to the client's socket and
checks no password; the forge checks a token. The table has medians in ms. A first round is not counted: it
fills the forge's cache of packs.
"""

import argparse
import math
import os
import random
import shutil
import statistics
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.support.forge.gits import PLAIN, git
from tests.support.mount.smart_http import Server
from tools.harness.dispatch import CLEANUP
from tools.harness.figures import interleaved, report
from tools.harness.fixtures import new_mount, scratch

QUICK = "--rounds 1 --scale 0.02"
# Commits, and bytes of the file that each adds. A commit brings four objects.
HISTORIES = {"2,000 objects": (500, 1_000), "40,000 objects": (10_000, 1_000), "64 MiB": (64, 1 << 20)}


def generate(path: Path, commits: int, size: int) -> Path:
    chance, lines = random.Random(1), []
    git(path.parent, "init", "-q", "--bare", "-b", "main", path.name)
    for number in range(commits):
        lines.append(
            b"commit refs/heads/main\ncommitter A <a@b> %d +0000\ndata 0\n" % (1_700_000_000 + number)
        )
        lines.append(b"M 644 inline d%d/f%d\n" % (number % 40, number % 1_000))
        lines.append(b"data %d\n%b\n" % (size, chance.randbytes(size)))
    git(path, "fast-import", "--quiet", stdin=b"".join(lines))
    return path


@contextmanager
def http_backend(root: Path) -> Iterator[str]:
    """The URL of the repositories in `root`."""

    class Handler(BaseHTTPRequestHandler):
        disable_nagle_algorithm = True

        def do_GET(self) -> None:
            path, _, query = self.path.partition("?")
            environment = {
                **PLAIN,
                "PATH": os.environ["PATH"],
                "GIT_PROJECT_ROOT": str(root),
                "GIT_HTTP_EXPORT_ALL": "1",
                "GIT_PROTOCOL": self.headers.get("git-protocol", ""),
                "REQUEST_METHOD": self.command,
                "PATH_INFO": path,
                "QUERY_STRING": query,
                "CONTENT_TYPE": self.headers.get("content-type", ""),
                "HTTP_CONTENT_ENCODING": self.headers.get("content-encoding", ""),
            }
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            self.wfile.write(b"HTTP/1.0 200 OK\r\n")
            subprocess.run(
                ["git", "http-backend"], env=environment, input=body, stdout=self.connection, check=True
            )

        def do_POST(self) -> None:
            self.do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def compare(work: Path, urls: dict[str, str], rounds: int) -> dict[str, float]:
    times: dict[str, list[float]] = {name: [] for name in urls}
    for _, name in interleaved(urls, 1 + rounds):
        begun = time.perf_counter()
        git(work, "clone", "-q", "--bare", urls[name], "clone")
        times[name].append((time.perf_counter() - begun) * 1000)
        shutil.rmtree(work / "clone")
    return {name: statistics.median(taken[1:]) for name, taken in times.items()}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--scale", type=float, default=1, help="times the commits of each history")
    parser.add_argument("--source", type=Path, help="its HEAD in place of the generated histories")


def run(arguments: argparse.Namespace) -> None:
    work, mount, rows = scratch(), new_mount(), {}
    backend, server = CLEANUP.enter_context(http_backend(work)), Server(mount)
    mount.start(f"http=127.0.0.1:{server.port}")
    server.init_secrets()
    forge = f"http://git:{server.token('ann')}@127.0.0.1:{server.port}/forge"
    if arguments.source:
        sources = [arguments.source.resolve()]
    else:
        sources = (
            generate(work / title, math.ceil(commits * arguments.scale), size)
            for title, (commits, size) in HISTORIES.items()
        )
    for source in sources:
        name = f"{server.create()}.git"
        git(work, "init", "-q", "--bare", "-b", "main", name)
        for target in (str(work / name), f"{forge}/{name}"):
            git(source, "push", "-q", target, "HEAD:refs/heads/main")
        row = compare(
            work, {"http-backend": f"{backend}/{name}", "forge": f"{forge}/{name}"}, arguments.rounds
        )
        rows[source.name] = row | {"speed": row["http-backend"] / row["forge"]}
    report(arguments, "clone --bare, ms", rows)
