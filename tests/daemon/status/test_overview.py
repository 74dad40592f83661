"""The figures behind the plots of the cluster's page."""

from copy import deepcopy

import trio
from trio.testing import MockClock

from aspenfs.daemon.status.overview import LastHour
from aspenfs.monitoring.histogram import new_timings


def test_the_last_hour_has_each_minute_apart_and_costs_one_sample_a_minute():
    timings, samples = new_timings(), []
    hour = LastHour(lambda: samples.append(1) or deepcopy(timings))

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(hour.run)
            timings["fuse", "kv", "open"].note(1)
            await trio.sleep(90)
            timings["fuse", "kv", "open"].note(1)
            timings["http", "vault", "500"].note(1, True)
            for duration_ms in (2, 8):
                timings["commit", "", ""].note(duration_ms * 10**6)
            await trio.sleep(59 * 60)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))
    assert len(samples) == 60
    *idle, oldest = hour.minutes()
    assert oldest == {"requests": 2, "failed": 1, "commit_mean_ms": 5, "commit_p99_ms": 10}
    assert idle == [dict.fromkeys(oldest, 0)] * 59
