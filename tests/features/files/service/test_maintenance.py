"""What files/ does around a mount: what fails is tried again and never ends the mount."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.features.files.service import maintenance
from aspenfs.features.resources import Resources
from aspenfs.host.loop.periodic import AFTER_FAILURE_S
from tests.support.files.volumes import CALLER, Setup, run
from tests.support.wrong_clock import a_year_ahead


def resources(setup: Setup) -> Resources:
    return Resources(
        store=setup.store,
        chunks=setup.volume.chunks,
        volume=setup.volume,
        clock=setup.clock,
        status=dict,
        usage=setup.tree.usage,
        directory=Path("/nonexistent"),
    )


async def orphans(setup: Setup, count: int) -> None:
    """So many files that are gone but for their rows, as a killed daemon leaves them."""
    for index in range(count):
        _, handle = await setup.tree.create(1, b"%d" % index, 0o644, 2, CALLER)
        await handle.write(0, index.to_bytes(2, "big") * 10_000)
        await setup.tree.unlink(1, b"%d" % index)
    setup.tree.open_files.counts.clear()
    setup.tree.orphans.openable.clear()
    setup.tree.orphans.recover()


def failing(setup: Setup, failures: list[Exception]) -> None:
    """Ending an orphan fails so often."""
    release = setup.tree.content.release_operations

    def release_or_fail(ino: int, size: int) -> Any:
        if failures:
            raise failures.pop()
        return release(ino, size)

    setup.tree.content.release_operations = release_or_fail  # type: ignore[method-assign]


def test_an_orphan_that_cannot_go_now_goes_later_and_does_not_hold_up_the_others() -> None:
    async def test(setup: Setup) -> None:
        await orphans(setup, 3)
        failing(setup, [errors.NoSpace("full")])
        with pytest.raises(errors.NoSpace):
            await setup.tree.reap()
        assert len(setup.tree.orphans.to_delete) == 3
        assert await setup.tree.reap() == 3
        assert setup.volume.inode_count() == 1

    run(test)


@pytest.mark.parametrize(
    "error",
    [errors.NoSpace("full"), errors.Conflict("x"), errors.NoQuorum("x"), OSError(5, "x"), ValueError()],
)
def test_no_failure_of_upkeep_ends_it(error: Exception) -> None:
    async def main() -> None:
        setup = Setup()
        await setup.volume.format()
        await orphans(setup, 1)
        failures = [error]
        failing(setup, failures)
        with trio.move_on_after(2 * AFTER_FAILURE_S):
            await maintenance.run(resources(setup), setup.tree)
        assert not failures
        assert setup.volume.inode_count() == 1

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_full_disk_at_the_end_is_left_to_the_next_start() -> None:
    async def main() -> None:
        setup = Setup()
        await setup.volume.format()
        await orphans(setup, 1)
        failing(setup, [errors.NoSpace("full")])
        await maintenance.end(resources(setup), setup.tree)
        assert len(setup.tree.orphans.to_delete) == 1

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("error", [errors.NoQuorum, errors.Conflict, errors.Overloaded, errors.NoSpace])
def test_a_mount_without_a_session_yet_is_served(error: type[Exception]) -> None:
    async def test(setup: Setup) -> None:
        async def fails() -> None:
            raise error("not now")

        setup.tree.orphans.round = fails  # type: ignore[method-assign]
        await maintenance.begin(resources(setup), setup.tree)

    run(test)


def test_a_mount_gets_its_session_although_a_state_transfer_has_cut_the_first_attempt_short(caplog):
    async def main():
        setup = Setup()
        await setup.volume.format()
        with (
            patch.object(setup.tree.orphans, "round", side_effect=[errors.OutcomeUnknown("transfer"), None]),
            patch.object(setup.tree.locks, "begin") as begin,
        ):
            await maintenance.begin(resources(setup), setup.tree)
        assert begin.await_count == 1
        assert "serving files without" not in caplog.text

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_mount_begins_and_ends_without_a_majority(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        setup = Setup()
        await setup.volume.format()
        with patch.object(setup.tree.orphans, "round", trio.sleep_forever):
            await maintenance.begin(resources(setup), setup.tree)
        assert "cannot start a session within 10 s; serving files without one for now" in caplog.messages
        with patch.object(setup.tree.stats, "flush_atimes", side_effect=errors.NoQuorum("cut off")):
            await maintenance.end(resources(setup), setup.tree)
        assert "shutdown work on files is postponed until the next start: cut off" in caplog.messages

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("voter_count", [1, 2])
def test_the_trash_expires_only_by_a_time_that_a_majority_has(voter_count: int) -> None:
    async def main() -> None:
        setup = Setup()
        await setup.volume.format()
        ahead = replace(resources(setup), clock=a_year_ahead(setup.clock, voter_count))
        with (
            patch.object(setup.tree.trash, "expire", autospec=True) as expire,
            trio.move_on_after(3 * maintenance.CARE_S),
        ):
            await maintenance.run(ahead, setup.tree)
        assert expire.called == (voter_count == 1)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
