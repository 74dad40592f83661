"""An option has the same meaning in each command."""

import time

import click
import pytest
from click.testing import CliRunner

from aspenfs.cli.aspen import aspen
from aspenfs.console.amounts import RETENTION, TIME
from aspenfs.console.guesses import commands_below
from aspenfs.console.moments import Age, Edge, Moment

MARCH_NS = 1_772_373_600 * 10**9  # 2026-03-01T14:00Z
# These name a path, a patch's revision, or an end date in the future.
NO_MOMENTS = {
    "restore --to",
    "snapshot restore --to",
    "trash restore --to",
    "patch diff --since",
    "account invite --until",
}
# These take a program with its arguments, also without `--`. Each maps to the words before the program.
WITH_PROGRAM = {"lock": "job", "election campaign": "web a", "hook put": "deploy"}


@pytest.fixture(scope="module")
def options():
    """Maps each command to its options by flag."""
    return {
        one.command_path.removeprefix("aspen "): {
            flag: param for param in one.command.params for flag in param.opts
        }
        for one in commands_below(click.Context(aspen, info_name="aspen"))
        if not isinstance(one.command, click.Group)
    }


def test_each_moment_takes_all_forms(options):
    types = {
        f"{command} {flag}": flags[flag].type
        for command, flags in options.items()
        for flag in flags.keys() & {"--since", "--until", "--to", "--older-than"}
    }
    assert {name for name, kind in types.items() if not isinstance(kind, Moment)} == NO_MOMENTS
    for name in types.keys() - NO_MOMENTS:
        for text in ("90m", "yesterday", "2 hours ago", "monday 9:00", "2026-03-01", "@1772373600"):
            assert types[name].convert(text, None, None) > 0


def test_each_command_takes_yes_and_each_count_is_a_limit(options):
    for command, flags in options.items():
        assert command in WITH_PROGRAM or flags["--yes"] is flags["-y"], command
        for flag in flags.keys() & {"-n", "--count"}:
            assert flags[flag].is_flag or flags["--limit"] is flags[flag], command


@pytest.mark.parametrize("command", WITH_PROGRAM)
@pytest.mark.parametrize("flags", ["-y", "--yes", "-json", "-timeout=5s"])
def test_a_flag_of_another_program_is_refused_and_not_dropped(command, flags, tmp_path):
    line = f"{command} {WITH_PROGRAM[command]} apt-get upgrade {flags}"
    result = CliRunner().invoke(aspen, ["--state-dir", str(tmp_path), *line.split()])
    assert result.exit_code == 2
    assert "No such option" in result.stderr


@pytest.mark.parametrize(
    ("edge", "text", "added_ns"),
    [
        (Edge.SINCE, "2026-03-01T09:00-05:00", 0),
        (Edge.BEFORE, "2026-03-01T15:00:00+01:00", 0),
        (Edge.THROUGH, "2026-03-01T14:00Z", 10**9 - 1),
        (Edge.THROUGH, "2026-03-01T14:00:00.25Z", 250_000_000),
        (Edge.UNTIL, "2026-03-01T14:00Z", 10**9 - 1),
        (Edge.SINCE, "@1772373600.5", 500_000_000),
    ],
)
def test_a_moment_is_exact(edge, text, added_ns):
    assert Moment(edge).convert(text, None, None) == MARCH_NS + added_ns


def test_an_age_keeps_its_released_forms():
    assert [Age(TIME).convert(text, None, None) for text in ("30", "500ms", "2H")] == [30_000, 500, 7_200_000]
    at_least_ms = (time.time_ns() - MARCH_NS) // 10**6
    assert (
        at_least_ms
        <= Age(TIME).convert("2026-03-01T14:00Z", None, None)
        <= (time.time_ns() - MARCH_NS) // 10**6
    )


@pytest.mark.parametrize("text", ["14", "6M", "6M ago", "2999-01-01", "soon"])
def test_an_age_that_deletes_refuses_a_doubtful_moment(text):
    with pytest.raises(click.BadParameter):
        Age(RETENTION).convert(text, None, None)
