"""Three nodes on each supported Python: the system's, and conda-forge's 3.12 to 3.14.

For each Python it installs a copy of the checkout as tools/test does. Then it runs the tests that start other
programs or join nodes, and one round of `tools/stress life`. Needs root and micromamba.
"""

import argparse
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.support.mount.mounting import ROOT

SYSTEM = "system"
VERSIONS = [SYSTEM, "3.12", "3.13", "3.14"]
TESTS = [
    "tests/host/test_linux.py",
    "tests/mount/events/test_hooks.py",
    "tests/mount/secrets/test_http.py",
    "tests/mount/topics/test_commands.py",
    "tests/mount/kv/test_lock_command.py",
    "tests/mount/secrets/test_cluster.py",
]
EPISODES = "burst,lockfile,push,watch,queue,restart,check,backup,replace"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("versions", nargs="*", metavar="VERSION", help=f"default: {' '.join(VERSIONS)}")
    parser.add_argument("--suite", action="store_true", help="run the whole test suite on each")


def run(arguments: argparse.Namespace) -> int:
    versions = arguments.versions or VERSIONS
    if os.geteuid():
        arguments.parser.error("it mounts disks and makes network namespaces; run it as root")
    if set(versions) - {SYSTEM} and not shutil.which("micromamba"):
        arguments.parser.error("micromamba is not on the PATH; it installs the Pythons of conda-forge")
    failures = {}
    for version in versions:
        with tempfile.TemporaryDirectory(prefix="aspen-python-") as scratch:
            os.chmod(scratch, 0o755)  # some tests run commands as other users
            failures[version] = first_failure(version, Path(scratch), [] if arguments.suite else TESTS)
    return summarize(failures)


def summarize(failures: dict[str, str]) -> int:
    print()
    for version, failure in failures.items():
        print(f"{version:8} {f'FAILED: {failure}' if failure else 'ok'}")
    return 1 if any(failures.values()) else 0


def first_failure(version: str, scratch: Path, tests: list[str]) -> str:
    """Returns the name of the step that failed on this Python, or nothing."""
    checkout, python = scratch / "checkout", Path("/usr/bin/python3")
    copy_checkout(checkout)
    steps = {}
    if version != SYSTEM:
        python = scratch / "python/bin/python"
        steps["micromamba"] = [
            "micromamba",
            "create",
            "--yes",
            "--quiet",
            "--prefix",
            scratch / "python",
            "--override-channels",
            "--channel",
            "conda-forge",
            f"python={version}",
        ]
    steps["tests"] = [checkout / "tools/test", "--all", "-q", *tests]
    steps["life"] = [checkout / "tools/stress", "life", "--rounds", "1", "--episodes", EPISODES]
    return run_steps(f"Python {version}", steps, checkout, os.environ | {"PYTHON": str(python)})


def run_steps(title: str, steps: dict[str, list], checkout: Path, environment: dict | None = None) -> str:
    """Runs commands until one fails, and returns its name or nothing."""
    for name, command in steps.items():
        print(f"\n== {title}: {name}", flush=True)
        with subprocess.Popen(command, cwd=checkout, env=environment) as step:
            try:
                if step.wait():
                    return name
            finally:
                step.terminate()  # if this run is ending: the step then removes its mounts
    return ""


def copy_checkout(target: Path) -> None:
    """Copies the files that git tracks, with their uncommitted changes."""
    names = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0")
    for name in filter(None, names):
        if os.path.lexists(ROOT / name):
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, target / name, follow_symlinks=False)
