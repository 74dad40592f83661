"""The clock of whole values counts only the time in which the daemon answers."""

import pytest
import trio
import trio.testing

from aspenfs.daemon.mount.value_host import ServingClock
from aspenfs.daemon.tasks import BackgroundTasks
from aspenfs.host.loop.shared_timer import SharedTimer


@pytest.mark.parametrize(
    ("how", "seconds", "counted_s"),
    [("serves", 3, 3), ("serves", 60, 60), ("stalls", 3, 0), ("is held up", 3, 0), ("is held up", 23, 3)],
)
def test_only_time_in_which_the_daemon_answers_counts(how, seconds, counted_s):
    time = trio.testing.MockClock(autojump_threshold=0)

    async def main():
        SharedTimer().start()
        tasks = BackgroundTasks()
        async with trio.open_nursery() as nursery:
            await nursery.start(tasks.run)
            clock = ServingClock(tasks, lambda: how == "is held up")
            began_ns = clock.monotonic_ns()
            time.jump(seconds) if how == "stalls" else await trio.sleep(seconds)
            nursery.cancel_scope.cancel()
            return (clock.monotonic_ns() - began_ns) / 1e9

    assert trio.run(main, clock=time) == pytest.approx(counted_s, abs=0.35)
