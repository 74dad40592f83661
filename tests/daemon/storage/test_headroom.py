"""A writer at the headroom waits for space that is being freed. Real disks are in `tests/mount/cluster/`."""

import os
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from aspenfs import errors
from aspenfs.daemon.storage import headroom as module
from aspenfs.daemon.storage.headroom import WAIT_S, Headroom
from aspenfs.limits import GIB, MIB


@pytest.fixture
def disk(monkeypatch):
    """The figures of a disk of 100 GiB, in blocks of one byte."""
    figures = SimpleNamespace(f_frsize=1, f_blocks=100 * GIB, f_bavail=50 * GIB)
    monkeypatch.setattr(module, "os", SimpleNamespace(**vars(os) | {"statvfs": lambda _: figures}))
    return figures


@pytest.fixture
def clock():
    return MockClock(autojump_threshold=0)


@pytest.fixture
def reached(disk, clock, tmp_path):
    """The headroom of a disk that had plenty of space a second ago."""
    headroom = Headroom(tmp_path, None, SimpleNamespace(monotonic_ns=lambda: int(clock.current_time() * 1e9)))
    assert headroom.has_room()
    disk.f_bavail = GIB
    clock.jump(1)
    return headroom


@pytest.mark.parametrize(("can_free", "waited_s"), [(False, 0), (True, WAIT_S)])
def test_a_refusal_comes_at_once_unless_space_is_promised(reached, clock, can_free, waited_s):
    reached.wait_while(lambda: can_free)
    began_s = clock.current_time()
    with pytest.raises(errors.NoSpace, match="last 1,024 MiB are kept"):
        trio.run(reached.admit, clock=clock)
    assert clock.current_time() - began_s == pytest.approx(waited_s)


def test_a_waiting_writer_goes_on_when_the_space_arrives(reached, clock, disk):
    async def main():
        with trio.fail_after(4):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(reached.admit)
                await trio.sleep(3)
                disk.f_bavail += MIB

    reached.wait_while(lambda: True)
    trio.run(main, clock=clock)
    assert reached.room_bytes() == MIB
