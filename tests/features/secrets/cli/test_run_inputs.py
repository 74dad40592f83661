"""When the inputs of `aspen run` count as changed. Each pause between two polls runs one step of a script."""

import os
import subprocess
from pathlib import Path

import pytest

from aspenfs.console.output import Failure
from aspenfs.features.secrets.cli.run.inputs import Inputs
from aspenfs.features.secrets.cli.run.variables import Secret
from aspenfs.features.secrets.cli.run.working_directory import watched_name
from tests.support.failing_stat import failing_stat


def changes(tmp_path, *steps):
    """Returns the pauses up to the first change. A step maps files to texts, links' targets, or None."""
    left, pauses = iter(steps), []

    def apply(step):
        for name, text in step.items():
            if text is None:
                (tmp_path / name).unlink()
            elif isinstance(text, Path):
                (tmp_path / name).unlink(missing_ok=True)
                (tmp_path / name).symlink_to(text)
            else:
                (tmp_path / name).write_text(text)
                os.utime(tmp_path / name, (len(pauses), len(pauses)))

    def sleep(seconds):
        pauses.append(seconds)
        apply(next(left))

    (tmp_path / "tls").mkdir(exist_ok=True)
    apply({"secret": '{"A": "1"}', "cert": "1", "tls/key": "1"})
    inputs = Inputs([Secret(f"{tmp_path}/secret")], [f"{tmp_path}/cert", f"{tmp_path}/tls"], sleep)
    inputs.next(inputs.first(waits=False))
    return pauses


def test_a_certificate_and_its_key_are_one_change(tmp_path):
    assert len(changes(tmp_path, {"cert": "2"}, {"tls/key": "2"}, {})) == 3


def test_the_same_content_and_an_editors_file_are_no_change(tmp_path):
    same = {"secret": '{ "A": "1" }', "cert": "1", "tls/.key.swp": "1", "tls/key~": "1", "tls/key.bak": "1"}
    assert len(changes(tmp_path, same, {}, {}, {"tls/new": "1"}, {})) == 5


def test_a_file_that_never_rests_still_counts(tmp_path):
    assert len(changes(tmp_path, *({"cert": f"v{number}"} for number in range(99)))) == 10


def test_changes_wait_for_an_unusable_secret_which_is_polled_ever_less_often(tmp_path, capsys):
    nul = {"secret": '{"A": "\\u0000"}'}
    pauses = changes(
        tmp_path, {"secret": None, "cert": "2"}, *[{}] * 20, nul, {}, {"secret": '{"A": "1"}'}, {}
    )
    assert (len(pauses), pauses[0], pauses[20], pauses[-1]) == (25, 1, 60, 1)
    reports = capsys.readouterr().err
    assert (reports.count("No such file"), reports.count("NUL")) == (13, 1)  # about once a minute


@pytest.mark.parametrize("text", ["", "\n", "{}", '{"A": "2",}', '\ufeff{"A": 2', "A=2\r\n", "null"])
def test_a_secret_without_its_fields_is_reported_each_minute_until_it_is_mended(tmp_path, capsys, text):
    assert changes(tmp_path, {"secret": text}, *[{}] * 70, {"secret": '{"B": "2"}'}, {}) == [1] * 73
    assert capsys.readouterr().err.count("has lost all its fields") == 2


def test_a_switched_link_is_a_change_but_a_broken_one_holds_changes_back(tmp_path):
    for name in ("tls", "one", "two"):
        (tmp_path / name).mkdir()
    (tmp_path / "tls/current").symlink_to("../one")
    steps = (
        {"one/log": "1"},
        {},
        {"tls/current": Path("../typo")},
        {},
        {},
        {"tls/current": Path("../two")},
        {},
    )
    assert len(changes(tmp_path, *steps)) == len(steps)


def test_a_skipped_entry_is_reported_once_and_counts_when_it_can_be_read(tmp_path, capsys):
    assert len(changes(tmp_path, {"tls/link": Path("../later")}, *[{}] * 6, {"later": "1"}, {})) == 9
    assert capsys.readouterr().err.count("is skipped") == 1


@pytest.mark.parametrize(
    ("text", "how", "advice"),
    [
        ('{"user": "a", "password": "hush"}', {"variable": "PGPASSWORD"}, ".d/FIELD"),
        ("A=hush\nB=2\n", {"variable": "A"}, "--env-file"),
        ("", {"variable": "A"}, "is empty"),
        ("# hush\n", {"is_env_file": True}, "no variables"),
        ("A=$hush\n", {"is_env_file": True}, "line 1"),
        ('{"A": "hush", "B": "hush\\n"}', {}, "B ends with a newline"),
        ("-----BEGIN\nhush\n", {"variable": "A"}, ""),
        ('{"type": "a", "key": "hush"}\n', {"variable": "CREDENTIALS"}, ""),
        ('{"A": "hush"}', {}, ""),
        ("hush==", {"variable": "A"}, ""),
        ('{"type": "a", "key": "hush"}', {"variable": "CREDENTIALS"}, ""),
        ("A=hush\nB=${A}", {"is_env_file": True}, ""),
    ],
)
def test_only_an_input_of_doubtful_use_gets_advice(tmp_path, capsys, text, how, advice):
    (tmp_path / "input").write_text(text)
    Inputs([Secret(f"{tmp_path}/input", **how)], []).first(waits=False)
    said = capsys.readouterr().err
    assert advice in said if advice else not said
    assert "hush" not in said


@pytest.mark.parametrize(
    ("text", "variable", "advice"),
    [
        ("A=hush\n", "", "--env-file"),
        ("hush", "", "--env NAME="),
        ('{"A": "hush",}', "", "valid JSON"),
        ("", "", "--env NAME="),
        ("{}", "", "--env NAME="),
        ("hush\n", "A", "without the newline"),
        ("\n", "A", "without the newline"),
        ("A=hush\n", "A", "--env-file"),
        ('{"exact": "hush\\n"}\n', "A", "input.d/exact"),
    ],
)
def test_an_input_that_gives_wrong_variables_is_refused(tmp_path, text, variable, advice):
    (tmp_path / "input").write_text(text)
    with pytest.raises(Failure) as refusal:
        Inputs([Secret(f"{tmp_path}/input", variable)], []).first(waits=False)
    assert advice in refusal.value.advice
    assert "hush" not in refusal.value.message + refusal.value.advice


def test_no_command_is_printed_that_would_drop_a_nul(tmp_path):
    (tmp_path / "input").write_bytes(b"a\0b\n")
    with pytest.raises(Failure, match="NUL"):
        Inputs([Secret(f"{tmp_path}/input", "A")], []).first(waits=False)


@pytest.mark.parametrize("end", [b"\n", b"\r\n"])
def test_the_printed_command_removes_only_the_line_end_of_a_file(tmp_path, end):
    file = tmp_path / "it's mine"
    file.write_bytes(b" a\\n%s " + end)
    inputs = Inputs([Secret(str(file), "A")], [])
    with pytest.raises(Failure) as refusal:
        inputs.first(waits=False)
    for _ in range(2):
        subprocess.run(["sh", "-c", refusal.value.advice.splitlines()[1]], check=True)
        assert inputs.first(waits=False).variables == {b"A": b" a\\n%s "}


@pytest.mark.parametrize(
    "broken", [b"", b"# note\n", b'A="hush', b"A=${hush}", b"A=\xe4", b'{"A": "x=1"}', b"A=hush\nsops_mac=x"]
)
def test_a_broken_env_file_is_held_back_until_it_is_mended(tmp_path, capsys, broken):
    file = tmp_path / ".env"
    file.write_text("A=1")
    steps = iter([broken, None, None, "A=2\r\nB=${A}$x".encode("utf-8-sig"), None])

    def sleep(_):
        if (content := next(steps)) is not None:
            file.write_bytes(content)

    inputs = Inputs([Secret(str(file), is_env_file=True)], [], sleep)
    assert inputs.next(inputs.first(waits=False)).variables == {b"A": b"2", b"B": b"2$x"}
    held, warned = capsys.readouterr().err.splitlines()
    assert "keeps running" in held
    assert "hush" not in held
    assert "line 2" in warned


def test_references_see_env_and_earlier_files_and_follow_them(tmp_path):
    common, own, password = (tmp_path / name for name in ("common", "own", "password"))
    common.write_text("HOST=db\nWHO=all\nP=weak")
    own.write_text("P=changeme\nWHO=app\nURL=${WHO}:${P}@${HOST:-default}")
    password.write_bytes(b"\xff${WHO}")
    files = [Secret(str(one), is_env_file=True) for one in (common, own)]
    inputs = Inputs([*files, Secret(str(password), "P")], [])
    state = inputs.first(waits=False)
    assert state.variables[b"URL"] == b"app:\xff${WHO}@db"
    password.write_text("new")
    common.write_text("HOST=other")
    assert inputs.read(state).variables[b"URL"] == b"app:new@other"


def test_a_huge_file_is_refused_with_the_limit(tmp_path):
    (tmp_path / "huge").write_bytes(b"#" * (5 << 20))
    with pytest.raises(Failure, match="the limit is 4 MiB"):
        Inputs([Secret(f"{tmp_path}/huge", is_env_file=True)], []).first(waits=False)


@pytest.mark.parametrize("option", ["", "--watch", "--env-file"])
def test_an_env_file_in_a_watched_folder_is_reported_unless_it_is_followed(tmp_path, capsys, option):
    (tmp_path / "my app/venv/.env").mkdir(parents=True)
    file = tmp_path / "my app/.env"
    file.write_text("A=1")
    secrets = [Secret(str(file), is_env_file=True)] if option == "--env-file" else []
    watched = [str(file)] if option == "--watch" else []
    Inputs(secrets, [str(tmp_path), *watched]).first(waits=False)
    advice = [line.partition(" add ")[2] for line in capsys.readouterr().err.splitlines()]
    assert advice == ([] if option else [f"--watch '{file}'"])


@pytest.fixture
def current(tmp_path, monkeypatch):
    """A link to the first of two equal releases, in which the test runs."""
    for release in "one", "two":
        (tmp_path / release / "app").mkdir(parents=True)
        (tmp_path / release / "conf").touch()
    (tmp_path / "current").symlink_to("one")
    monkeypatch.chdir(tmp_path / "current/app")
    return tmp_path / "current"


@pytest.mark.parametrize("watched", ["{}", "{}/", "{}/conf", "../../current"])
def test_the_working_directory_follows_a_link_and_its_removal_is_a_change(tmp_path, current, watched):
    inputs = Inputs([], [watched.format(current)])
    first = inputs.first(waits=False)
    current.unlink()
    current.symlink_to("two")
    assert inputs.read(first).directory.real == f"{tmp_path}/two/app"
    assert inputs.read(first).has_values_of(first)
    (tmp_path / "one/app").rmdir()
    assert not inputs.read(first).has_values_of(first)
    (tmp_path / "two/app").rmdir()
    with pytest.raises(FileNotFoundError):
        inputs.read(first)


def test_a_link_to_the_working_directory_is_preferred_to_its_own_name(current):
    assert watched_name([".", str(current)]) == f"{current}/app"


@pytest.mark.parametrize("watched", ["{}/live", "{}/live/conf", "{}", ".", "conf"])
def test_the_working_directory_follows_a_watched_folder_that_is_replaced(tmp_path, monkeypatch, watched):
    for release in "live", "new":
        (tmp_path / release).mkdir()
        (tmp_path / release / "conf").write_text(release)
    monkeypatch.chdir(tmp_path / "live")
    inputs = Inputs([], [watched.format(tmp_path)])
    first = inputs.first(waits=False)
    (tmp_path / "live").rename(tmp_path / "old")
    (tmp_path / "new").rename(tmp_path / "live")
    inputs.read(first).directory.enter()
    assert Path("conf").read_text() == "new"


def test_a_link_that_an_outage_hides_is_not_taken_for_a_directory(current):
    with failing_stat(current), pytest.raises(OSError, match="timed out"):
        watched_name([str(current)])


def test_a_link_inside_a_watched_folder_cannot_move_the_program(tmp_path, current, capsys):
    assert Inputs([], [str(tmp_path)]).first(waits=False).directory.by_name == f"{tmp_path}/one/app"
    assert "will always start in" in capsys.readouterr().err
