"""A member finds and repairs a flipped bit that nobody reads."""

import os

import pytest

from aspenfs.daemon.storage import chunk_scrubber
from tests.support.mount.clusters import Cluster
from tests.support.waiting import DEADLINE_S, pause, wait_for

SMALL_LOG = True

pytestmark = pytest.mark.mount


def test_the_scrub_heals_a_chunk_unless_it_is_turned_off():
    with Cluster(2, options="scrub=off") as cluster:
        here, other = cluster.start()
        data = os.urandom(100_000)
        (other.mountpoint / "files/f").write_bytes(data)
        (segment,) = here.state.glob("blobs/*.segment")
        with segment.open("r+b") as file:
            os.pwrite(file.fileno(), bytes([data[0] ^ 1]), file.read().index(data[:64]))
        (here.state / chunk_scrubber.FILE).write_text('{"due_s": 0, "segment": 0, "damaged": []}')
        here.restart()
        pause(3)
        assert here.figure("blob_damaged") == here.figure("blob_repaired_total") == 0
        here.restart("-o", "scrub=on")
        assert wait_for(lambda: here.figure("blob_repaired_total") == 1, DEADLINE_S)
        assert here.figure("blob_damaged") == 0
        here.aspen("check")
