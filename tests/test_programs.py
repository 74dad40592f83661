"""A missing program costs only the tests that need it (`tests/support/programs.py`)."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
SAMPLE = """
import subprocess
import pytest
from tests.support.machine import leave_out_for

@pytest.fixture(scope="module")
def shared():
    subprocess.run(["zbarimg"], check=True)

def test_by_fixture(shared): pass
def test_by_the_same_fixture(shared): pass
def test_by_a_quiet_script(): assert subprocess.getoutput("jq -n 1 2> /dev/null") == "1"
def test_by_a_helper(): leave_out_for("the object store weed")
def test_that_needs_nothing(): pass
def test_with_a_fault(): assert 1 == 2
"""


@pytest.fixture
def run_sample(tmp_path):
    """Runs SAMPLE where the PATH has all of /usr/bin but two programs, and returns the lines of pytest."""
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    (tmp_path / "bin").mkdir()
    for name in set(os.listdir("/usr/bin")) - {"jq", "zbarimg"}:
        (tmp_path / "bin" / name).symlink_to(f"/usr/bin/{name}")

    def run(*options, everything=""):
        plugins = "-p", "tests.support.machine", "-p", "tests.support.programs"
        environment = {
            "PATH": str(tmp_path / "bin"),
            "PYTHONPATH": str(ROOT),
            "ASPEN_TEST_LACKING": "[]",
            "ASPEN_TEST_EVERYTHING": everything,
        }
        command = [sys.executable, "-m", "pytest", "-q", *plugins, *options]
        process = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
        return process.stdout.splitlines()

    return run


@pytest.mark.parametrize("workers", ["0", "2"])
def test_the_last_lines_count_what_was_left_out_and_a_fault_still_fails(run_sample, workers):
    *lines, totals = run_sample("-n", workers)
    assert totals.startswith("1 failed, 1 passed, 4 left out in ")
    assert set(lines[-4:-1]) == {
        "left out: 2 tests need zbarimg (Debian's package zbar-tools)",
        "left out: 1 test needs jq (Debian's package jq)",
        "left out: 1 test needs the object store weed",
    }


def test_a_run_of_everything_fails_for_each_missing_program(run_sample):
    assert run_sample(everything="1")[-1].startswith("3 failed, 1 passed, 2 errors in ")
