"""A crash between a prepared reply and its report (`fuse/prepared_reads.py`)."""

import os
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from tests.support.mount.mounting import ROOT, Mount
from tests.support.sizes import long_only
from tests.support.waiting import wait_for


@long_only
def test_a_successor_knows_of_a_read_that_the_tap_has_answered(unforked):
    with closing(Mount()) as mount, ExitStack() as stack:
        mount.environment["PYTHONPATH"] = f"{Path(__file__).with_name('crashing')}:{ROOT}"
        mount.start().aspen("kv", "put", "key", (old := b"old" * 2000).decode())  # too large for a quick open
        (fault := mount.base / "fault").write_text("whole_read before")
        opened = []

        def has_crashed():
            stack.close()
            opened.append(os.open(mount.mountpoint / "kv/key", os.O_RDONLY))
            stack.callback(os.close, opened[-1])
            assert os.read(opened[-1], 9999) == old
            os.statvfs(mount.mountpoint)
            return not fault.exists()

        assert wait_for(has_crashed, 60)
        mount.await_successor()
        mount.aspen("kv", "put", "key", "newer")
        assert os.pread(opened[-1], 99, 0) == b"newer"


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
