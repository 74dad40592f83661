"""The state directory on a full Btrfs, where even overwriting needs space."""

import os
import subprocess
from contextlib import closing

import pytest

from aspenfs.cluster.state.database import StateDb
from aspenfs.errors import NoSpace
from aspenfs.state_machine.types import NO_ATTRIBUTES, Record
from tests.support.mount.mounting import Mount, alive
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.mount, pytest.mark.needs("btrfs")]
SMALL_LOG = True


@pytest.fixture
def mkfs():
    return ["mkfs.btrfs", "-q"]


def succeeds(script, directory):
    return not subprocess.run(
        ["bash", "-c", script], cwd=directory, capture_output=True, check=False
    ).returncode


def fill(disk):
    assert succeeds("for size in 1M 64k 4k; do dd if=/dev/zero bs=$size >> filler; sync -f .; done", disk)


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_reads_go_on_and_writes_resume(disk, has_snapshot):
    """After a snapshot of the disk, the log cannot be overwritten in place either."""
    with closing(Mount()) as node:
        node.state = disk / "state"
        node.environment["ASPEN_STATE_DIR"] = str(node.state)
        kv = node.start().mountpoint / "kv"
        assert succeeds("echo 5432 > port; echo 1 > old", kv)
        if has_snapshot:
            assert succeeds("btrfs subvolume snapshot -r . snapshot", disk)

        def is_refused():
            fill(disk)
            has_written = succeeds("head -c 8000 /dev/urandom > other", kv)
            return not (has_written or (node.state / "reserve").stat().st_size)

        assert wait_for(is_refused)
        fill(disk)
        assert (kv / "port").read_text() == "5432\n"
        assert "port" in os.listdir(kv)
        assert "is full" in (node.mountpoint / "cluster/health").read_text()
        if not has_snapshot:
            (kv / "old").unlink()
        os.truncate(disk / "filler", 0)
        assert wait_for(lambda: succeeds(f"sync -f {disk}; /bin/echo 1 > port", kv))
        assert alive(node.pid)
        node.restart()
        assert (kv / "port").read_text() == "1\n"


def test_the_state_goes_on_when_only_the_last_page_of_a_commit_finds_no_space(disk):
    record = Record(b"value", 1, 1, 1, 0, 0, NO_ATTRIBUTES)
    with closing(StateDb(disk / "state", free_bytes=lambda: 1 << 30)) as state:
        with state.read_view():  # so that commits use only new pages
            for index in (1, 2, 3):
                state.apply([(b"old", record)], index)
            state.refresh()
            assert succeeds("fallocate --keep-size --length 1M state/data.mdb", disk)
            fill(disk)
            for _ in range(2):
                with pytest.raises(NoSpace):
                    state.apply([(b"new", record)], 4)
                state.resume()
            assert [key for key, _ in state.heads(b"a", b"z")] == [b"old"]
        state.resume()
        assert (state.get(b"old"), state.get(b"new")) == (record, None)
        assert succeeds("truncate -s 0 filler; sync -f .", disk)
        state.apply([(b"new", record)], 4)
        state.refresh()
        assert (state.get(b"new"), state.verify().applied_index) == (record, 4)
