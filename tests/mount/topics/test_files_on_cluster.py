"""The files of docs/topics.md on three hosts: its session, its worker, and `tail -f`."""

import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import ROOT
from tests.support.mount.sessions import type_in

SMALL_LOG = True

PAGE = (ROOT / "docs/topics.md").read_text().partition("## Publish and consume through files")[2]


@pytest.fixture
def stack(cluster: Cluster) -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack
    cluster[1].call("topic.delete", topic="jobs", timeout_s=60)


def test_the_page_is_true_across_hosts(cluster: Cluster, stack: ExitStack, tmp_path: Path) -> None:
    def start(node: Node, script: str) -> Any:
        script = script.replace("/mnt/aspen", str(node.mountpoint))
        process = stack.enter_context(subprocess.Popen(["bash", "-c", script], stdout=subprocess.PIPE))
        stack.callback(process.kill)
        return process.stdout

    session = re.findall(r"```console\n(.*?)```", PAGE, re.DOTALL)[0]
    type_in(cluster[1], re.findall(r"^\$ (.*\n)((?:[^$].*\n)*)", session, re.MULTILINE))
    assert cluster[2].sh("ls topics/jobs/0; cat topics/jobs/groups/workers/lag").split() == list("0122")
    tail = start(cluster[2], "exec tail -s 0.1 -n 1 -f /mnt/aspen/topics/jobs/stream")
    loop = re.findall(r"```sh\n(cd .*?)```", PAGE, re.DOTALL)[0]
    (tmp_path / "handle").write_text("#!/bin/sh\necho $1\n")
    (tmp_path / "handle").chmod(0o755)
    worker = start(cluster[3], f"PATH={tmp_path}:$PATH\n{loop}")
    assert tail.readline() == b"of two lines\n"
    assert [worker.readline(), worker.readline()] == [b"resize b.png\n", b"one message of two lines\n"]
    cluster[1].sh("echo late > topics/jobs/publish")
    assert cluster[2].sh("ls topics/jobs/0").split() == list("0123")
    assert tail.readline() == worker.readline() == b"late\n"
    cluster.wait_for(lambda: cluster[1].sh("cat topics/jobs/groups/workers/lag") == "0\n", 60)
