"""The searches for watches cost little, and delay the first event of a new watch as seldom as possible."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import trio
import trio.testing

from aspenfs.daemon.mount.inotify import Inotify
from aspenfs.vfs.fronts import Fronts

COST_S = 0.1  # of a search on a host with 30,000 open files


def test_a_costly_search_follows_a_rare_change_at_once_and_rests_among_constant_ones() -> None:
    async def main() -> None:
        fs = Mock(inodes=Mock(trees=[], table=lambda name: {}), fronts=Fronts())
        echo = SimpleNamespace(search=AsyncMock(return_value=((), COST_S)), stop=AsyncMock(), reached={})
        inotify, stop = Inotify(fs, None, Mock(), is_successor=False), trio.Event()

        async def searches_after_change() -> int:
            before = echo.search.call_count
            inotify.wake()
            await trio.sleep(0.5)
            return echo.search.call_count - before

        async with trio.open_nursery() as nursery:
            nursery.start_soon(inotify.run, echo, stop)
            await trio.sleep(123.4)
            assert [await searches_after_change() for _ in range(3)] == [1, 1, 1]
            assert sum([await searches_after_change() for _ in range(200)]) * COST_S < 2
            stop.set()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
