"""Lets the working directory of `aspen run` follow a watched path, such as a branch, `current` or `live`.

The kernel resolves the path once, at chdir(2), so each child would inherit the first commit or release. Only
links on the paths of --watch count. One inside a watched directory does not, since the program may have
been started by its target's own name. Without a link, the directory is entered by its own name, so whoever
may replace it chooses where the program starts.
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
    by_name: str
    real: str  # where that led when the inputs were read, so that the program gets what the check has seen

    @classmethod
    def resolve(cls, by_name: str) -> WorkingDirectory:
        """Follows the links in a path. Raises OSError if no child could enter that directory."""
        real = os.path.realpath(by_name, strict=True)
        os.stat(f"{real}/.")  # needs the right to search, as chdir(2) does
        return cls(by_name, real)

    def to_enter(self) -> str:
        """Raises OSError."""
        # While the former program was ending, a further deployment may have removed the directory.
        return self.real if presence.is_dir(self.real) else self.by_name

    def enter(self) -> None:
        """Makes it this process's working directory. Raises Failure."""
        try:
            os.chdir(self.to_enter())
        except OSError as error:
            cause = f"cannot enter {shown(self.by_name)}: {error.strerror}"
            raise Failure(cause, advice="restore it, and start again", exit_code=EXIT_FAILED) from None

    def variables(self) -> dict[bytes, bytes]:
        """Returns the replacement for an inherited PWD, which may name the former directory."""
        return {b"PWD": os.fsencode(self.by_name)} if "PWD" in os.environ else {}


class _Way(NamedTuple):
    """A name of the working directory. Of two ways, the lesser one is preferred."""

    has_no_link: bool
    depth: int  # of the working directory below the watched path's part
    name: str


def watched_name(watched: Sequence[str]) -> str | None:
    """Returns the working directory by way of a watched path, if it lies on that path or below it.

    Raises OSError if the mount does not serve.
    """
    paths = list(map(Path, watched))
    parts = [part for path in paths for part in (path, *path.parents)]
    ways = [way for part in parts if (way := _way_through(part, is_watched=part in paths))]
    return min(ways).name if ways else None


def _way_through(part: Path, *, is_watched: bool) -> _Way | None:
    """Returns the way through a watched path or one of its parents, if there is one."""
    try:
        path = Path(os.path.abspath(part))
        is_link = presence.is_symlink(path)
        target = Path(os.path.realpath(path, strict=True))
        here = Path.cwd()
        # Other parents count only for themselves, or `/` would lead to every directory.
        leads_here = here.is_relative_to(target) if is_link or is_watched else here == target
        if not leads_here:
            return None
        os.stat(f"{here}/.")
    except OSError as error:
        # A user can inherit a directory that they cannot enter. A refused input is reported when it is read.
        if error.errno in REFUSALS:
            return None
        raise
    rest = here.relative_to(target)
    return _Way(path == target, len(rest.parts), str(path / rest))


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
