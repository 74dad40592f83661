"""tools/mutants, on a small project of its own: faults that tests catch, miss, and cannot judge."""

import re
import shutil
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.sizes import long_only
from tests.support.waiting import wait_for

TOOL = Path(__file__).resolve().parents[1] / "tools" / "mutants"
PRODUCT = "def double(n: int) -> int:\n    return n * 2\n\n\ndef triple(n: int) -> int:\n    return n * 3\n"
TESTS = """from product import double, triple


def test_double():
    assert double(2) == 4


def test_triple():
    assert triple(0) == 0


def test_that_fails():
    assert double(1) == 3
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Its test file is not committed yet."""
    (tmp_path / "tools").mkdir()
    shutil.copy(TOOL, tmp_path / "tools" / "mutants")
    (tmp_path / "tests" / "mutants").mkdir(parents=True)
    (tmp_path / "product.py").write_text("")
    (tmp_path / "pytest.ini").write_text("[pytest]\npythonpath = .\n")
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    subprocess.run(["git", "add", "."], cwd=tmp_path, check=True)
    (tmp_path / "product.py").write_text(PRODUCT)
    (tmp_path / "tests" / "test_product.py").write_text(TESTS)
    return tmp_path


def mutants(project: Path, *arguments: str) -> tuple[int, list[str]]:
    """The exit code, and the first word of each line."""
    done = subprocess.run(
        [sys.executable, project / "tools" / "mutants", *arguments],
        cwd="/",
        capture_output=True,
        text=True,
        check=False,
    )
    assert not done.stderr, done.stderr
    return done.returncode, [line.split()[0] for line in done.stdout.splitlines()][:-1]


def fault(old: str, new: str, test: str = "test_double", file: str = "product.py") -> str:
    return f"""
[[mutant]]
fault = "{old} becomes {new}"
file = "{file}"
old = '''{old}'''
new = '''{new}'''
tests = "tests/test_product.py::{test}"
"""


@long_only
def test_a_fault_is_caught_or_missed_and_the_project_stays_as_it_is(project: Path) -> None:
    (project / "tests/mutants/a.toml").write_text(fault("n * 2", "n + 2") + fault("n * 2", "n * 4"))
    (project / "tests/mutants/b.toml").write_text(fault("n * 3", "n * 4", "test_triple"))
    assert mutants(project, "--jobs", "2") == (1, ["missed", "caught", "missed"])
    assert mutants(project, "a", "--only", "becomes 4") == (0, ["caught"])
    assert (project / "product.py").read_text() == PRODUCT


@long_only
def test_a_fault_that_shows_nothing_is_broken(project: Path) -> None:
    (project / "tests/mutants/a.toml").write_text(
        fault("n * 5", "n * 4")  # is not there
        + fault("return", "pass")  # twice
        + fault("n * 2", "n * 2")  # no change
        + fault("n * 2", "n * (2")  # no Python
        + fault("n * 2", "m * 2")  # no such name
        + fault("def double", "def twice")  # the tests do not find it
        + fault("n * 2", "n * 4", "test_that_fails")  # which fails anyway
        + fault("n * 2", "n * 4", "test_absent")
        + fault("n * 2", "n * 4", file="absent.py")
    )
    assert mutants(project) == (1, ["broken"] * 9)


@long_only
def test_runs_share_no_temporary_files_and_end_at_an_interruption(project: Path) -> None:
    runs = project / "runs"
    (project / "tests/test_product.py").write_text(
        f"def test_double(tmp_path):\n    print(tmp_path, file=open('{runs}', 'a'), flush=True)\n"
    )
    (project / "tests/mutants/a.toml").write_text(20 * fault("n * 2", "n * 4"))
    with subprocess.Popen([sys.executable, project / "tools/mutants"]) as tool:
        assert wait_for(lambda: runs.exists() and runs.read_text().count("\n") > 1, 60)
        tool.send_signal(signal.SIGINT)
    paths = runs.read_text().splitlines()
    assert len(set(paths)) == len(paths) < 20
    assert not any(Path(path).exists() for path in paths)


def test_each_fault_of_the_project_still_fits_its_file_and_its_tests():
    root = TOOL.parents[1]
    mutants = [
        mutant
        for path in sorted((root / "tests/mutants").glob("*.toml"))
        for mutant in tomllib.loads(path.read_text())["mutant"]
    ]
    assert mutants
    assert not [
        (mutant["file"], mutant["fault"])
        for mutant in mutants
        if (root / mutant["file"]).read_text().count(mutant["old"]) != 1
        or not all((root / path).exists() for path in re.findall(r"tests/[\w/.]+", mutant["tests"]))
    ]
