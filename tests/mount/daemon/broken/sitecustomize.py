"""Loaded by the Python of a daemon under test: one of its tasks has a bug, which shows as soon as the file
that ASPEN_TEST_BUG names is there."""

import os
from typing import Any

BUG = "ASPEN_TEST_BUG"

if BUG in os.environ:
    import trio

    from aspenfs.daemon.status.recent_events import RecentEvents

    async def run(self: Any) -> None:
        while not os.path.exists(os.environ[BUG]):  # noqa: ASYNC110, ASYNC240 – the test makes it
            await trio.sleep(0.01)
        raise KeyError("a bug")

    RecentEvents.run = run  # type: ignore[method-assign]
