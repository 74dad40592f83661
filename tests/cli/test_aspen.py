"""What `aspen` does without a daemon: help, completion, and the refusal of wrong usage."""

import re
from pathlib import Path

import click
import pytest
from click.shell_completion import ShellComplete

from aspenfs.cli.aspen import COMMANDS, aspen
from aspenfs.console.guesses import commands_below, is_destructive
from aspenfs.host.installation import installed
from tests.support.control.calling import REFUSED, USAGE, Aspen

# Their output is a file or that of another program, or the flag may be meant for such a program.
WITHOUT_JSON = {
    "aspen": "completion demo git-credential help install-system run serve",
    "aspen forge": "sshd",
    "aspen hook": "put",
    "aspen secrets": "edit",
    "aspen secrets sops": "decrypt edit encrypt exec-env rotate",
}


@pytest.fixture(scope="module")
def commands():
    found = {one.command_path[6:]: one for one in commands_below(click.Context(aspen, info_name="aspen"))}
    assert found.keys() > {*COMMANDS, "secrets policy rm"}
    return found


def test_every_command_has_a_help_by_either_word(tmp_path, commands):
    run = Aspen(tmp_path)
    for line in commands:
        text = run(f"{line} --help")
        assert text.startswith(f"Usage: aspen {line} ")
        assert run(f"help {line}") == text


def test_the_help_lists_every_command_once_under_a_task(tmp_path):
    text = Aspen(tmp_path)("help").partition("Try:")[0]
    assert "Other commands" not in text, "add the new command to SECTIONS"
    assert sorted(re.findall(r"^  (\w\S+)  ", text, re.MULTILINE)) == sorted(COMMANDS)


@pytest.mark.parametrize("synonyms", [("list", "ls"), ("delete", "remove", "rm")])
def test_synonyms_work_wherever_one_of_them_does(commands, synonyms):
    other_meanings = set()
    for line, one in commands.items():
        for word in synonyms if one.info_name in synonyms else ():
            if one.parent.command.resolve_command(one.parent, [word])[1].callback is not one.command.callback:
                other_meanings |= {line, f"{line.rpartition(' ')[0]} {word}"}
    assert other_meanings == {f"secrets {word}" for word in synonyms}


def test_every_mistyped_command_gets_a_suggestion(tmp_path, commands):
    for line, one in commands.items():
        names_a_file = line.startswith("backup ")  # as any other word there does
        if names_a_file or is_destructive(one.command):
            continue
        assert f"'{one.info_name}'" in Aspen(tmp_path)(f"{line}x", USAGE).partition("Did you mean")[2]


def test_a_job_that_has_another_name_leads_to_its_command(tmp_path):
    assert "aspen secrets allow" in Aspen(tmp_path)("secrets share", USAGE)
    assert "aspen account invite NAME --reset" in Aspen(tmp_path)("account passwd", USAGE)


def test_every_command_that_reports_takes_json(commands):
    assert {
        one.command_path
        for one in commands.values()
        if not isinstance(one.command, click.Group)
        and not any("--json" in parameter.opts for parameter in one.command.params)
    } == {f"{group} {name}" for group, names in WITHOUT_JSON.items() for name in names.split()}


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("--version", 0, f"aspen {installed.release()}\n"),
        ("version", 0, f"aspen {installed.release()}\n"),
        ("version --json", 0, f'{{"version": "{installed.release()}"}}\n'),
        ("kv help get", 0, "Usage: aspen kv get "),
        ("snapshot help", 0, "Usage: aspen snapshot "),
        ("help pr", 0, "Usage: aspen patch "),
        ("help secrts", USAGE, "'secrets'"),
        ("help secrets remove", 0, "`undelete`"),
        ("unseal", USAGE, "aspen secrets unseal"),
        ("completion bash", 0, "_ASPEN_COMPLETE"),
        ("stauts", USAGE, "No such command 'stauts'"),
        ("check --cluster --offline", USAGE, "cannot be combined with --offline"),
        ("check --repair", USAGE, "--repair needs --offline"),
        ("check --offline", REFUSED, "no node found"),
        ("kv ls --long --json", USAGE, "--long cannot be combined"),
        ("kv watch --exact", USAGE, "--exact needs a key"),
        ("lock a/../b true", USAGE, "use a name like"),
        ("lock --ttl 500ms a true", USAGE, "must be at least"),
        ("join - mnt", REFUSED, "ticket"),
        ("forge gc app --prune soon", USAGE, "is not a time like"),
        ("forge check app main tests", USAGE, "a report needs"),
        ("forge mirror app --stop --prune", USAGE, "--stop cannot be combined"),
        ("forge mirror app --push", USAGE, "--push needs an address"),
        ("forge token root", USAGE, "cannot be root"),
        ("issue comment app 1", USAGE, "specify the comment"),
        ("issue comment app 1 -m text -F -", USAGE, "not both"),
        ("issue comment app 1 -F /dev/zero", REFUSED, "/dev/zero is too large: the limit is"),
        ("issue edit app 1", USAGE, "specify --title"),
        ("kv txn --file /dev/zero", REFUSED, "the transaction is too large"),
        ("secrets sops decrypt --input-type json /dev/zero", REFUSED, "/dev/zero is too large: the limit is"),
        ("secrets sops edit --input-type json -", USAGE, "stdin cannot be edited"),
    ],
)
def test_answers_that_need_no_daemon(tmp_path: Path, line: str, code: int, text: str) -> None:
    assert text in Aspen(tmp_path / "none")(line, code)


@pytest.mark.parametrize("line", ["kv get", "secrets get", "member remove", "issue show"])
def test_completion_without_a_daemon_offers_nothing(tmp_path: Path, line: str) -> None:
    shell = ShellComplete(aspen, {}, "aspen", "_ASPEN_COMPLETE")
    assert shell.get_completions(["--state-dir", str(tmp_path), *line.split()], "a") == []
