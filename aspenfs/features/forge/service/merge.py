"""Makes the merge commit of a patch with git, in a copy of the repository (`Merger` of
features/forge/core/tracker/tracker.py).
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core.git_runner import GitOutput
from aspenfs.features.forge.core.ports import Principal
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.service.git_process import ConcurrencyLimit, capture_git
from aspenfs.features.forge.service.host import GitHost
from aspenfs.seams import Clock

MERGES_MAX: Final = 2  # at once, on one host
STEP_S: Final = 120  # for each run of git
CONFLICTS_NAMED: Final = 20
_CONFLICTED, _USAGE = 1, 129  # exit codes of git merge-tree


class GitMerger:
    def __init__(self, host: GitHost, clock: Clock) -> None:
        self._host, self._clock, self._turns = host, clock, ConcurrencyLimit(MERGES_MAX, "merges")

    async def check_whole(self, repository: Repository, tip: str, head: str) -> None:
        with suppress(errors.NotSupported):
            output = await self._host.git.run(repository, "rev-list", "--objects", "--quiet", head, f"^{tip}")
            if output.code:
                cause = output.stderr.strip()[-200:]
                raise errors.InvalidArgument(f"the patch lacks objects ({cause!r}): close it, and push again")

    async def merge(
        self, repository: Repository, tip: str, head: str, message: str, who: Principal, *, squash: bool
    ) -> str:
        async with self._turns.take(), self._host.git.of(repository) as path:
            tree = await _merged_tree(path, tip, head)
            name, email = who.signature
            name, email = name or who.name, email or f"{who.name}@{who.host or 'aspen'}"
            people = {"GIT_COMMITTER_NAME": name, "GIT_COMMITTER_EMAIL": email}
            if squash:
                author = await _git(path, "log", "-1", "--format=%<(200,trunc)%an%x00%<(200,trunc)%ae", head)
                name, _, email = author.partition("\0")
            people |= {"GIT_AUTHOR_NAME": name.strip() or who.name, "GIT_AUTHOR_EMAIL": email}
            parents = ["-p", tip] if squash else ["-p", tip, "-p", head]
            commit = await _git(path, "commit-tree", *parents, tree, stdin=message, environment=people)
            pack = await _git(
                path, "pack-objects", "-q", "--revs", "new", stdin=f"{commit}\n^{tip}\n^{head}\n"
            )
            await self._host.take_pack(repository, path / f"new-{pack}.pack", self._clock.time_ns())
        return commit


async def _merged_tree(path: Path, tip: str, head: str) -> str:
    output = await capture_git(
        path, "merge-tree", "--write-tree", "--name-only", "--no-messages", "-z", tip, head, timeout_s=STEP_S
    )
    if output.code == _USAGE:
        raise errors.NotSupported("merging needs git 2.38 or newer: use another host, or rebase the patch")
    if output.cut or (output.code == _CONFLICTED and output.stdout):
        files = [repr(one) for one in output.stdout.decode(errors="replace").split("\0")[1:] if one]
        more = f" and {len(files) - CONFLICTS_NAMED} more" if len(files) > CONFLICTS_NAMED else ""
        named = ", ".join(files[:CONFLICTS_NAMED]) or "a renamed directory"
        raise errors.InvalidArgument(f"conflicts in {named}{more}: rebase the patch and push it again")
    if "unrelated histories" in output.stderr:
        raise errors.InvalidArgument("the patch shares no history with its branch: rebase it and push again")
    return _printed("merge-tree", output).rstrip("\0")


async def _git(
    path: Path, *arguments: str, stdin: str = "", environment: Mapping[str, str] | None = None
) -> str:
    output = await capture_git(
        path, *arguments, stdin=stdin.encode(), environment=environment, timeout_s=STEP_S
    )
    return _printed(arguments[0], output)


def _printed(command: str, output: GitOutput) -> str:
    if output.code:
        is_full = "No space left" in output.stderr or "Out of diskspace" in output.stderr
        kind = errors.NoSpace if is_full else errors.Unavailable
        raise kind(f"nothing was merged: git {command} failed on this host: {output.stderr.strip()[-500:]!r}")
    return os.fsdecode(output.stdout).strip()
