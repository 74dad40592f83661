"""`aspen forge rollback`: undoes one change of a branch."""

import re
from typing import Final

import click

from aspenfs.console.output import Failure
from aspenfs.console.properties import Property, declare
from aspenfs.errors import Reason
from aspenfs.features.forge.cli.client import TrackerClient, on_repository
from aspenfs.stored.undo_commands import NO_COMMIT

_COMMIT: Final = f"(?:([0-9a-f]{{40}})|{NO_COMMIT})"


@declare(Property.DESTRUCTIVE)
@click.command()
@on_repository
@click.argument("branch")
@click.option(
    "--undo",
    "change",
    required=True,
    metavar="OLD..NEW",
    help=f"The commits before and after the change; {NO_COMMIT} where the branch did not exist.",
)
def rollback(asking: TrackerClient, branch: str, change: str) -> None:
    """Undo a push to BRANCH, its creation or its deletion. `aspen changes` can print this command.

    It needs the rights of a force push, and exits with 3 if the branch has moved since.
    """
    commits = re.fullmatch(rf"{_COMMIT}\.\.{_COMMIT}", change)
    if commits is None:
        raise click.BadParameter(f"give OLD..NEW, each as 40 digits or as {NO_COMMIT}", param_hint="--undo")
    old, new = commits.groups()
    ref = branch if branch.startswith("refs/") else f"refs/heads/{branch}"
    try:
        result = asking.ask("rollback", ref=ref, old=old, new=new).result
    except Failure as failure:
        if failure.name == "Stale":
            failure.advice = "it was changed again later, so nothing was undone: `aspen changes` lists that"
        elif failure.reason == Reason.FAST_FORWARD_ONLY and old and new:
            failure.advice = f"the branch is protected: in a clone, run `git revert {change}` and push that"
        raise
    asking.print(result, f"restored {ref} to {old[:12]}" if old else f"deleted {ref}")
