"""A generator that runs by a kernel timer gets its whole pauses, and its error reaches the task."""

import time

import pytest
import trio

from aspenfs.host.loop.kernel_timer import run_with_pauses


def test_no_pause_is_short_and_an_overdue_one_ends():
    def steps():
        for pause_s in (0.02, 0, -1, 0.01):
            began_s = time.monotonic()
            yield pause_s
            assert time.monotonic() - began_s >= pause_s
        raise KeyError("the end")

    with pytest.raises(KeyError, match="the end"):
        trio.run(run_with_pauses, steps())
