"""`tools/stress release`: it leaves out no test, hides no failure, and continues after an interruption."""

import shlex
import time
from types import SimpleNamespace

import pytest

from tests.support.mount.fleets import LAYOUTS
from tests.support.waiting import pause
from tools.harness.dispatch import ROOT, load
from tools.stress_runs import release
from tools.stress_runs.release import STRESS_RUNS, Check, all_steps


def test_each_test_file_is_in_exactly_one_step_or_in_one_for_each_layout():
    named = [
        ROOT / word for step in all_steps().values() for word in step.split() if word.startswith("tests/")
    ]
    files = [file for path in named for file in (path.rglob("test_*.py") if path.is_dir() else [path])]
    repeated = [ROOT / release.BY_LAYOUT] * (len(LAYOUTS) - 1)
    assert sorted(files) == sorted([*ROOT.glob("tests/**/test_*.py"), *repeated])


def test_the_stress_runs_know_their_options():
    runs = [shlex.split(step) for step in all_steps().values() if step.startswith("tools/stress")]
    assert len(runs) > len(STRESS_RUNS)
    for _, name, *options in runs:
        assert load("stress", name)[1].parse_known_args(options)[1] == []


def test_a_second_run_repeats_only_what_failed_or_was_interrupted(tmp_path, monkeypatch):
    def sleep(seconds):
        if (tmp_path / "begun").exists() and not (tmp_path / "fixed").exists():
            raise KeyboardInterrupt
        pause(seconds)

    def results():
        rows = Check(tmp_path, steps).rows()
        return {name: (row["result"], row["failed attempts"]) for name, row in rows.items()}

    steps = {
        "tests/once": f"mkdir {tmp_path}/once",
        "tests/flaky": f"test -e {tmp_path}/fixed",
        "long": f"sh -c 'test -e {tmp_path}/fixed && exit; > {tmp_path}/begun; exec sleep 20'",
    }
    monkeypatch.setattr(release, "time", SimpleNamespace(**vars(time) | {"sleep": sleep}))
    with pytest.raises(KeyboardInterrupt):
        Check(tmp_path, steps).run(jobs=1)
    assert results() == {"tests": ("passed", 0), "tests/flaky": ("FAILED", 1), "long": ("1 of 1 to run", 0)}
    (tmp_path / "fixed").touch()
    Check(tmp_path, steps).run(jobs=2)
    assert results() == {"tests": ("passed", 0), "tests/flaky": ("passed", 1), "long": ("passed", 0)}
    assert not Check(tmp_path, steps).left()
