"""The shared timer is never late, wakes its checks together, and survives their errors and cancellations."""

from itertools import pairwise

import pytest
import trio
import trio.testing

from aspenfs.host.loop.shared_timer import TICKS_PER_S, SharedTimer, poll


def run(main):
    async def with_timer():
        SharedTimer().start()
        await main()

    trio.run(with_timer, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("period_s", [0.1, 0.2, 0.25, 1])
def test_checks_come_together_and_never_late(period_s):
    async def record(times):
        await trio.sleep(times[0])
        with trio.move_on_at(15.01):
            await poll(period_s, lambda: times.append(trio.current_time()))

    async def main():
        one, other = [0.03], [0.71]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(record, one)
            nursery.start_soon(record, other)
        await trio.sleep(2)
        assert one[-1] == other[-1] == 15
        assert all(period_s - 2 / TICKS_PER_S < b - a < period_s + 1e-6 for a, b in pairwise(other))

    run(main)


def test_the_error_of_a_check_goes_to_its_own_task():
    async def main():
        with pytest.raises(ZeroDivisionError):
            await poll(0.5, lambda: 1 / 0)
        await poll(0.5, lambda: trio.current_time() > 3)
        assert trio.current_time() == 3.5

    run(main)
