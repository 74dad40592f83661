"""Chooses the generated faults and their tests, tries each fault, and prints the verdicts.

It works in a copy of the project, inside one session of pytest. Each test first runs without a fault, which
shows how long it takes and which faults would change a condition or skip a refusal in it. Only those
faults run it again.
"""

import argparse
import importlib
import os
import random
import re
import shutil
import sys
import time
import tomllib
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import chdir
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tools.mutation import guard_calls, survivors
from tools.mutation.faults import SWITCH_MODULE, Fault, add_switches
from tools.mutation.forks import Forks, Outcome, OutOfTime, Result

GUARDS: Final = "tests/guards.toml"
CALLERS: Final = "callers"  # its table with the tests of other files and folders, which call guards
CAUGHT, MISSED, UNREACHED, UNTRIED = VERDICTS = "caught", "missed", "unreached", "untried"
_FIRST_RUN_S: Final = 300  # the limit of a test whose duration is unknown, as in pyproject.toml
# With a fault, a test hangs if it takes so many times as long as without, and these seconds more.
_HANG_FACTOR: Final = 10
_HANG_MARGIN_S: Final = 3
_SLOWER_S: Final = 1  # a test that takes so much longer alone gets a second try after a hang


class Target(NamedTuple):
    """A source file, with the faults to try and the test files that may catch them."""

    file: str
    faults: list[Fault]
    test_files: list[str]


def run(options: argparse.Namespace, project: Path, root: Path, scratch: Path) -> int:
    """Tries the faults in `root`, which is a copy of `project`, and returns the exit code."""
    deadline_s = time.monotonic() + 60 * options.minutes
    with chdir(root):
        targets = _prepare_targets(options)
        # Imports come from the copy, in the daemons that tests start, too.
        sys.path.insert(0, str(root))
        os.environ["PYTHONPATH"] = str(root)
        campaign = Campaign(targets, scratch / "run", deadline_s)
        test_files = sorted({file for target in targets for file in target.test_files})
        settings = ["-qq", "--tb=no", "-p", "no:cacheprovider", "-p", "no:anyio"]
        code = pytest.main([*settings, f"--basetemp={scratch}/run/t", *test_files], plugins=[campaign])
    campaign.print_summary()
    if code != pytest.ExitCode.OK:
        return 2
    survived = [fault for fault, verdict in campaign.verdicts.items() if verdict != CAUGHT]
    if options.record:
        survivors.record(project, campaign.verdicts, survived)
    known = survivors.read(project)
    new = [fault for fault in survived if survivors.entry_of(fault) not in known]
    for fault in new:
        print(f"new survivor  {fault.file}:{fault.line}  {fault.change}")
    return int(bool(new))


def _prepare_targets(options: argparse.Namespace) -> list[Target]:
    """Rewrites the chosen files, and installs their switch. Exits if the command line names nothing."""
    guards = tomllib.loads(Path(GUARDS).read_text(encoding="utf-8"))
    tests_of_callers = guards.pop(CALLERS, {})
    whole_files = dict(map(_parse_place, options.generate or guards))  # each with its chosen lines, if any
    callers = [] if options.generate else guard_calls.possible_callers()
    sources = {}
    fault_count = 0
    chosen = []
    for file in dict.fromkeys([*whole_files, *callers]):
        source = Path(file).read_text(encoding="utf-8")
        sources[file], faults = add_switches(
            file, source, fault_count + 1, changes_conditions=file in whole_files
        )
        lines = whole_files.get(file)
        fault_count += len(faults)
        chosen += [
            fault
            for fault in faults
            if (not lines or fault.line in lines)
            and all(word in fault.change for word in options.only.split())
        ]
    if not chosen:
        sys.exit("there is no such fault")
    if options.sample:
        seed = random.randrange(10**9) if options.seed is None else options.seed
        chosen = random.Random(seed).sample(chosen, min(options.sample, len(chosen)))
        print(f"a sample of {len(chosen)} faults, by --seed {seed}", flush=True)
    # The files stay in the order of the sample, so the time limit does not always cut off the same ones.
    faults_by_file = defaultdict(list)
    for fault in chosen:
        faults_by_file[fault.file].append(fault)
    targets = []
    for file, faults in faults_by_file.items():
        listed_tests = guards[file] if file in guards else _listed_tests(Path(file), tests_of_callers)
        test_files = _test_files(options.tests or listed_tests or _nearby_tests(Path(file)))
        if not test_files:
            sys.exit(f"found no tests for {file}: name some with --tests")
        targets.append(Target(file, sorted(faults, key=lambda fault: fault.line), test_files))
        Path(file).write_text(sources[file], encoding="utf-8")
    _install_switch(fault_count)
    return targets


def _parse_place(place: str) -> tuple[str, set[int]]:
    """Splits FILE or FILE:LINE,LINE."""
    match = re.fullmatch(r"(.+\.py)(?::(\d+(?:,\d+)*))?", place)
    if match is None or not Path(match[1]).is_file():
        sys.exit(f"{place}: expected a Python file of the project, as FILE or FILE:LINE,LINE")
    return _inside_copy(match[1]), set(map(int, re.findall(r"\d+", match[2] or "")))


def _inside_copy(name: str) -> str:
    """Returns the plain form of a path. Exits if it leads out of the copy, perhaps to the working tree."""
    path = Path(name).resolve()
    if not path.is_relative_to(Path.cwd()) or not path.exists():
        sys.exit(f"{name}: expected a path that exists, relative to the project's root")
    return str(path.relative_to(Path.cwd()))


def _test_files(names: Sequence[str]) -> list[str]:
    paths = [Path(_inside_copy(name)) for name in names]
    return [str(file) for path in paths for file in (path.rglob("test_*.py") if path.is_dir() else [path])]


def _listed_tests(source: Path, tests_by_path: Mapping[str, list[str]]) -> list[str]:
    """Returns the tests that are listed for a file, or else for the nearest folder above it."""
    for path in map(str, (source, *source.parents)):
        if path in tests_by_path:
            return tests_by_path[path]
    return []


def _nearby_tests(source: Path) -> list[str]:
    """Returns the tests in the folder that mirrors the source's, and those that import it without a mount."""
    folders = (Path("tests", *parent.parts[1:]) for parent in source.parents if len(parent.parts) > 1)
    mirror = [str(folder) for folder in folders if folder.is_dir()][:1]
    package = re.escape(".".join(source.parent.parts))
    imports = re.compile(rf"from {package}(\.{source.stem} import| import .*\b{source.stem}\b)")
    return mirror + [
        str(path)
        for path in Path("tests").rglob("test_*.py")
        if not path.is_relative_to("tests/mount") and imports.search(path.read_text(encoding="utf-8"))
    ]


def _install_switch(fault_count: int) -> None:
    shutil.copy(Path(__file__).with_name("switch.py"), f"{SWITCH_MODULE}.py")
    state = Path(f"{SWITCH_MODULE}.state")
    state.write_bytes(bytes(4 * (fault_count + 1)))
    state.chmod(0o666)  # tests run programs as other users


class Campaign:
    """A plugin of pytest that replaces its loop over the tests."""

    def __init__(self, targets: Sequence[Target], directory: Path, deadline_s: float) -> None:
        self._targets = targets
        self._switch = importlib.import_module(SWITCH_MODULE)
        self._forks = Forks(self._switch, directory, deadline_s)
        self._seconds: dict[pytest.Item, float] = {}  # of each test that has passed without a fault
        self._marks = defaultdict[int, dict[pytest.Item, int]](dict)  # by fault, from those runs
        self._unusable: set[pytest.Item] = set()  # they fail without a fault, too
        self._confirmed: set[pytest.Item] = set()  # they pass without a fault, also alone
        self.verdicts: dict[Fault, str] = {}

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("the tests cannot be collected")
        try:
            for target in self._targets:
                tests = [
                    test for test in session.items if test.nodeid.partition("::")[0] in target.test_files
                ]
                self._measure(tests)
                for fault in target.faults:
                    verdict, cause = self._judge(fault, tests)
                    self.verdicts[fault] = verdict
                    if verdict != UNREACHED:  # the summary has their lines
                        print(f"{verdict}  {fault.file}:{fault.line}  {fault.change}  {cause}", flush=True)
        except OutOfTime:
            print("the time is up")
        return True

    def _measure(self, tests: Sequence[pytest.Item]) -> None:
        """Runs each test without a fault, unless it has run for an earlier file."""
        while pending := [test for test in tests if test not in self._seconds and test not in self._unusable]:
            for result in self._forks.run(dict.fromkeys(pending, _FIRST_RUN_S), self._switch.NO_FAULT):
                if result.outcome is not Outcome.PASSED:
                    self._set_aside(result.test)
                    continue
                self._seconds[result.test] = result.seconds
                for number, mark in result.marks:
                    self._marks[number][result.test] = mark

    def _set_aside(self, test: pytest.Item) -> None:
        self._unusable.add(test)
        print(f"unusable  {test.nodeid} fails without a fault, too", flush=True)

    def _judge(self, fault: Fault, tests: Sequence[pytest.Item]) -> tuple[str, str]:
        """Returns the verdict and its cause."""
        marks = self._marks[fault.number]
        last = None
        while reaching := [test for test in tests if test in marks and test not in self._unusable]:
            affected = [test for test in reaching if marks[test] == self._switch.DIFFERS]
            if not affected:
                return MISSED, "(no test has such a case)"
            affected.sort(key=self._seconds.__getitem__)
            if last is not None and last.test in affected:
                # Its second try comes first, or each test of its file would hang in the same shared fixture.
                affected.remove(last.test)
                affected.insert(0, last.test)
            last = self._run(affected, fault.number)
            if last.outcome is Outcome.PASSED:
                return MISSED, f"(tests that pass with it: {len(affected)})"
            # Alone, the test may lack what an earlier one has left, or take longer to set up its fixtures.
            usual_s = self._seconds[last.test]
            if last.test not in self._confirmed:
                self._measure_alone(last.test)
            was_hurried = last.outcome is Outcome.HUNG and self._seconds[last.test] > usual_s + _SLOWER_S
            if last.test in self._confirmed and not was_hurried:
                return CAUGHT, last.test.nodeid + (" hangs" if last.outcome is Outcome.HUNG else "")
        return UNREACHED, ""

    def _measure_alone(self, test: pytest.Item) -> None:
        """Runs a test alone and without a fault, and then confirms it or sets it aside."""
        (result,) = self._forks.run({test: _FIRST_RUN_S}, self._switch.NO_FAULT)
        if result.outcome is Outcome.PASSED:
            self._confirmed.add(test)
            self._seconds[test] = max(self._seconds[test], result.seconds)
        else:
            self._set_aside(test)

    def _run(self, tests: Sequence[pytest.Item], fault_number: int) -> Result:
        """Returns the result of the first test that does not pass, or else of the last."""
        limits_s = {test: _HANG_FACTOR * self._seconds[test] + _HANG_MARGIN_S for test in tests}
        return self._forks.run(limits_s, fault_number)[-1]

    def print_summary(self) -> None:
        for target in self._targets:
            lines = {fault.line for fault in target.faults if self.verdicts.get(fault) == UNREACHED}
            if lines:
                print(f"{UNREACHED}  {target.file}:{','.join(map(str, sorted(lines)))}")
        for target in self._targets:
            counts = Counter(self.verdicts.get(fault, UNTRIED) for fault in target.faults)
            figures = ", ".join(f"{counts[verdict]} {verdict}" for verdict in VERDICTS)
            print(f"{target.file}: {len(target.faults)} generated, {figures}")
