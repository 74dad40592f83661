"""A plugin of pytest that probes once what this machine allows, and leaves out the tests that need more.

A test names its needs by the mark `needs`, or by `require` in a fixture or helper. The mark `mount` implies
"fuse". Programs need no mark (`programs.py`). With ASPEN_TEST_EVERYTHING=1, as in CI, a machine that lacks
anything fails the run.
The need "history" is the checkout's and not the machine's, and only the release check insists on it.

PYTEST_DONT_REWRITE, since `conftest.py` imports it before it is a plugin.
"""

import json
import os
import subprocess
import tempfile
from collections import Counter
from typing import Final, NamedTuple, NoReturn

import pytest

from tests.support import history


class Ability(NamedTuple):
    name: str
    flags: str  # that give it to a container
    probe: str  # a shell command for an empty directory
    package: str = ""  # of Debian, without which the probe fails too


ABILITIES: Final = {
    "root": Ability("root", "--user root", "touch f && chown 65534 f"),
    "fuse": Ability(
        "FUSE mounts by root",
        "--device /dev/fuse --cap-add SYS_ADMIN --security-opt apparmor=unconfined",
        "test -c /dev/fuse && "
        "unshare -m mount -in -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 none . 3<>/dev/fuse",
    ),
    "loop": Ability(
        "loop devices",
        "--privileged",
        "truncate -s 8M f && mkfs.ext4 -q f && unshare -m mount -no loop f .",
        "e2fsprogs",
    ),
    "btrfs": Ability("Btrfs", "--privileged", "grep -qw btrfs /proc/filesystems || modprobe -qn btrfs"),
    "mounts": Ability("mount namespaces", "--cap-add SYS_ADMIN", "unshare -m mount -nt tmpfs none ."),
    "networks": Ability(
        "network namespaces",
        "--cap-add SYS_ADMIN --cap-add NET_ADMIN",
        "unshare -n ip link add probe type bridge",
        "iproute2",
    ),
    "immutable": Ability(
        "immutable files", "--cap-add LINUX_IMMUTABLE", "chattr +i . && chattr -i .", "e2fsprogs"
    ),
    "devices": Ability("CAP_MKNOD", "--cap-add MKNOD", "mknod f c 1 3"),
    "tracing": Ability(
        "CAP_SYS_PTRACE", "--cap-add SYS_PTRACE", "setpriv -dd | grep -q '^Effective.*sys_ptrace'"
    ),
}
_HISTORY: Final = "history"
_LACKING: Final = "ASPEN_TEST_LACKING"  # the result of the probes, which workers inherit
_LEFT_OUT: Final = "left out"
_REASON: Final = "this machine lacks: "


def lacking() -> list[str]:
    if _LACKING not in os.environ:
        os.environ[_LACKING] = json.dumps([need for need, one in ABILITIES.items() if not _works(one.probe)])
    return json.loads(os.environ[_LACKING])


def _works(probe: str) -> bool:
    with tempfile.TemporaryDirectory(prefix="aspen-probe-") as directory:
        command = ["sh", "-c", f"PATH=$PATH:/usr/sbin:/sbin; {probe}"]
        return not subprocess.run(command, cwd=directory, capture_output=True, check=False).returncode


def require(*needs: str) -> None:
    """Leaves the running test out unless the machine has these keys of ABILITIES, or "history"."""
    for need in needs:
        assert need in ABILITIES or need == _HISTORY, need
        is_met = history.is_complete() if need == _HISTORY else need not in lacking()
        if not is_met:
            pytest.skip(_REASON + need)


def must_run_everything() -> bool:
    return os.environ.get("ASPEN_TEST_EVERYTHING") == "1"


def lack_of(program: str) -> str:
    """Returns the reason by which a skipped test counts as left out for a program."""
    return _REASON + program


def leave_out_for(program: str) -> NoReturn:
    """Ends the running test, which needs a program or a library that is not looked for on the PATH."""
    if must_run_everything():
        pytest.fail(f"this run may leave out no test, and lacks {program}: tools/test installs it")
    pytest.skip(lack_of(program))


def pytest_configure() -> None:
    if lacking() and must_run_everything():
        names = ", ".join(ABILITIES[need].name for need in lacking())
        raise pytest.UsageError(
            f"this run may leave out no test, and lacks {names}: run it as root on a host"
        )


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("mount"):
        require("fuse")
    for mark in item.iter_markers("needs"):
        require(*mark.args)


def unmet_need(report: pytest.TestReport) -> str:
    """Returns the need for which a test was left out, or ""."""
    is_skipped = report.skipped and isinstance(report.longrepr, tuple)
    return report.longrepr[2].partition(_REASON)[2] if is_skipped else ""


@pytest.hookimpl(tryfirst=True)
def pytest_report_teststatus(report: pytest.TestReport) -> tuple[str, str, str] | None:
    return (_LEFT_OUT, "-", "LEFT OUT") if unmet_need(report) else None


def _tests_need(count: int) -> str:
    return "1 test needs" if count == 1 else f"{count} tests need"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter):
    """Writes the lines right above pytest's last one. `tools/test` repeats them."""
    yield
    counts = Counter(map(unmet_need, terminalreporter.stats.get(_LEFT_OUT, ())))
    if count := counts.pop(_HISTORY, 0):
        terminalreporter.line(f"{_LEFT_OUT}: {_tests_need(count)} git's history ({history.REMEDY})")
    programs = [need for need, _ in counts.most_common() if need not in ABILITIES]
    for program in programs:
        terminalreporter.line(f"{_LEFT_OUT}: {_tests_need(counts.pop(program))} {program}")
    if programs:
        terminalreporter.line(f"{_LEFT_OUT}: tools/test installs these programs, given root and a network")
    for need, count in counts.most_common():
        name, flags, _, package = ABILITIES[need]
        if package:
            name += f" and Debian's package {package}"
        terminalreporter.line(f"{_LEFT_OUT}: {_tests_need(count)} {name} (in a container: {flags})")
    if counts:
        remedy = "run tools/test as root or with sudo, on a host or in a container with --privileged"
        terminalreporter.line(f"{_LEFT_OUT}: {counts.total()} for this machine; to run them, {remedy}")
