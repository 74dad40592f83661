"""`aspen patch` and `aspen review`. Patches are opened by `git push`, so no command does that."""

import sys
from typing import Final

import click

from aspenfs.console.output import EXIT_CODES_HELP, Failure, local_time, print_bytes, print_json
from aspenfs.console.table import aligned, print_table
from aspenfs.features.forge.cli.client import NUMBER, TrackerClient, on_item, safe, with_text
from aspenfs.features.forge.cli.issue import COMMON, patch_facts
from aspenfs.text import json_bytes

GIT_S: Final = 600.0  # the daemon may have to copy the repository to its disk first

_head = click.option("--head", metavar="COMMIT", help="Do nothing unless this is still the patch's head.")


@click.command()
@on_item
@click.option(
    "--method",
    type=click.Choice(["merge", "fast-forward", "squash"]),
    default="merge",
    show_default=True,
    help="merge: a fast-forward if possible, else a merge commit. squash: one new commit.",
)
@_head
@with_text("The message of the new commit.")
def merge(asking: TrackerClient, number: int, method: str, head: str | None, text: str | None) -> None:
    """Merge a patch into its branch, if the policy allows it."""
    item = asking.ask("merge", wait_s=GIT_S, number=number, how=method, head=head, message=text).result
    asking.print(item, f"patch {number}: merged; {item['branch']} is at {item['merged_as'][:12]}")


@click.command()
@on_item
@click.option("--revision", type=NUMBER, metavar="N", help="Of this revision, not of the latest.")
def diff(asking: TrackerClient, number: int, revision: int | None) -> None:
    """Print the changes of a patch as a unified diff."""
    result, parts = asking.ask("diff", wait_s=GIT_S, number=number, revision=revision)
    if result["cut"]:
        raise Failure(
            "the diff is too large", advice=f"`git fetch origin refs/patches/{number}/head` gets it"
        )
    if asking.as_json:
        print_json(json_bytes("diff", b"".join(parts)))
    elif sys.stdout.isatty():
        click.echo(safe(b"".join(parts).decode(errors="backslashreplace")), nl=False)
    else:
        print_bytes(parts)


@click.group(
    commands=[merge, diff, *COMMON],
    epilog=f"""\b
Try:
  git push origin HEAD:refs/for/main      opens a patch, or updates yours
  aspen patch list team/app
  aspen patch diff team/app 2
  aspen review approve team/app 2 --as bob
  aspen patch merge team/app 2

{EXIT_CODES_HELP}""",
)
def patch() -> None:
    """Commits that are proposed for a branch. Users without access to the daemon's socket have them as files,
    in forge/REPO/patches/ of the mount."""


def _verdict(verdict: str, summary: str) -> click.Command:
    @click.command(verdict, help=summary)
    @on_item
    @_head
    @with_text("A comment to go with it.")
    def command(asking: TrackerClient, number: int, head: str | None, text: str | None) -> None:
        item = asking.ask("review", number=number, verdict=verdict, head=head, text=text).result
        asking.print(item, "\n".join(aligned(list(patch_facts(item)))))

    return command


@click.command("list")
@on_item
def list_(asking: TrackerClient, number: int) -> None:
    """List the latest verdict of each reviewer."""
    reviews = asking.ask("show", number=number).result["reviews"]
    if asking.as_json:
        print_json(reviews)
        return
    rows = [
        [
            safe(one["author"]),
            one["verdict"],
            one["commit"][:12],
            "yes" if one["counts"] else "no",
            local_time(one["created_ns"]),
        ]
        for one in reviews
    ]
    print_table(["REVIEWER", "VERDICT", "COMMIT", "COUNTS", "WHEN"], rows, empty="no reviews")


@click.group(
    commands=[
        _verdict("approve", "Approve the head of a patch."),
        _verdict("request-changes", "Ask for another revision of a patch."),
        _verdict("withdraw", "Take your verdict back."),
        list_,
    ],
    epilog=f"""\b
Try:
  aspen review approve team/app 2 --head 4f2a91c --as bob
  aspen review request-changes team/app 2 -m 'It needs a test.' --as bob
  aspen review list team/app 2

{EXIT_CODES_HELP}""",
)
def review() -> None:
    """Verdicts on patches. A verdict counts until the next revision is pushed, and never if the reviewer has
    pushed to the patch."""
