"""Warns of directories whose quota is full or nearly full, and passes on what the trash reports."""

import shlex
from contextlib import suppress
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.features.files.core.directory_paths import DirectoryPaths, find_directory, path_text
from aspenfs.features.files.core.quotas import rows as quota_rows
from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.vfs.tasks import Tasks

_FULL_PERCENT: Final = 90  # a write that does not fit is refused whole, so the usage rarely reaches 100%


class FilesMonitor:
    def __init__(self, tree: FilesTree, tasks: Tasks) -> None:
        self._tree = tree
        self._tasks = tasks
        self._fullest_path = b""  # as it was last looked up
        self._is_looking_up = False

    def warnings(self) -> list[ClusterProblem]:
        return [*self._tree.trash_space.warnings(), *self._quota_warnings()]

    def series(self) -> dict[str, float]:
        series: dict[str, float] = {}
        with suppress(errors.Corrupt, errors.Diverged):  # the status reports these
            series["quotas_full"] = len(self._full_quotas())
        return series

    def _full_quotas(self) -> list[tuple[int, str, int]]:
        """Returns the percentage, the unit and the directory of each full quota."""
        full = []
        for directory in self._tree.quotas.directories():
            limits = quota_rows.limits_of(self._tree.store, directory) or quota_rows.NOTHING
            used = quota_rows.usage_of(self._tree.store, directory)
            percent, unit = max(
                (_percent(used.bytes, limits.bytes), "bytes"),
                (_percent(used.inodes, limits.inodes), "inodes"),
            )
            if percent >= _FULL_PERCENT:
                full.append((percent, unit, directory))
        return full

    def _quota_warnings(self) -> list[conditions.Finding]:
        full = self._full_quotas()
        if not full:
            return []
        percent, unit, directory = max(full)
        path = self._known_path(directory)
        cause = f"{path or 'a directory'} has used {percent}% of its quota of {unit}"
        if len(full) > 1:
            cause += f", and {len(full) - 1:,} more at least {_FULL_PERCENT}%"
        advice = (
            f"writes beyond it get EDQUOT: remove files there, or run `aspen quota set {path or 'DIR'} "
            f"--{unit} N`; `aspen quota list` shows all"
        )
        return [conditions.QUOTA_FULL(cause, advice, subject=conditions.HOST)]

    def _known_path(self, directory: int) -> str:
        """Returns a directory's path, quoted for a shell, or "" if it is not known yet or not printable.

        Finding a path scans directories, for which a check cannot wait. So a task does it in between.
        """
        with suppress(errors.NotFound, errors.NotADirectory):
            if find_directory(self._tree.names, self._fullest_path) == directory:
                text = path_text(self._fullest_path)
                return shlex.quote(text) if text.isprintable() else ""
        if not self._is_looking_up:
            self._tasks.spawn(partial(self._look_up, directory))
            self._is_looking_up = True
        return ""

    async def _look_up(self, directory: int) -> None:
        with suppress(errors.AspenError):  # the next check tries again
            self._fullest_path = await DirectoryPaths(self._tree.names).path(directory)
        self._is_looking_up = False


def _percent(used: int, limit: int) -> int:
    return used * 100 // limit if limit else 0
