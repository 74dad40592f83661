"""Lets the working directory of `aspen run` follow a watched link, such as a branch or `current`.

The kernel resolves the link once, at chdir(2), so each child would inherit the first commit or release. Only
links on the paths of --watch count. A link inside a watched directory does not, or everybody who may add a
setting there could choose the program's code.
"""

import errno
import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from aspenfs.console.output import Failure
from aspenfs.features.secrets.cli.run.process import EXIT_FAILED, shown
from aspenfs.features.secrets.cli.run.readings import REFUSALS
from aspenfs.host import presence


class WorkingDirectory(NamedTuple):
    by_link: str
    real: str  # where that led when the inputs were read, so that the program gets what the check has seen

    @classmethod
    def resolve(cls, by_link: str) -> WorkingDirectory:
        """Follows the links in a path. Raises OSError if no child could enter that directory."""
        real = os.path.realpath(by_link, strict=True)
        os.stat(f"{real}/.")  # needs the right to search, as chdir(2) does
        return cls(by_link, real)

    def to_enter(self) -> str:
        """Raises OSError."""
        # While the former program was ending, a further deployment may have removed the directory.
        return self.real if presence.is_dir(self.real) else self.by_link

    def enter(self) -> None:
        """Makes it this process's working directory. Raises Failure."""
        try:
            os.chdir(self.to_enter())
        except OSError as error:
            cause = f"cannot enter {shown(self.by_link)}: {error.strerror}"
            raise Failure(cause, advice="restore it, and start again", exit_code=EXIT_FAILED) from None

    def variables(self) -> dict[bytes, bytes]:
        """Returns the replacement for an inherited PWD, which may name the former directory."""
        return {b"PWD": os.fsencode(self.by_link)} if "PWD" in os.environ else {}


def path_by_link(watched: Sequence[str]) -> str | None:
    """Returns the working directory by way of the watched link whose target is nearest above it, if any.

    Raises OSError if the mount does not serve.
    """
    parts = [part for path in map(Path, watched) for part in (path, *path.parents)]
    ways = [way for part in parts if (way := _way_through(part))]
    if not ways:
        return None
    link, rest = min(ways, key=lambda way: len(way[1].parts))
    return str(link / rest)


def _way_through(path: Path) -> tuple[Path, Path] | None:
    """Returns a link's absolute path, and the way from its target down to the working directory."""
    try:
        link = Path(os.path.abspath(path))
        if not presence.is_symlink(link):
            return None
        target = os.path.realpath(link, strict=True)
        here = Path.cwd()
        if not here.is_relative_to(target):
            return None
        os.stat(f"{here}/.")
    except OSError as error:
        # A user can inherit a directory that they cannot enter. A refused input is reported when it is read.
        if error.errno in REFUSALS:
            return None
        raise
    return link, here.relative_to(target)


def is_gone(directory: str) -> bool:
    """Whether gc has dropped a commit's directory, or somebody has removed another one. Raises OSError."""
    try:
        os.stat(directory)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ESTALE):
            return True
        if error.errno not in REFUSALS:
            raise
    return False
