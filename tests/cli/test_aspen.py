"""What `aspen` does without a daemon: help, completion, and the refusal of wrong usage."""

from pathlib import Path

import pytest
from click.shell_completion import ShellComplete

from aspenfs.cli.aspen import COMMANDS, aspen
from aspenfs.host import installed
from tests.support.control.calling import REFUSED, USAGE, Aspen


def test_every_command_that_a_help_lists_has_a_help(tmp_path: Path) -> None:
    lines = [""]
    for line in lines:  # grows
        text = Aspen(tmp_path)(f"{line} --help")
        assert text.startswith(f"Usage: aspen{line} ")
        rows = text.partition("\nCommands:\n")[2].partition("\n\n")[0].splitlines()
        lines += [f"{line} {row.split()[0]}" for row in rows if row[2] != " "]
    assert {line.strip() for line in lines} > {*COMMANDS, "secrets policy rm"}


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("--version", 0, f"aspen {installed.release()}\n"),
        ("completion bash", 0, "_ASPEN_COMPLETE"),
        ("stauts", USAGE, "No such command 'stauts'"),
        ("check --cluster --offline", USAGE, "without --offline"),
        ("check --repair", USAGE, "--repair needs --offline"),
        ("check --offline", REFUSED, "no node here"),
        ("kv ls --long --json", USAGE, "--long is for people"),
        ("kv watch --exact", USAGE, "--exact needs a key"),
        ("lock a/../b true", USAGE, "use a name like"),
        ("lock --ttl 500ms a true", USAGE, "the shortest is"),
        ("join - mnt", REFUSED, "ticket"),
        ("forge gc app --prune soon", USAGE, "is not a time like"),
        ("forge check app main tests", USAGE, "a report needs"),
        ("forge mirror app --stop --prune", USAGE, "--stop takes no"),
        ("forge mirror app --push", USAGE, "--push needs an address"),
        ("forge token root", USAGE, "not root"),
        ("issue comment app 1", USAGE, "give the comment"),
        ("issue comment app 1 -m text -F -", USAGE, "not both"),
        ("issue comment app 1 -F /dev/zero", REFUSED, "/dev/zero: more than"),
        ("issue edit app 1", USAGE, "give --title"),
        ("kv txn --file /dev/zero", REFUSED, "a transaction of more than"),
        ("secrets sops decrypt --input-type json /dev/zero", REFUSED, "/dev/zero: more than"),
        ("secrets sops edit --input-type json -", USAGE, "stdin can not be edited"),
    ],
)
def test_answers_that_need_no_daemon(tmp_path: Path, line: str, code: int, text: str) -> None:
    assert text in Aspen(tmp_path / "none")(line, code)


@pytest.mark.parametrize("line", ["kv get", "secrets get", "member remove", "issue show"])
def test_completion_without_a_daemon_offers_nothing(tmp_path: Path, line: str) -> None:
    shell = ShellComplete(aspen, {}, "aspen", "_ASPEN_COMPLETE")
    assert shell.get_completions(["--state-dir", str(tmp_path), *line.split()], "a") == []
