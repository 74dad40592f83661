"""Which failures of a listener end a start, and what becomes of the others."""

from unittest.mock import AsyncMock

import pytest
import trio
from trio.testing import MockClock

from aspenfs import errors
from aspenfs.host.loop.listeners import FIRST_ATTEMPT_S, Listeners


@pytest.mark.parametrize("new", [None, {"http"}, {"http_cert"}, {"http_key"}])
def test_a_new_option_that_cannot_work_is_refused(new):
    with pytest.raises(errors.Busy):
        trio.run(Listeners(new).open, "http", AsyncMock(side_effect=errors.Busy("taken")))


def test_a_listener_that_hangs_delays_neither_the_start_nor_the_retries_of_others():
    async def main():
        listeners = Listeners({"etcd"})
        await listeners.open("http", trio.sleep_forever)
        await listeners.open("metrics", AsyncMock(side_effect=[errors.Busy("taken"), OSError(), None]))
        assert (trio.current_time(), listeners.figures()) == (FIRST_ATTEMPT_S, {"listeners_down": 2})
        with trio.move_on_after(60):
            await listeners.run()
        assert ["http: " in problem.cause for problem in listeners.problems()] == [True]

    trio.run(main, clock=MockClock(autojump_threshold=0))
