"""The signals that operators send to a server out of habit."""

import os
import signal
import subprocess
from contextlib import closing

import pytest

from tests.support.mount.mounting import Mount, alive, find_keeper, send
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for
from tests.support.web.self_signed import make

pytestmark = pytest.mark.usefixtures("unforked")


def family(pid):
    children = subprocess.run(
        ["pgrep", "--parent", str(pid)], capture_output=True, check=False
    ).stdout.split()
    return [pid, *(member for child in children for member in family(int(child)))]


def test_they_end_and_seal_nothing_and_sighup_reloads_the_certificate():
    with closing(Mount()) as node:
        make(node.base / "a", "a.example")
        node.start(f"http=127.0.0.1:{free_port()},http_cert={node.base}/a.crt,http_key={node.base}/a.key")
        node.aspen("secrets", "init")
        keeper = find_keeper(node.state)
        os.kill(keeper, signal.SIGHUP)  # the files are unchanged, so polling would not load them
        assert wait_for(lambda: "loaded the new certificate" in (node.state / "daemon.log").read_text(), 120)
        processes = family(keeper)
        assert len(processes) >= 3, "keeper, daemon, and the holder of the keys"
        for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
            for pid in processes:
                send(pid, number)
        node.aspen("secrets", "put", "secret/a", "value=open")
        assert (node.mountpoint / "secrets/secret/a").read_text() == "open"
        assert alive(keeper)
        node.assert_healthy()
