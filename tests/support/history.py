"""The released commits, each built once from git's history into `dist/releases/`.

`tests/support/mount/releases.py` runs nodes from these builds. A source archive or a shallow clone lacks the
history, and `tests/support/machine.py` then leaves out the tests that need it.
"""

import compileall
import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
BUILDS: Final = ROOT / "dist" / "releases"
# Maps each release to its commit, with the newest last.
COMMITS: Final = {
    "0.1.0": "61cef80dea0129cc2d39999f662c29433a53adea",
    "0.2.0": "d8a860021a9276827d9bca9b3e662fc5b7e58d22",
    "0.3.0": "909ee45ba587d88b2642572b4071dcaf88bdc11f",
    "0.4.0": "801300df090e15b49dd61c738a9f351aaf9df816",
    "0.5.0": "4e879c6865c67d17d6d90ee12e974c5176b85b40",
    "0.6.0": "ef9b8d2284b1faf02145b43ee39cffdc0198d904",
    "0.7.0": "cb9e7b6521625426f67e18b73ea2987d045702fd",
    "0.8.0": "9560ed64ed4b5b169e84f325f24e249cf80ec5cc",
    "0.9.0": "205510e27fb175e01f150a5295476d7eaf39c6fd",
    "0.10.0": "fccceae39edf278c21fa94966af448135a0d7573",
    "0.11.0": "1db7b564b0a957b97c398cdbd489581e7056fb4b",
}
PREVIOUS: Final = list(COMMITS)[-1]  # the release from which a running cluster is upgraded
# With the directory named, git neither takes a repository above an archive nor refuses root a user's clone.
_GIT: Final = ("git", f"--git-dir={ROOT / '.git'}")
REMEDY: Final = "use a full clone, or run git fetch --unshallow"


def is_complete() -> bool:
    if not shutil.which("git"):
        return False
    listing = [*_GIT, "rev-list", "--no-walk", *COMMITS.values()]
    return subprocess.run(listing, capture_output=True, check=False).returncode == 0


def find_commit(name: str) -> str:
    """Returns the full id of the commit that a name such as HEAD~2 stands for; empty if there is none."""
    command = [*_GIT, "rev-parse", "--quiet", "--verify", f"{name}^{{commit}}"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def built(release: str) -> Path:
    """Returns the directory with the unpacked wheel of a release, or of a commit given by its full id.

    All callers share it, so change nothing.
    """
    target = BUILDS / release
    if target.exists():
        return target
    BUILDS.mkdir(parents=True, exist_ok=True)
    with (BUILDS / f"{release}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not target.exists():  # else another worker has built it while this one waited
            _build(COMMITS.get(release, release), target)
    return target


def _libfuse_variables() -> dict[str, str]:
    """Selects the libfuse of `tools/up --conda`, if pyfuse3 uses that. A daemon with two of them aborts."""
    if not (ROOT / ".conda/complete").exists():
        return {}
    return {"PKG_CONFIG_PATH": f"{ROOT}/.conda/lib/pkgconfig", "LD_RUN_PATH": f"{ROOT}/.conda/lib"}


def _build(commit: str, target: Path) -> None:
    """Builds a commit's wheel and unpacks it. `target` appears only when it is complete."""
    unfinished = target.with_name(f"{target.name}.part")
    shutil.rmtree(unfinished, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix="aspen-build-") as source:
        archive = subprocess.check_output([*_GIT, "archive", commit, ":!tests"], cwd=source)
        subprocess.run(["tar", "-x", "--no-same-owner"], input=archive, cwd=source, check=True)
        build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel"]
        subprocess.run(build, cwd=source, env=os.environ | _libfuse_variables(), check=True)
        (wheel,) = Path(source).glob("dist/*.whl")
        shutil.unpack_archive(wheel, unfinished, "zip")
    # The installed script `aspen` is that of the code under test, and imports this module.
    start = unfinished / "aspenfs/cli/start.py"
    if not start.exists():
        start.write_text("from aspenfs.cli.aspen import main\n")
    compileall.compile_dir(unfinished, quiet=1)
    unfinished.rename(target)
