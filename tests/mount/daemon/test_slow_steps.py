"""The log names the request behind a slow step of a real daemon, but none of its arguments."""

import os
import re
import socket
import threading
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from tests.support.mount.mounting import Mount
from tests.support.waiting import wait_for

SMALL_LOG = True
OPEN, FALLOCATE = 14, 43  # linux/fuse.h


def test_a_slow_step_is_logged_with_its_request_and_its_caller(unforked):
    with closing(Mount()) as mount:
        mount.environment["PYTHONPATH"] = str(Path(__file__).with_name("slow"))
        mount.start()
        log, topics = mount.state / "daemon.log", mount.mountpoint / "topics"

        def is_lookup_logged():
            assert not (topics / "sluggish").exists()
            fields = f"opcode=1 inode={topics.stat().st_ino} uid=0 pid={threading.get_native_id()}"
            return re.search(rf"duration_ms=\d+ {fields} in .*call_slowly", log.read_text())

        def is_method_logged():
            with ControlClient(str(mount.state / "ctl.sock")) as client, pytest.raises(errors.NotFound):
                client.call("topic.show", topic="sluggish")
            return f" method=topic.show uid=0 pid={os.getpid()} in " in log.read_text()

        def is_logged(opcode, flags):
            (path := mount.mountpoint / "files/file").touch()
            with open(os.open(path, flags)) as file:
                if flags == os.O_RDWR:
                    os.posix_fallocate(file.fileno(), 0, 1)
            fields = f"opcode={opcode} inode={path.stat().st_ino} uid=0 pid={threading.get_native_id()}"
            return f" {fields} in " in log.read_text()

        def is_http_logged():
            with socket.socket(socket.AF_UNIX) as link:
                link.connect(str(mount.state / "http.sock"))
                link.sendall(b"GET /v1/sys/seal-status HTTP/1.0\r\nX-Vault-Token: sluggish\r\n\r\n")
                assert link.recv(4096)
            return f" http uid=0 pid={os.getpid()} in " in log.read_text()

        of_files = partial(is_logged, FALLOCATE, os.O_RDWR), partial(is_logged, OPEN, os.O_NOATIME)
        checks = is_lookup_logged, is_method_logged, is_http_logged, *of_files
        assert not [check for check in checks if not wait_for(check)], log.read_text()
        assert "sluggish" not in log.read_text()
