"""The commands of `aspen review` for threads on the lines of a patch, and for what waits for a user."""

from collections.abc import Iterator, Mapping
from textwrap import indent
from typing import Any, Final

import click

from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import local_time, print_json
from aspenfs.console.table import print_table
from aspenfs.features.forge.cli.client import GIT_S, NUMBER, TrackerClient, as_user, on_item, safe, with_text

_thread = click.argument("thread", type=NUMBER)
_revision = click.option(
    "--revision", type=NUMBER, metavar="N", help="Use this revision instead of the latest."
)


def _required(text: str | None) -> str:
    if text is None:
        raise click.UsageError("specify the comment with --message or --file")
    return text


@click.command()
@on_item
@click.argument("position", metavar="PATH:LINE")
@_revision
@with_text("The comment, in Markdown.")
def comment(
    tracker: TrackerClient, number: int, position: str, revision: int | None, text: str | None
) -> None:
    """Open a thread on a line. PATH:-LINE is a line of the old side."""
    params = {"position": position, "revision": revision, "text": _required(text)}
    stored = tracker.ask("open_thread", wait_s=GIT_S, number=number, **params).result
    tracker.print(stored, f"patch {number}: thread {stored['thread']}")


@click.command()
@on_item
@_thread
@with_text("The reply, in Markdown.")
def reply(tracker: TrackerClient, number: int, thread: int, text: str | None) -> None:
    """Reply in a thread."""
    stored = tracker.ask("reply", number=number, thread=thread, text=_required(text)).result
    tracker.print(stored, f"patch {number}: comment {stored['number']} in thread {thread}")


def _set_state(name: str, state: str, summary: str) -> click.Command:
    @click.command(name, help=summary)
    @on_item
    @_thread
    @with_text("A reply to go with it.")
    def command(tracker: TrackerClient, number: int, thread: int, text: str | None) -> None:
        changed = tracker.ask("thread_state", number=number, thread=thread, state=state, text=text).result
        tracker.print(changed, f"patch {number}: thread {thread} is {changed['state']}")

    return command


@click.command()
@on_item
@click.option("--state", type=click.Choice(["open", "resolved", "all"]), default="all", show_default=True)
@_revision
def threads(tracker: TrackerClient, number: int, state: str, revision: int | None) -> None:
    """Show the threads of a patch, with the lines that they are on now."""
    wanted = None if state == "all" else state
    listed: list[dict[str, Any]] = []
    for entry in tracker.ask("threads", wait_s=GIT_S, number=number, state=wanted, revision=revision).items:
        # A comment names its thread, and follows it in the list.
        if "thread" in entry:
            listed[-1]["comments"].append(entry)
        else:
            listed.append({**entry, "comments": []})
    tracker.print(listed, "\n\n".join("\n".join(_lines(thread)) for thread in listed) or "no threads")


def _lines(thread: Mapping[str, Any]) -> Iterator[str]:
    origin = thread["origin"]
    place = thread["position"] or thread["origin"]
    state = f"resolved by {thread['resolved_by']}" if thread["resolved_by"] else "open"
    note = "" if thread["position"] else f", outdated (was in {origin['commit'][:12]})"
    line = f"{'-' if place['side'] == 'old' else ''}{place['line']}"
    yield f"thread {thread['number']}: {place['path']}:{line}, {state}{note}".replace("\n", "\\n")
    yield from (f"  | {text}" for text in origin["context"])
    for entry in thread["comments"]:
        yield f"  {local_time(entry['created_ns'])}  {entry['author']} wrote comment {entry['number']}"
        yield indent(entry["text"].rstrip(), "      ")


@click.command()
@as_user
@json_option
@click.pass_obj
def waiting(settings: GlobalOptions, /, user: str | None, as_json: bool) -> None:
    """List what waits for you in all repositories: patches, mentions, answers and assignments."""
    entries = TrackerClient(settings, "", user, as_json, "").ask("waiting").items
    if as_json:
        print_json(entries)
        return
    for entry in entries:
        if entry["reason"] == "ready":  # it may still have conflicts, which only the patch itself shows
            entry["reason"] = "passed"
    columns = "reason", "repository", "kind", "number", "title"
    rows = [[safe(str(entry[name])) for name in columns] for entry in entries]
    print_table([name.upper() for name in columns], rows, empty="nothing waits for you")


COMMANDS: Final = (
    comment,
    reply,
    _set_state("resolve", "resolved", "Mark a thread as resolved."),
    _set_state("reopen", "open", "Open a resolved thread again."),
    threads,
    waiting,
)
