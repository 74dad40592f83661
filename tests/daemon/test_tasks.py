"""Background work of a volume."""

from unittest.mock import AsyncMock

import pytest
import trio
import trio.testing

from aspenfs.daemon.tasks import BackgroundTasks


def test_work_that_fails_is_logged_and_does_not_end_the_daemon(caplog: pytest.LogCaptureFixture) -> None:
    async def fail() -> None:
        raise RuntimeError("a bug")

    async def main() -> None:
        tasks = BackgroundTasks()
        async with trio.open_nursery() as nursery:
            await nursery.start(tasks.run)
            tasks.spawn(fail)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert "RuntimeError: a bug" in caplog.text
    caplog.clear()


def test_work_that_a_callback_starts_while_the_node_stops_is_dropped() -> None:
    async def main() -> None:
        tasks, work = BackgroundTasks(), AsyncMock()
        async with trio.open_nursery() as nursery:
            await nursery.start(tasks.run)
            nursery.cancel_scope.cancel()
        tasks.spawn(work)
        await trio.lowlevel.checkpoint()
        work.assert_not_called()

    trio.run(main)
