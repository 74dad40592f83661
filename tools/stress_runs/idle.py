"""Holds idle HTTP connections to one node, and measures what they cost the daemon.

The daemon starts with a soft limit of 1,024 open files. Each connection makes one request before it idles,
and another afterwards. It is a fault if one of them is not answered. Needs root and /dev/fuse.
"""

import argparse
import resource
import ssl
import time
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPSConnection

from aspenfs.host import descriptors
from tests.support.mount.mounting import Mount
from tests.support.mount.networks import free_port
from tests.support.web.self_signed import make
from tools.harness.figures import cpu_s, memory_mib

QUICK = "--connections 10 --seconds 0.1"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--connections", type=int, default=1000, help="default: %(default)s")
    parser.add_argument("--seconds", type=float, default=30, help="of each measurement; default: %(default)s")
    parser.add_argument("--port", type=int, help="on 127.0.0.1; default: a free one")


def cost(pid: int, seconds: float) -> tuple[float, float]:
    """The share of a core that a process takes meanwhile, and its RssAnon in MiB afterwards."""
    before_s = cpu_s(pid)
    time.sleep(seconds)
    return (cpu_s(pid) - before_s) / seconds, memory_mib(pid)


def is_answered(connection: HTTPConnection) -> bool:
    try:
        connection.request("GET", "/v1/sys/seal-status")
        return bool(connection.getresponse().read())
    except OSError, HTTPException:
        return False


def measure(scheme: str, count: int, seconds: float, port: int) -> bool:
    with closing(Mount(deadline_s=2 * seconds + 600)) as node, ExitStack() as stack:
        options, context = f"http=127.0.0.1:{port}", None
        if scheme == "https":
            make(node.base / "node", "localhost")
            options += f",http_cert={node.base}/node.crt,http_key={node.base}/node.key"
            context = ssl.create_default_context(cafile=node.base / "node.crt")
            context.check_hostname = False
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
        node.start(options)
        descriptors.raise_limit()

        def connect() -> HTTPConnection:
            kind = HTTPConnection if context is None else partial(HTTPSConnection, context=context)
            return stack.enter_context(closing(kind("127.0.0.1", port, timeout=60)))

        with closing(connect()) as first:  # the daemon loads its HTTP server
            is_answered(first)
        before = cost(node.pid, seconds)
        kept = [connection for _ in range(count) if is_answered(connection := connect())]
        after = cost(node.pid, seconds)
        answered = sum(connection.sock is not None and is_answered(connection) for connection in kept)
    for number, (share, mib) in (0, before), (count, after):
        print(f"{scheme:5} {number:6,} connections  {share:6.1%} of a core  {mib:5.0f} MiB")
    print(f"{scheme:5} {answered:6,} of them answered afterwards")
    return answered == count


def run(arguments: argparse.Namespace) -> int:
    settings = arguments.connections, arguments.seconds, arguments.port or free_port()
    passed = [measure(scheme, *settings) for scheme in ("http", "https")]
    return int(not all(passed))
