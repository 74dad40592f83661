"""Background work of a volume."""

import pytest
import trio
import trio.testing

from aspenfs.daemon.tasks import Tasks


def test_work_that_fails_is_logged_and_does_not_end_the_daemon(caplog: pytest.LogCaptureFixture) -> None:
    async def fail() -> None:
        raise RuntimeError("a bug")

    async def main() -> None:
        tasks = Tasks()
        async with trio.open_nursery() as nursery:
            await nursery.start(tasks.run)
            tasks.spawn(fail)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert "RuntimeError: a bug" in caplog.text
    caplog.clear()
