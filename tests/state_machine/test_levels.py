"""The feature level as the log makes it: a row that only LEVEL changes, and that never goes down."""

from aspenfs.state_machine import commands, keys, levels
from tests.support.state_machine.entries import Log


def test_the_level_rises_by_its_command_and_never_falls() -> None:
    log = Log()
    assert levels.in_force(log.state) == levels.FIRST
    outcome = log.run(commands.LEVEL, 7)
    assert [key for key, _ in outcome.effects] == [keys.LEVEL]
    assert levels.in_force(log.state) == 7
    assert log.run(commands.LEVEL, 7).effects == log.run(commands.LEVEL, 3).effects == ()
    assert levels.in_force(log.state) == 7


def test_the_row_of_a_level_never_changes_its_bytes() -> None:
    (effect,) = levels.raised(Log().state, 5, 2)
    key, record = effect
    assert record is not None
    assert (key, record.value) == (b"\x00v", bytes(7) + b"\x02")
