"""The rules for habits, guesses and paths, over the whole tree of commands. No command runs."""

import re
import shlex

import click
import pytest
from click.testing import CliRunner

from aspenfs.cli.aspen import aspen
from aspenfs.console import habits
from aspenfs.console.guesses import aliases, commands_below, is_destructive, no_such_command
from aspenfs.console.habit_table import HABITS, spelled_out
from aspenfs.console.path_types import FROM_ORIGIN, PathType, Use

ROWS = [habit for rows in HABITS.values() for habit in rows]
DESTRUCTIVE_WORDS = {"rm", "remove", "delete", "destroy", "compact", "seal", "revoke", "empty", "gc", "stop"}


def root():
    return click.Context(aspen, info_name="aspen", **aspen.context_settings)


@pytest.fixture(scope="module")
def commands():
    return {one.command_path[6:]: one for one in commands_below(root())}


def outcome(line):
    """Returns the line that runs, or "? " and the lines that the error names, or else ""."""
    try:
        words = habits.translate(root(), shlex.split(line), click.UsageError("wrong"))
    except click.UsageError as error:
        return "? " + "; ".join(error.message.split("\n  ")[1:])
    return " ".join("ORIGIN" if word.startswith(FROM_ORIGIN) else word for word in words or ())


def test_each_command_of_the_table_leads_to_ours():
    for habit in ROWS:
        for typed in () if habit.typed.startswith("-") else habit.typed.split(", "):
            assert habit.ours[0] in outcome(typed), typed


def test_each_flag_of_the_table_has_an_effect_wherever_it_is_listed(commands):
    for habit in ROWS:
        for typed in habit.typed.split(", ") if habit.typed.startswith("-") else ():
            wanted = habit.ours[0] if habit.is_same else spelled_out(habit.ours[0])
            lines = [line for line in commands if line.startswith(tuple(habit.on.split(", ")))]
            results = (outcome(f"{line} {typed} PATH") for line in lines)
            assert any(one and wanted in one and f" {typed} PATH" not in one for one in results), typed


@pytest.mark.parametrize(
    ("typed", "ours"),
    [
        ("--timeout 3 pr view 1 -R app", "--timeout 3 patch show app 1"),
        ("issue create -t -x -b --body", "issue create --message --body -- ORIGIN -x"),
        ("issue label 1 bug urgent", "issue label ORIGIN 1 bug urgent"),
        ("issue show app", ""),
        ("patch merge app 1 --squash=false", ""),
        ("secrets get -mount=secret -field a -format=json db", "secrets get --field a --json secret/db"),
        ("kv put -mount=secret db password=hunter2", "? aspen secrets put secret/db password"),
        ("put secret/db hunter2", "? aspen secrets put secret/db value"),
        ("del a --prefix", "? aspen kv delete --prefix a"),
        ("repo delete app --yes", "? aspen forge delete --yes app"),
    ],
)
def test_a_line_is_translated_whole(typed, ours):
    assert outcome(typed) == ours


def test_a_command_that_has_begun_is_not_run_again(commands, monkeypatch):
    runs = []

    def refuse(**given):
        runs.append(given)
        raise click.UsageError("too late")

    monkeypatch.setattr(commands["kv get"].command, "callback", refuse)
    CliRunner().invoke(aspen, ["kv", "get", "a", "-output=b"])  # click reads it as -o utput=b
    assert len(runs) == 1


def test_no_guess_by_spelling_names_a_destructive_command(commands):
    for line, one in commands.items():
        assert is_destructive(one.command) or one.info_name not in DESTRUCTIVE_WORDS, line
        for word in (one.info_name, *aliases([one.info_name])):
            guesses = no_such_command(one.parent, f"{word}x").message.partition("Did you mean")[2]
            for guess in re.findall("'(.*?)'", guesses):
                assert not is_destructive(one.parent.command.get_command(one.parent, guess)), line


def test_each_required_repository_comes_from_the_origin_unless_the_command_is_destructive(commands):
    seen = set()
    for line, one in commands.items():
        for param in one.command.params:
            if param.required and param.type.name == "repository" and param.type.use is Use.FIND:
                seen.add(line)
                assert ("ORIGIN" in outcome(line)) != is_destructive(one.command), line
    assert seen > {"issue list", "forge show", "forge delete"}


def test_each_argument_that_names_a_key_secret_repository_or_topic_has_a_path_type(commands):
    names = {
        "kv": ("key", "keys", "prefix"),
        "secrets": ("path", "paths", "prefix"),
        "forge": ("name",),
        "topic": ("name",),
    }
    plain = {
        line
        for line, one in commands.items()
        for param in one.command.params
        if isinstance(param, click.Argument)
        and param.name in ("repo", *names.get(one.parent.command_path[6:], ()))
        and not isinstance(param.type, PathType)
    }
    assert plain == {"forge token"}  # which names the token's user
