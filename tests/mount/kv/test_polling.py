"""Polling for a reader's next request costs little if that request never comes in time."""

import os
from contextlib import closing

import pytest

from tests.support.mount.mounting import Mount
from tests.support.waiting import pause
from tools.harness.figures import cpu_s

SMALL_LOG = True
pytestmark = pytest.mark.mount
OPENS = 300
PAUSE_S = 0.006  # longer than any burst of the tap
# The daemon's loop polls too, for up to `spin_us` at a pause. That would hide what the tap saves.
LOOP_DOES_NOT_POLL = """
from aspenfs.fuse.idle import IdleWaiter
assert IdleWaiter._spin
IdleWaiter._spin = lambda self, now_s: []
"""


def start(node):
    (node.base / "sitecustomize.py").write_text(LOOP_DOES_NOT_POLL)
    node.environment["PYTHONPATH"] += f":{node.base}"
    (node.start().mountpoint / "kv/key").write_bytes(b"value")


def read_slowly(node):
    descriptor = os.open(node.mountpoint / "kv/key", os.O_RDONLY)
    pause(PAUSE_S)
    assert os.read(descriptor, 99) == b"value"
    os.close(descriptor)


def test_the_tap_stops_polling_for_a_reader_that_pauses():
    """Polling at each of these pauses would take 0.6 to 4.6 ms."""
    with closing(Mount("spin_us=2500")) as polling, closing(Mount("spin_us=0")) as sleeping:
        start(polling)
        start(sleeping)
        before_s = cpu_s(polling.pid) - cpu_s(sleeping.pid)
        for _ in range(OPENS):  # they take turns, since other load changes the CPU time of each call
            read_slowly(polling)
            read_slowly(sleeping)
        extra_s = cpu_s(polling.pid) - cpu_s(sleeping.pid) - before_s
    assert extra_s < OPENS * 0.001
