"""`aspen issue`, and the commands that `aspen patch` has in common with it."""

from collections.abc import Iterator, Mapping, Sequence
from textwrap import indent
from typing import Any, Final

import click

from aspenfs.console.output import EXIT_CODES_HELP, local_time, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.console.table import aligned, print_table
from aspenfs.features.forge.cli.client import (
    GIT_S,
    NUMBER,
    PAGE_ITEMS,
    TrackerClient,
    on_item,
    on_repository,
    safe,
    with_text,
)


@click.command()
@on_repository
@click.argument("title")
@with_text("The description, in Markdown.")
@click.option("--label", "labels", multiple=True, metavar="NAME", help="Add a label; repeatable.")
@click.option(
    "--assignee", "assignees", multiple=True, metavar="USER", help="Assign the issue to USER; repeatable."
)
def create(tracker: TrackerClient, /, text: str | None, **given: Any) -> None:
    """Open an issue, and print its number."""
    item = tracker.ask("open", body=text, **given).result
    tracker.print(item, str(item["number"]))


@click.command("list")
@on_repository
@click.option(
    "--state", type=click.Choice(["open", "closed", "merged", "all"]), default="open", show_default=True
)
@click.option("--label", metavar="NAME", help="List only items with this label.")
@click.option("--assignee", metavar="USER", help="List only items assigned to USER; @me is you.")
@click.option("--author", metavar="USER", help="List only items opened by USER; @me is you.")
@click.option(
    "--search",
    metavar="WORDS",
    help="List only items with these words in their title or description, or with this number.",
)
@click.option("--before", type=NUMBER, metavar="N", help="List only items numbered below N, for paging.")
@click.option(
    "--limit", type=NUMBER, metavar="N", default=50, show_default=True, help="List at most N items."
)
def list_(tracker: TrackerClient, /, state: str, before: int | None, limit: int, **given: Any) -> None:
    """List by state, label or person, newest first."""
    items: list[Any] = []
    while wanted := min(limit + 1 - len(items), PAGE_ITEMS):
        page = tracker.ask(
            "list", state=None if state == "all" else state, before=before, limit=wanted, **given
        )
        items += page.items
        if len(page.items) < wanted:
            break
        before = items[-1]["number"]
    if tracker.as_json:
        print_json(items[:limit])
        return
    columns = [
        "number",
        "state",
        "author",
        *(["branch"] if tracker.kind == "patch" else []),
        "labels",
        *(["checks", "approvals"] if tracker.kind == "patch" else []),
        "title",
    ]
    shown = [_as_listed(item) for item in items]
    rows = [[safe(_cell(item[name])) for name in columns] for item in shown[:limit]]
    empty = f"no {tracker.kind} found" if state == "all" else f"no {state} {tracker.kind} found"
    print_table([name.upper() for name in columns], rows, empty=empty)
    if len(items) > limit:
        click.echo(f"there are more: --before {items[limit - 1]['number']}", err=True)


def _as_listed(item: Mapping[str, Any]) -> dict[str, Any]:
    """Returns an item with the values of the list's columns."""
    shown = {**item, "checks": "", "approvals": ""}
    if item.get("draft") and item["state"] == "open":
        shown["state"] = "draft"
    if progress := item.get("progress"):  # issues have none
        required = progress["required_approvals"]
        shown["checks"] = progress["checks"]
        shown["approvals"] = f"{progress['approvals']}/{required}" if required else progress["approvals"]
    return shown


@click.command()
@on_item
def show(tracker: TrackerClient, number: int) -> None:
    """Show description, comments and events."""
    item, timeline = tracker.ask("show", wait_s=GIT_S, number=number)
    facts = [(name, _cell(item[name])) for name in ("state", "author", "labels", "assignees") if item[name]]
    if item["kind"] == "patch":
        facts += patch_facts(item)
    parts = ["\n".join([f"{item['kind']} {number}: {item['title']}", *aligned(facts)]), _quoted(item["body"])]
    parts.append("\n".join(map(_entry, timeline)))
    tracker.print({**item, "timeline": timeline}, "\n\n".join(filter(None, parts)))


def patch_facts(patch: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    yield "branch", patch["branch"]
    if patch.get("source"):
        yield "source", patch["source"]
    ref = f"refs/patches/{patch['number']}/head"
    yield "head", f"{patch['head'][:12]} (revision {len(patch['revisions'])}, {ref})"
    for review in patch["reviews"]:
        yield "review", f"{review['author']}: {review['verdict']}{_remark(review)}"
    for name in patch.get("requested_reviewers", ()):
        yield "review", f"{name}: requested"
    for check in patch["checks"]:
        yield "check", f"{check['name']}: {check['state']} {check['url']}"
    if patch.get("open_threads"):
        yield "threads", f"{patch['open_threads']} open"
    if patch["state"] == "open":
        yield "merge", "blocked: " + "; ".join(patch["obstacles"]) if patch["obstacles"] else "allowed"


def _remark(review: Mapping[str, Any]) -> str:
    """Returns why a review does not count in full, in brackets, or nothing."""
    if review["outdated"]:
        return " (outdated)"
    note = review.get("note")
    if review["counts"]:
        return " (counts only for the other authors)" if note else ""
    return f" (does not count: {note})" if note else " (does not count)"


def _cell(value: object) -> str:
    return (", ".join(value) if isinstance(value, list) else str(value)) or "-"


def _quoted(text: str) -> str:
    """Indents a user's text, so that it cannot be mistaken for a line of the timeline."""
    return indent(text.rstrip(), "    ")


def _entry(entry: Mapping[str, Any]) -> str:
    start = f"{local_time(entry['created_ns'])}  {entry['author']}"
    if entry["type"] == "comment":
        edited = " (edited)" if entry["edited_ns"] else ""
        thread = f" in thread {entry['thread']}" if entry.get("thread") else ""
        return f"{start} wrote comment {entry['number']}{thread}{edited}\n{_quoted(entry['text'])}"
    details = "; ".join(
        f"{name}: {value[:12] if name == 'commit' else value}"
        for name, value in entry["details"].items()
        if value
    )
    return f"{start} {entry['action']}" + (f" ({details})" if details else "")


@click.command()
@on_item
@with_text("The comment, in Markdown.")
@click.option("--replace", type=NUMBER, metavar="N", help="Replace the text of comment N.")
def comment(tracker: TrackerClient, number: int, text: str | None, replace: int | None) -> None:
    """Add a comment."""
    if text is None:
        raise click.UsageError("specify the comment with --message or --file")
    stored = tracker.ask("comment", number=number, text=text, replace=replace).result
    tracker.print(stored, f"{tracker.kind} {number}: comment {stored['number']}")


@click.command()
@on_item
@click.option("--title", metavar="TEXT", help="The new title.")
@with_text("The new description.")
@click.option("--if-title", metavar="TEXT", help="Change nothing unless this is still the title.")
def edit(
    tracker: TrackerClient, number: int, title: str | None, text: str | None, if_title: str | None
) -> None:
    """Change the title or the description."""
    if title is None and text is None:
        raise click.UsageError("specify --title, --message or --file")
    expected = {} if if_title is None else {"title": if_title}
    _change(tracker, "edit", "title", number=number, title=title, body=text, expected=expected)


@click.command()
@on_item
def close(tracker: TrackerClient, number: int) -> None:
    """Set the state to closed."""
    _change(tracker, "edit", "state", number=number, state="closed")


@click.command()
@on_item
def reopen(tracker: TrackerClient, number: int) -> None:
    """Set the state to open again."""
    _change(tracker, "edit", "state", number=number, state="open")


@click.command()
@on_item
@click.argument("labels", nargs=-1, required=True)
@click.option("--remove", is_flag=True, help="Remove the labels.")
def label(tracker: TrackerClient, number: int, labels: Sequence[str], remove: bool) -> None:
    """Add or remove labels."""
    _change(tracker, "label", "labels", number=number, **{"remove" if remove else "add": labels})


@click.command()
@on_item
@click.argument("users", nargs=-1, required=True)
@click.option("--remove", is_flag=True, help="Remove the assignees.")
def assign(tracker: TrackerClient, number: int, users: Sequence[str], remove: bool) -> None:
    """Add or remove assignees."""
    _change(tracker, "assign", "assignees", number=number, **{"remove" if remove else "add": users})


def _change(tracker: TrackerClient, method: str, printed: str, /, **params: Any) -> None:
    item = tracker.ask(method, **params).result
    tracker.print(item, f"{item['kind']} {item['number']}: {_cell(item[printed])}")


COMMON: Final = (list_, show, comment, edit, close, reopen, label, assign)


@declare(Property.BY_LOGIN)
@click.group(
    commands=[create, *COMMON],
    epilog=f"""\b
Try:
  aspen issue create team/app 'Login fails' -m 'Since v1.2.' --label bug
  aspen issue list team/app --label bug
  aspen issue comment team/app 1 -m 'I will look.' --as ann
  aspen issue close team/app 1

{EXIT_CODES_HELP}""",
)
def issue() -> None:
    """The issues of a repository. They are also files, in forge/REPO/issues/ of the mount. On a host without
    a node, run `aspen login` first."""
