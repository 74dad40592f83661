"""The killed clusters in `tests/compat/`, as `tools/freeze` writes them and tests read them."""

import json
import subprocess
from pathlib import Path
from typing import Any, Final

COMPAT: Final = Path(__file__).resolve().parents[1] / "compat"
MEMBERS: Final = 3
# A script that prints, in a mount, what the manifest has as "contents".
CONTENTS: Final = """
find files kv -type f -print0 | LC_ALL=C sort -z | xargs -0 sha256sum
find files -mindepth 1 -printf '%p %y %m %U %n %l\\n' | LC_ALL=C sort
"""
# The same for the trees that came with release 0.2.0. The manifest has it as "further_contents".
FURTHER_CONTENTS: Final = """
cat secrets/secret/app/db.d/password; echo
git -C forge/team/app.git fsck --full --no-dangling
git -C forge/team/app.git for-each-ref --format='%(objectname) %(refname)'
"""


def version_of(release: str) -> tuple[int, ...]:
    return tuple(int(number) for number in release.split("."))


def releases() -> list[str]:
    """Returns the releases that have a frozen cluster, with the newest last."""
    return sorted(
        (path.stem.removeprefix("cluster-") for path in COMPAT.glob("cluster-*.json")), key=version_of
    )


def archive_path(release: str) -> Path:
    return COMPAT / f"cluster-{release}.tar.xz"


def manifest_path(release: str) -> Path:
    return COMPAT / f"cluster-{release}.json"


def manifest(release: str) -> dict[str, Any]:
    return json.loads(manifest_path(release).read_text())


def unpack(release: str, member: int, directory: Path) -> None:
    """Makes `directory`, which is not there yet, the state directory of a member. They count from 1."""
    directory.mkdir(0o700)
    tar = ["tar", "-xJf", archive_path(release), "-C", directory, "--strip-components=1", f"n{member}"]
    subprocess.run(tar, check=True)
