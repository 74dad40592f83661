"""`tools/mutants --generate`: the faults that it makes, and whole runs on a small project of its own."""

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tools.mutation import guard_calls, survivors
from tools.mutation.campaign import CALLERS, CAUGHT, GUARDS, Campaign, Target
from tools.mutation.faults import SWITCH_MODULE, add_switches
from tools.mutation.forks import Outcome, Result

ROOT = Path(__file__).resolve().parents[1]
PRODUCT = """def is_expired(age, is_pinned):
    return age > 7 and not is_pinned


def count_down(number):
    while number > 0:
        number -= 1


def untested(name):
    return name == "root"
"""
TESTS = """import os, subprocess, sys, tempfile, threading
from product import count_down, is_expired


def test_slow():
    threading.Event().wait(0.2)
    assert is_expired(30, False)


def test_quick():
    assert is_expired(8, False)


def test_in_another_process():
    script = "import product; assert not product.is_expired(1, False)"
    subprocess.run([sys.executable, "-c", script], check=True)


def test_that_fails():
    assert is_expired(7, True)


def test_count_down():
    daemon = subprocess.Popen(["setsid", "sleep", "1000"])
    with open(os.environ["LEFTOVERS"], "a") as file:
        print(daemon.pid, tempfile.mkdtemp(), file=file)
    count_down(0)
"""
ENTRANCES = """from functools import partial
from aspenfs.state_machine.clocks.cluster_time import run_deletions


def write(headroom):
    headroom.admit()


def copy(headroom):
    if headroom:
        headroom.admit()


def read(authorizer):
    authorizer.require("read")


def expire(clock, work):
    return partial(run_deletions, clock)(work)


def prune(clock, work):
    return run_deletions(clock, work)


def remove(jobs):
    with jobs.admit():
        pass
"""
CLUSTER_TIME = """class ClusterClock:
    time_ns = monotonic_ns = int


def run_deletions(clock, work):
    return None if isinstance(clock, ClusterClock) else work()
"""
ENTRANCE_TESTS = """from unittest.mock import Mock
import pytest
from aspenfs.state_machine.clocks import cluster_time
from aspenfs import entrances


def test_full():
    with pytest.raises(OSError):
        entrances.write(Mock(admit=Mock(side_effect=OSError)))
    entrances.copy(Mock())
    with pytest.raises(OSError):
        entrances.remove(Mock(admit=Mock(side_effect=OSError)))


def test_time():
    assert entrances.expire(cluster_time.ClusterClock(), lambda: 1) is None
    assert entrances.prune(Mock(), lambda: 1) == 1
"""


@pytest.fixture
def project(tmp_path):
    root = tmp_path / "project"
    shutil.copytree(ROOT / "tools/mutation", root / "tools/mutation")
    shutil.copy(ROOT / "tools/mutants", root / "tools")
    (root / "tests").mkdir()
    (root / GUARDS).write_text('"product.py" = ["tests"]\n')
    (root / "product.py").write_text(PRODUCT)
    (root / "tests/test_product.py").write_text(TESTS)
    subprocess.run(["git", "init", "-q"], cwd=root, check=True)
    return root


def generate(project, *arguments):
    """Returns the exit code and the lines of the output."""
    settings = {"LEFTOVERS": str(project.parent / "leftovers"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, project / "tools/mutants", "--generate", *arguments],
        env=os.environ | settings,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert (project / "product.py").read_text() == PRODUCT
    return done.returncode, [line for line in done.stdout.splitlines() if line]


def changes(statement):
    _, faults = add_switches("a.py", f"async def function():\n    {statement}", 1)
    return [fault.change.replace("`", "") for fault in faults]


def test_each_condition_is_negated_and_dropped_and_each_boundary_moves():
    assert changes("if a: pass") == ["a is negated", "a is always true", "a is always false"]
    assert changes("while a: pass") == ["a is negated", "a is always false"]
    assert changes("[x for x in y if a or not await b]") == [
        *("a is negated", "a is always false"),
        *("await b is negated", "await b is always true"),
    ]
    assert changes("return a < b >= c")[3:] == [
        "a < b >= c becomes a <= b >= c",
        "a < b >= c becomes a < b > c",
    ]
    assert changes("assert a < b") == changes("return size or 0") == changes("while True: pass") == []


def test_a_run_finds_the_survivors_and_a_hanging_test_leaves_nothing_behind(project):
    code, lines = generate(project)
    test = "tests/test_product.py::test"
    assert lines == [
        f"unusable  {test}_that_fails fails without a fault, too",
        f"caught  product.py:2  `age > 7` is negated  {test}_quick",
        f"caught  product.py:2  `age > 7` is always true  {test}_in_another_process",
        "missed  product.py:2  `age > 7` becomes `age >= 7`  (no test has such a case)",
        f"caught  product.py:2  `is_pinned` is negated  {test}_quick",
        "missed  product.py:2  `is_pinned` is always false  (no test has such a case)",
        f"caught  product.py:6  `number > 0` is negated  {test}_count_down hangs",
        "missed  product.py:6  `number > 0` is always false  (no test has such a case)",
        "missed  product.py:6  `number > 0` becomes `number >= 0`  (tests that pass with it: 1)",
        "unreached  product.py:11",
        "product.py: 11 generated, 4 caught, 4 missed, 3 unreached, 0 untried",
        "new survivor  product.py:2  `age > 7` becomes `age >= 7`",
        "new survivor  product.py:2  `is_pinned` is always false",
        "new survivor  product.py:6  `number > 0` is always false",
        "new survivor  product.py:6  `number > 0` becomes `number >= 0`",
        "new survivor  product.py:11  `name == 'root'` is negated",
        "new survivor  product.py:11  `name == 'root'` is always true",
        "new survivor  product.py:11  `name == 'root'` is always false",
    ]
    assert code == 1
    leftovers = (project.parent / "leftovers").read_text().splitlines()
    assert len(leftovers) == 4  # the first run, two faults, and the run that confirms the hang
    for pid, directory in map(str.split, leftovers):
        assert not Path("/proc", pid).exists()
        assert not Path(directory).exists()


def test_a_slow_shared_fixture_costs_one_hang_and_not_one_for_each_test(monkeypatch):
    _, (fault, *_) = add_switches("product.py", PRODUCT, 1)
    tests = [Mock(nodeid=f"test_file.py::test_{number}") for number in range(10)]
    fixture_s, hung = 20, []

    def run(limits_s, fault_number):
        first = next(iter(limits_s))
        if fault_number == switch.NO_FAULT:
            marks = [(fault.number, switch.DIFFERS)]
            return [Result(test, Outcome.PASSED, fixture_s * (test is first), marks) for test in limits_s]
        if limits_s[first] < fixture_s:
            hung.append(first)
            return [Result(first, Outcome.HUNG)]
        return [Result(first, Outcome.FAILED)]

    switch = SimpleNamespace(NO_FAULT=0, DIFFERS=2)
    monkeypatch.setitem(sys.modules, SWITCH_MODULE, switch)
    monkeypatch.setattr("tools.mutation.campaign.Forks", lambda *_: SimpleNamespace(run=run))
    campaign = Campaign([Target("product.py", [fault], ["test_file.py"])], Path(), 0)
    campaign.pytest_runtestloop(SimpleNamespace(testsfailed=0, items=tests))
    assert (campaign.verdicts, len(hung)) == ({fault: CAUGHT}, 1)


def test_a_guard_is_known_by_its_name_and_receiver():
    assert changes("await self._chunks.headroom.admit()") == [
        "the guard await self._chunks.headroom.admit() is dropped"
    ]
    assert changes("decide(a).require()") == ["the guard decide(a).require() is dropped"]
    assert changes("self._check_reader(a)") == ["the guard self._check_reader(a) is dropped"]
    assert changes("with a, self.jobs.admit(b): pass") == ["the guard self.jobs.admit(b) is dropped"]
    assert changes("session.admit()") == changes("compared = await compared(a)") == []
    assert changes("with admission.admit() as place: pass") == []


def test_the_calls_of_guards_are_dropped_in_a_file_that_gets_no_other_faults(project):
    (project / "aspenfs/state_machine/clocks").mkdir(parents=True)
    (project / "aspenfs/__init__.py").touch()
    (project / "aspenfs/entrances.py").write_text(ENTRANCES)
    (project / "aspenfs/state_machine/clocks/cluster_time.py").write_text(CLUSTER_TIME)
    (project / "tests/test_entrances.py").write_text(ENTRANCE_TESTS)
    (project / GUARDS).write_text(f'[{CALLERS}]\n"aspenfs" = ["tests/test_entrances.py"]\n')
    code, lines = generate(project)
    test = "tests/test_entrances.py::test"
    assert lines[:7] == [
        f"caught  aspenfs/entrances.py:6  the guard `headroom.admit()` is dropped  {test}_full",
        "missed  aspenfs/entrances.py:11  the guard `headroom.admit()` is dropped  (no test has such a case)",
        f"caught  aspenfs/entrances.py:19  the guard `run_deletions` is dropped  {test}_time",
        "missed  aspenfs/entrances.py:23  the guard `run_deletions` is dropped  (no test has such a case)",
        f"caught  aspenfs/entrances.py:27  the guard `jobs.admit()` is dropped  {test}_full",
        "unreached  aspenfs/entrances.py:15",
        "aspenfs/entrances.py: 6 generated, 3 caught, 2 missed, 1 unreached, 0 untried",
    ]
    assert code == 1


def test_a_seed_repeats_its_sample_and_the_time_limit_is_no_failure(project):
    sample = "product.py:2", "--sample", "3", "--seed", "1"
    _, lines = generate(project, *sample)
    assert any(line.startswith("product.py: 3 generated") for line in lines)
    _, again = generate(project, *sample)
    assert [line.split("  ")[:3] for line in again] == [line.split("  ")[:3] for line in lines]
    code, lines = generate(project, *sample, "--minutes", "1e-9")
    assert (code, lines[-1]) == (0, "product.py: 3 generated, 0 caught, 0 missed, 0 unreached, 3 untried")


def test_only_a_survivor_that_is_not_recorded_fails_a_run(project):
    untried = "product.py  untested  `name == 'root'` is negated"
    caught = "product.py  is_expired  `age > 7` is negated"
    gone = "product.py  is_expired  `age > 6` is negated"
    (project / survivors.SURVIVORS).write_text(f"{untried}\n{caught}\n{gone}\n")
    assert generate(project, "product.py:2", "--only", "age", "--record")[0] == 0
    assert survivors.read(project) == dict.fromkeys(
        (untried, "product.py  is_expired  `age > 7` becomes `age >= 7`"), survivors.UNREAD
    )
    code, lines = generate(project, "product.py:2")
    assert code == 1
    assert [line for line in lines if line.startswith("new survivor")] == [
        "new survivor  product.py:2  `is_pinned` is always false"
    ]


def test_recording_keeps_the_notes_of_tried_and_untried_survivors(project):
    _, (tried, untried, new, *_) = add_switches("product.py", PRODUCT, 1)
    notes = {survivors.entry_of(tried): "it saves time", survivors.entry_of(untried): "it changes a word"}
    (project / survivors.SURVIVORS).write_text("".join(f"{entry}  # {notes[entry]}\n" for entry in notes))
    survivors.record(project, [tried, new], [tried, new])
    assert survivors.read(project) == notes | {survivors.entry_of(new): survivors.UNREAD}


def test_equal_conditions_of_one_function_have_entries_of_their_own():
    _, faults = add_switches("a.py", "def function():\n    if a: pass\n    if a: pass", 1)
    assert len(set(map(survivors.entry_of, faults))) == len(faults) == 6


def test_a_path_outside_the_copy_is_refused(project):
    code, (message,) = generate(project, str(project / "product.py"))
    assert code == 1
    assert "relative to the project's root" in message


def test_the_listed_guards_and_their_tests_exist():
    guards = tomllib.loads((ROOT / GUARDS).read_text())
    guards |= guards.pop(CALLERS)
    names = [*guards, *(test for tests in guards.values() for test in tests)]
    assert guards
    assert not [name for name in names if not (ROOT / name).exists()]


def test_no_listed_guard_has_been_renamed():
    package = "".join(path.read_text() for path in ROOT.glob("aspenfs/**/*.py"))
    names = guard_calls.REFUSING_GUARDS | guard_calls.CLOCK_GUARDS
    assert not [name for name in names if name.removeprefix("(") + "(" not in package]
