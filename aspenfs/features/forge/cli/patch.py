"""`aspen patch` and `aspen review`. The commands for threads are in `threads.py`."""

import sys
from collections.abc import Sequence
from typing import Any

import click

from aspenfs.console.output import EXIT_CODES_HELP, Failure, local_time, print_bytes, print_json
from aspenfs.console.path_types import FROM_BRANCH
from aspenfs.console.properties import Property, declare
from aspenfs.console.table import aligned, print_table
from aspenfs.features.forge.cli import threads
from aspenfs.features.forge.cli.client import (
    GIT_S,
    NUMBER,
    TrackerClient,
    on_item,
    on_repository,
    safe,
    with_text,
)
from aspenfs.features.forge.cli.current_branch import current_branch
from aspenfs.features.forge.cli.issue import COMMON, patch_facts
from aspenfs.formats.text import json_bytes
from aspenfs.limits import GIT_OUTPUT_BYTES_MAX

_head = click.option("--head", metavar="COMMIT", help="Do nothing unless this is still the patch's head.")
_into = click.option("--into", metavar="BRANCH", help="Do nothing unless this is still the patch's target.")


@click.command()
@on_repository
@click.argument("branch")
@click.option("--into", metavar="BRANCH", help="The target branch.  [default: the default branch]")
@click.option("--title", metavar="TEXT", help="The patch's title.  [default: from the first commit]")
@with_text("The description.  [default: from the first commit]")
@click.option("--draft", is_flag=True, help="Open the patch as a draft, which cannot be merged.")
def create(
    tracker: TrackerClient, branch: str, into: str | None, title: str | None, text: str | None, draft: bool
) -> None:
    """Open a patch from a pushed branch, and print its number. Later pushes to BRANCH update it.

    In a clone, REPO and BRANCH default to its origin and its current branch.
    """
    if branch == FROM_BRANCH:
        branch = current_branch()
    item = tracker.ask(
        "open_patch", source=branch, target=into, title=title, body=text, draft=draft or None
    ).result
    tracker.print(item, str(item["number"]))


def _edit(tracker: TrackerClient, number: int, **fields: Any) -> None:
    item = tracker.ask("edit", number=number, **fields).result
    tracker.print(item, f"patch {number}: {'a draft' if item['draft'] else 'proposed'} for {item['branch']}")


@click.command()
@on_item
@click.argument("branch")
def retarget(tracker: TrackerClient, number: int, branch: str) -> None:
    """Propose a patch for another branch. It loses its approvals."""
    _edit(tracker, number, target=branch)


@click.command()
@on_item
def draft(tracker: TrackerClient, number: int) -> None:
    """Make a patch a draft, which cannot be merged."""
    _edit(tracker, number, draft=True)


@click.command()
@on_item
def ready(tracker: TrackerClient, number: int) -> None:
    """Mark a draft as ready for review."""
    _edit(tracker, number, draft=False)


@click.command()
@on_item
@click.option(
    "--method",
    type=click.Choice(["merge", "fast-forward", "squash", "rebase"]),
    default="merge",
    show_default=True,
    help="merge: a fast-forward if possible, else a merge commit. squash: one new commit. "
    "rebase: each commit on top of the branch.",
)
@_head
@_into
@click.option("--delete-branch", is_flag=True, help="Also delete the branch that the patch follows.")
@with_text("The message of the new commit.")
def merge(
    tracker: TrackerClient,
    number: int,
    method: str,
    head: str | None,
    into: str | None,
    delete_branch: bool,
    text: str | None,
) -> None:
    """Merge a patch into its branch, if the policy allows it."""
    fields: dict[str, Any] = {"head": head, "target": into, "delete_branch": delete_branch or None}
    item = tracker.ask("merge", wait_s=GIT_S, number=number, how=method, message=text, **fields).result
    tracker.print(item, f"patch {number}: merged; {item['branch']} is at {item['merged_as'][:12]}")


@click.command()
@on_item
def revert(tracker: TrackerClient, number: int) -> None:
    """Open a patch that undoes a merged one, and print its number.

    The new patch needs the approvals and checks of its branch, like any other.
    """
    item = tracker.ask("revert", wait_s=GIT_S, number=number).result
    tracker.print(item, str(item["number"]))


@click.command()
@on_item
@click.option("--revision", type=NUMBER, metavar="N", help="Show this revision instead of the latest.")
@click.option(
    "--since", type=NUMBER, metavar="N", help="Compare with revision N, omitting changes from a rebase."
)
def diff(tracker: TrackerClient, number: int, revision: int | None, since: int | None) -> None:
    """Print the changes of a patch as a unified diff."""
    result, parts = tracker.ask("diff", wait_s=GIT_S, number=number, revision=revision, since=since)
    if result["cut"]:
        raise Failure(
            f"the diff is too large: the limit is {GIT_OUTPUT_BYTES_MAX} bytes",
            advice=f"fetch the patch with `git fetch origin refs/patches/{number}/head`",
        )
    if tracker.as_json:
        print_json(json_bytes("diff", b"".join(parts)))
    elif sys.stdout.isatty():
        click.echo(safe(b"".join(parts).decode(errors="backslashreplace")), nl=False)
    else:
        print_bytes(parts)


@declare(Property.BY_LOGIN)
@click.group(
    commands=[create, merge, revert, diff, retarget, draft, ready, *COMMON],
    epilog=f"""\b
Try:
  git push origin HEAD:refs/for/main      opens a patch, or updates yours
  aspen patch create team/app login       opens one from the branch login
  aspen patch list team/app
  aspen patch diff team/app 2
  aspen review approve team/app 2 --as bob
  aspen patch merge team/app 2
  aspen patch merge                       in a clone: the patch of the current branch

{EXIT_CODES_HELP}""",
)
def patch() -> None:
    """Commits that are proposed for a branch. They are also files, in forge/REPO/patches/ of the mount. On a
    host without a node, run `aspen login` first."""


def _verdict(verdict: str, summary: str) -> click.Command:
    @click.command(verdict, help=summary)
    @on_item
    @_head
    @_into
    @with_text("A comment to go with it.")
    def command(
        tracker: TrackerClient, number: int, head: str | None, into: str | None, text: str | None
    ) -> None:
        item = tracker.ask(
            "review", wait_s=GIT_S, number=number, verdict=verdict, head=head, target=into, text=text
        ).result
        tracker.print(item, "\n".join(aligned(list(patch_facts(item)))))

    return command


@click.command()
@on_item
@click.argument("users", nargs=-1, required=True)
@click.option("--remove", is_flag=True, help="Withdraw the review requests.")
def request(tracker: TrackerClient, number: int, users: Sequence[str], remove: bool) -> None:
    """Ask users or @groups to review a patch."""
    added, removed = ((), users) if remove else (users, ())
    item = tracker.ask("request_review", number=number, add=added, remove=removed).result
    tracker.print(item, f"patch {number}: waits for {', '.join(item['requested_reviewers']) or 'nobody'}")


@click.command()
@on_item
@click.argument("reviewer")
def dismiss(tracker: TrackerClient, number: int, reviewer: str) -> None:
    """Lift a reviewer's request for changes, as an admin."""
    item = tracker.ask("dismiss", wait_s=GIT_S, number=number, reviewer=reviewer).result
    tracker.print(item, "\n".join(aligned(list(patch_facts(item)))))


@click.command("list")
@on_item
def list_(tracker: TrackerClient, number: int) -> None:
    """List the latest verdict of each reviewer."""
    reviews = tracker.ask("show", wait_s=GIT_S, number=number).result["reviews"]
    if tracker.as_json:
        print_json(reviews)
        return
    rows = [
        [
            safe(review["author"]),
            review["verdict"],
            review["commit"][:12],
            "yes" if review["counts"] else "no",
            local_time(review["created_ns"]),
        ]
        for review in reviews
    ]
    print_table(["REVIEWER", "VERDICT", "COMMIT", "COUNTS", "WHEN"], rows, empty="no reviews")


@declare(Property.BY_LOGIN)
@click.group(
    commands=[
        _verdict("approve", "Approve the head of a patch."),
        _verdict("request-changes", "Ask for another revision of a patch."),
        _verdict("withdraw", "Withdraw your verdict."),
        request,
        dismiss,
        list_,
        *threads.COMMANDS,
    ],
    epilog=f"""\b
Try:
  aspen review approve team/app 2 --head 4f2a91c --as bob
  aspen review request-changes team/app 2 -m 'It needs a test.' --as bob
  aspen review list team/app 2
  aspen review comment team/app 2 src/login.py:12 -m 'This can be None.' --as bob
  aspen review resolve team/app 2 1
  aspen review waiting

{EXIT_CODES_HELP}""",
)
def review() -> None:
    """Verdicts on patches, and threads on their lines. Each author of a patch needs the approval of
    others. An approval holds until a push changes what the patch does, so it survives a rebase. A request for
    changes stands until it is lifted."""
