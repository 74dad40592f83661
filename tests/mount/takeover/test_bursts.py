"""A crash while only the tap knows of an open file (`fuse/bursts.py`)."""

import errno
import json
import os
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest

from tests.support.mount.mounting import ROOT, Mount
from tests.support.sizes import long_only
from tests.support.waiting import wait_for


@long_only
def test_a_successor_inherits_a_secret_that_the_tap_has_opened(unforked):
    with closing(Mount()) as mount, ExitStack() as stack:
        mount.environment["PYTHONPATH"] = f"{Path(__file__).with_name('crashing')}:{ROOT}"
        said = mount.start().aspen("secrets", "init", "--shares=1", "--threshold=1", "--json")
        (path := mount.mountpoint / "secrets/secret/app").write_bytes(b"old")
        (fault := mount.base / "fault").write_text("quick_open before")
        opened = []

        def has_crashed():
            stack.close()
            opened.append(os.open(path, os.O_RDONLY))
            stack.callback(os.close, opened[-1])
            os.statvfs(mount.mountpoint)
            return not fault.exists()

        assert wait_for(has_crashed, 60)
        mount.await_successor()
        with pytest.raises(OSError, match=os.strerror(errno.ENOKEY)):
            os.pread(opened[-1], 99, 0)
        (mount.mountpoint / "secrets/sys/unseal").write_text(json.loads(said)["keys"][0])
        path.write_bytes(b"newer")
        assert (os.pread(opened[-1], 99, 0), path.read_bytes()) == (b"old", b"newer")


@long_only
def test_a_successor_inherits_the_files_that_the_tap_has_opened(unforked):
    with closing(Mount()) as mount, ExitStack() as stack:
        mount.environment["PYTHONPATH"] = f"{Path(__file__).with_name('crashing')}:{ROOT}"
        mount.start()
        fault, opened = mount.base / "fault", []

        def has_crashed(path):
            stack.close()
            opened.append(stack.enter_context(path.open("rb")))
            os.statvfs(mount.mountpoint)
            return not fault.exists()

        for path in (mount.mountpoint / "kv/key", mount.mountpoint / "files/file"):
            path.write_bytes(b"old")
            mount.aspen("sync")
            fault.write_text("quick_open before")
            assert wait_for(partial(has_crashed, path), 60)
            mount.await_successor()
            path.unlink()
            assert opened[-1].read() == b"old"
