"""overlayfs with its upper and work directories in files/."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.mount.differential import Differential
from tests.support.mount.mounting import Mount
from tests.support.mount.snapshot import Node
from tests.support.sizes import sized
from tests.support.waiting import DEADLINE_S


class OnOverlays(Differential):
    """Random calls in two overlays, without what can not be the same in both."""

    def __init__(self, right: Path, tried: Path, seed: int) -> None:
        super().__init__(right, tried, seed)
        # docs/reference/posix.md: overlayfs looks up a removed name of a hard link, and gives ESTALE.
        self.actions = [action for action in self.actions if action[1] != self.link]

    def _compare_order(self, right: dict[bytes, Node], tried: dict[bytes, Node]) -> None:
        """On ext4 a rename that fails with ENOTEMPTY moves the mtime of the directory, if it was to leave a
        whiteout there."""


@contextmanager
def overlay(base: Path, top: Path) -> Iterator[Path]:
    """An overlay at `top`, its layers in `base`."""
    lower, upper, work = (base / name for name in ("lower", "upper", "work"))
    for path in (base, lower, upper, work, top):
        path.mkdir(parents=True)
    for directory in "abc":
        (lower / directory).mkdir()
        for name in "abcd":
            (lower / directory / name).write_text(f"{directory}{name}" * 5000)
    layers = f"lowerdir={lower},upperdir={upper},workdir={work}"
    subprocess.run(["mount", "-t", "overlay", "overlay", "-o", layers, str(top)], check=True, timeout=30)
    try:
        yield top
    finally:
        subprocess.run(["umount", str(top)], check=True, timeout=30)


@pytest.mark.parametrize("seed", range(sized(1, long=3)))
def test_random_calls_have_the_outcomes_of_an_overlay_on_ext4(
    mount: Mount, ext4: Path, tmp_path: Path, seed: int
) -> None:
    before = os.umask(0o022)
    try:
        with ExitStack() as stack:
            right, tried = (
                stack.enter_context(overlay(above / f"overlay-{seed}", tmp_path / name / "top"))
                for above, name in ((ext4, "right"), (mount.mountpoint / "files", "tried"))
            )
            OnOverlays(right, tried, seed).run(800)
    finally:
        os.umask(before)


SCRIPT = """
cd "$1" && mount -t overlay overlay -o userxattr,lowerdir=lower,upperdir=upper,workdir=work top && cd top &&
echo changed > lower-file && rm directory/below && mv directory moved && mkdir directory &&
cat lower-file && ls -A directory moved
"""


def test_an_overlay_in_a_user_namespace(mount: Mount) -> None:
    """As containers of users have it: its whiteouts are made without privileges."""
    base = mount.mountpoint / "files" / "overlay-of-a-user"
    for name in ("lower/directory", "upper", "work", "top"):
        (base / name).mkdir(parents=True)
    for name in ("lower-file", "directory/below"):
        (base / "lower" / name).write_text("lower")
    command = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", SCRIPT, "sh", str(base)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (done.returncode, done.stdout) == (0, "changed\ndirectory:\n\nmoved:\n"), done.stderr
    assert (base / "lower" / "directory" / "below").read_text() == "lower"
    assert sorted(os.listdir(base / "upper")) == ["directory", "lower-file", "moved"]
