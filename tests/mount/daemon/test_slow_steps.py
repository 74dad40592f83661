"""The log names the request behind a slow step of a real daemon, but none of its arguments."""

import os
import re
import threading
from contextlib import closing
from pathlib import Path

import pytest

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from tests.support.mount.mounting import Mount
from tests.support.waiting import wait_for

SMALL_LOG = True


def test_a_slow_step_is_logged_with_its_request_and_its_caller(unforked):
    with closing(Mount()) as mount:
        mount.environment["PYTHONPATH"] = str(Path(__file__).with_name("slow"))
        mount.start()
        log, topics = mount.state / "daemon.log", mount.mountpoint / "topics"

        def is_lookup_logged():
            assert not (topics / "sluggish").exists()
            fields = f"opcode=1 inode={topics.stat().st_ino} uid=0 pid={threading.get_native_id()}"
            return re.search(rf"duration_ms=\d+ {fields} in .*find_slowly", log.read_text())

        def is_method_logged():
            with ControlClient(str(mount.state / "ctl.sock")) as client, pytest.raises(errors.NotFound):
                client.call("topic.show", topic="sluggish")
            return f" method=topic.show uid=0 pid={os.getpid()} in " in log.read_text()

        assert wait_for(is_lookup_logged), log.read_text()
        assert wait_for(is_method_logged), log.read_text()
        assert "sluggish" not in log.read_text()
