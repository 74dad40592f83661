"""Gives the history of files a moment without waiting for the end of the minute, and lets days pass."""

import struct
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from aspenfs.features.snapshots.core.history import KEEP_S_MAX


def take_moment(member) -> str:
    """Returns the name in .snapshots of a moment with the present state. It is new if files have changed.

    Two moments never share a second, so after quick calls the name is a little ahead of the clock.
    """
    return member.call("files.keep", keep_s=KEEP_S_MAX)["newest"]


def _customize(node) -> None:
    node.environment["PYTHONPATH"] += f":{Path(__file__).with_name('shifted_clock')}"


def skip_scheduled_moments(nodes: Iterable) -> None:
    """Leaves daemons that start afterwards only the moments that somebody requests.

    A test that counts versions needs this, since the end of a minute can fall between any two of its steps.
    """
    for node in nodes:
        _customize(node)
        node.environment["ASPEN_NO_SCHEDULED_MOMENTS"] = "1"


@contextmanager
def without_scheduled_moments(node) -> Iterator[None]:
    """The same for a daemon that starts in this block. Other commands are still forked, which is quicker."""
    with patch.dict(node.environment):
        skip_scheduled_moments([node])
        yield


def start_without_scheduled_moments(cluster):
    with without_scheduled_moments(cluster[1]):
        return cluster.start()


class ShiftedClock:
    """The wall clock of some daemons, which a test moves. Make it before they start.

    Commands keep the real clock, so give them absolute times.
    """

    def __init__(self, nodes: Iterable, directory: Path) -> None:
        self._path = directory / "clock-shift"
        self._path.write_bytes(bytes(8))
        self._shift_s = 0
        for node in nodes:
            _customize(node)
            node.extra["ASPEN_CLOCK_SHIFT"] = str(self._path)

    def now_s(self) -> int:
        return int(time.time()) + self._shift_s

    def jump(self, seconds: int) -> None:
        """Moves the clock. If it enters another minute, a moment and the expiry follow within a second."""
        self._shift_s += seconds
        with self._path.open("r+b") as file:
            file.write(struct.pack("q", self._shift_s))
