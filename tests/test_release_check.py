"""`tools/stress release` and `search`: their steps are valid, keep to the time limit, and hide no failure."""

import shlex
from pathlib import Path

import pytest

from tests.support import history
from tests.support.mount.fleets import LAYOUTS
from tests.support.waiting import NEVER_S
from tools.harness import steps
from tools.harness.dispatch import ROOT, load
from tools.harness.steps import Result, Steps
from tools.stress_runs import release, search


def parsed_stress_runs(commands):
    for tool, *words in map(shlex.split, commands.values()):
        if tool == "tools/stress":
            arguments, rest = load("stress", words[0])[1].parse_known_args(words[1:])
            assert [word for word in rest if not (ROOT / word).exists()] == []
            yield words[0], getattr(arguments, "seeds", None) or getattr(arguments, "seed", None)


def test_each_test_file_is_in_exactly_one_step_of_the_search_or_in_one_for_each_layout():
    named = [
        ROOT / word for word in " ".join(search.all_steps(1).values()).split() if word.startswith("tests/")
    ]
    files = [file for path in named for file in (path.rglob("test_*.py") if path.is_dir() else [path])]
    repeated = [ROOT / search.BY_LAYOUT] * (len(LAYOUTS) - 1)
    assert sorted(files) == sorted([*ROOT.glob("tests/**/test_*.py"), *repeated])


def test_the_stress_runs_know_their_options_and_only_the_search_draws_seeds():
    assert [*parsed_stress_runs(release.STEPS)] == [*parsed_stress_runs(release.STEPS)]
    assert [*parsed_stress_runs(search.all_steps(1))] != [*parsed_stress_runs(search.all_steps(1))]


def test_a_run_goes_on_after_a_failure_and_leaves_out_no_tests(tmp_path, monkeypatch):
    monkeypatch.setenv("ASPEN_TEST_NODES", "1")
    monkeypatch.delenv("ASPEN_TEST_EVERYTHING", raising=False)
    commands = {"bad": "false", "whole": 'test "$ASPEN_TEST_EVERYTHING,$ASPEN_TEST_NODES" = 1,'}
    run = Steps(commands, tmp_path, NEVER_S, grace_s=0)
    run.run(commands, jobs=1)
    assert run.results == {"bad": Result.FAILED, "whole": Result.PASSED}


def test_the_time_limit_ends_all_steps_and_keeps_their_findings(tmp_path):
    commands = {
        "tidy": f"sh -c 'trap \"> {tmp_path}/tidied; exit 0\" INT; sleep 600'",
        "deaf": f"sh -c 'trap \"\" INT; echo $$ > {tmp_path}/pid; exec sleep 600'",
        "found": "sh -c 'echo FIND\\ING; exec sleep 600'",
        "late": "true",
    }
    run = Steps(commands, tmp_path, seconds=6, grace_s=3)
    run.run(commands, jobs=3)
    assert [*run.results.values()] == [Result.STOPPED, Result.STOPPED, Result.FAILED, Result.NOT_STARTED]
    assert (tmp_path / "tidied").exists()
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()


@pytest.mark.parametrize(
    ("command", "seconds", "codes"),
    [("true", NEVER_S, [0, 0]), ("false", NEVER_S, [1, 1]), ("true", 0, [1, 0])],
)
def test_a_step_without_time_fails_the_check_but_not_the_search(
    tmp_path, monkeypatch, command, seconds, codes
):
    monkeypatch.setattr(steps, "prepare", lambda *_: Steps({"life": command}, tmp_path, seconds, grace_s=0))
    monkeypatch.setattr(history, "is_complete", lambda: True)
    runs = load("stress", "release"), load("stress", "search")
    assert [module.run(parser.parse_args(["life"])) for module, parser in runs] == codes


def test_the_check_fails_without_a_released_commit(monkeypatch, capsys):
    monkeypatch.setitem(history.COMMITS, "0.1.0", "1" * 40)
    monkeypatch.setattr(steps, "prepare", lambda *_: pytest.fail("the check has begun"))
    module, parser = load("stress", "release")
    with pytest.raises(SystemExit):
        module.run(parser.parse_args([]))
    assert "git fetch --unshallow" in capsys.readouterr().err
