"""A plugin of pytest that chooses the tests of a tier, orders them, and shows the quick tier's progress.

`tests/quick.toml` lists the quick tier, which `tools/test` runs. The tier `rest` has every other test.
"""

import os
import random
import tomllib
from collections import Counter, defaultdict
from pathlib import Path
from typing import Final

import pytest

TESTS: Final = Path(__file__).parents[1]
QUICK: Final = tomllib.loads((TESTS / "quick.toml").read_text(encoding="utf-8"))
_ENTRIES: Final = {f"tests/{one}" for table in QUICK.values() for some in table.values() for one in some}
_FILES: Final = {entry.partition("::")[0] for entry in _ENTRIES}
# Files of these kinds take up to minutes. They all start within this share of the run, so that no worker is
# left alone with one at the end.
_LONG: Final = {"sim": 0.8, "real cluster": 0.75, "real mount": 0.85}


def is_quick(test_id: str) -> bool:
    """Whether the quick tier lists a test: by its id, its function, its file or a folder above that."""
    file = Path(test_id.partition("::")[0])
    return not _ENTRIES.isdisjoint([test_id, test_id.partition("[")[0], str(file), *map(str, file.parents)])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=["quick", "rest"], help="only the tests of quick.toml, or the others")
    parser.addoption("--shuffle", type=int, metavar="SEED", help="run the files in a random order")


def pytest_configure(config: pytest.Config) -> None:
    config.option.loadscopereorder = False  # or xdist sorts the files by their number of tests
    if config.option.tier == "quick" and config.getoption("dist", "no") != "no":
        config.pluginmanager.register(_Progress(config))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spares each worker the import of the files that have no test in the tier."""
    if config.option.tier and collection_path.name.startswith("test_"):
        file = os.path.relpath(collection_path, config.rootpath)
        if is_quick(file) if config.option.tier == "rest" else not (is_quick(file) or file in _FILES):
            return True
    return None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if tier := config.option.tier:
        items[:] = [item for item in items if is_quick(item.nodeid) == (tier == "quick")]
    files: dict[Path, list[pytest.Item]] = defaultdict(list)
    for item in sorted(items, key=lambda item: item.path):
        files[item.path].append(item)
    if (seed := config.option.shuffle) is not None:  # a file's tests keep their order: many share a cluster
        items[:] = [
            item for tests in random.Random(seed).sample([*files.values()], len(files)) for item in tests
        ]
    elif hasattr(config, "workerinput"):
        starts = _starts(files)
        items.sort(key=lambda item: (starts[item.path], item.path))


def _starts(files: dict[Path, list[pytest.Item]]) -> dict[Path, float]:
    """Spreads the files of each kind evenly over a parallel run, and returns when each starts, from 0 to 1.

    Simulations only compute and clusters mostly wait. Side by side they keep the processors busy.
    """
    kinds = defaultdict(list)
    for path, tests in files.items():
        kinds[_kind(tests)].append(path)
    starts = {
        path: (index + 0.5) / len(paths) * _LONG.get(kind, 1.0)
        for kind, paths in kinds.items()
        for index, path in enumerate(paths)
    }
    return starts | {path: 0 for path, its in files.items() if getattr(its[0].module, "STARTS_FIRST", False)}


def _kind(tests: list[pytest.Item]) -> str:
    """Returns the kind of the file with these tests: its directory, or what it mounts."""
    directory = os.path.relpath(tests[0].path.parent, TESTS)
    if not directory.startswith("mount/") or directory == "mount/posix":
        return directory
    has_cluster = hasattr(tests[0].module, "Cluster") or any("cluster" in test.fixturenames for test in tests)
    return "real cluster" if has_cluster else "real mount"


class _Progress:
    """Prints a line for each file that the workers have finished, in place of a dot for each test."""

    def __init__(self, config: pytest.Config) -> None:
        self._config, self._left, self._failed, self._done = config, Counter[str](), set[str](), 0
        self._ran = set[str]()

    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        self._left = self._left or Counter(one.partition("::")[0] for one in ids)

    @pytest.hookimpl(wrapper=True)
    def pytest_report_teststatus(self):
        category, _, word = yield
        return category, "", word

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        file = report.nodeid.partition("::")[0]
        if report.failed:
            self._failed.add(file)
        if report.when == "call" and not report.skipped:
            self._ran.add(file)
        if report.when == "teardown":
            self._left[file] -= 1
            if not self._left[file]:
                self._done += 1
                result = "FAILED" if file in self._failed else "ok" if file in self._ran else "left out"
                self._config.get_terminal_writer().line(f"{self._done:3}/{len(self._left)} {result:8} {file}")
                self._config.get_terminal_writer().flush()
