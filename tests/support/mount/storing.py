"""What the tests of mounts with an object store share."""

import hashlib
import json
import random
from typing import Any

from click.testing import CliRunner

from aspenfs.cli.aspen import aspen as command
from tests.support.mount.clusters import Node
from tests.support.waiting import DEADLINE_S, wait_for


def content(name: str, size: int) -> bytes:
    return random.Random(name).randbytes(size)


def write(node: Node, name: str, size: int) -> None:
    target = f"of={node.mountpoint}/files/{name}"
    node.run("dd", target, "bs=1M", "iflag=fullblock", "conv=fsync", stdin=content(name, size), timeout_s=200)


def assert_reads(node: Node, name: str, size: int) -> None:
    assert node.sh(f"md5sum <files/{name}").split()[0] == hashlib.md5(content(name, size)).hexdigest()


def aspen(node: Node, *arguments: str, stdin: bytes = b"", exit_code: int | None = 0) -> bytes:
    """Runs a command in this process, which saves importing botocore each time; its output."""
    environment = node.environment | node.extra
    done = CliRunner().invoke(command, arguments, input=stdin, env=environment, catch_exceptions=False)
    assert exit_code in (None, done.exit_code), done.output
    return done.stderr_bytes if exit_code else done.stdout_bytes


def refused(node: Node, *arguments: str, stdin: bytes = b"") -> str:
    return aspen(node, *arguments, stdin=stdin, exit_code=1).decode()


def ask(node: Node, *arguments: str) -> Any:
    """The JSON output of a command, whatever its exit code."""
    return json.loads(aspen(node, *arguments, "--json", exit_code=None))


def wait_moved(node: Node) -> None:
    def is_moved() -> bool:
        found = node.call("chunks.status")
        return bool(found["moved"] == found["chunks"])

    assert wait_for(is_moved, DEADLINE_S), node.new_log()


def problems(node: Node) -> str:
    return "\n".join(f"{one['cause']}; {one['advice']}" for one in node.call("status")["problems"])
