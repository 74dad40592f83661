"""Finds the issues that merged commits name, as in "Fixes #3", and builds the operations that close them.

`features/forge/core/refs/update.py` decides which changes of refs close issues, and commits the operations.

The transaction that moves a branch closes the issues that the new commits name, as many as fit: about 15. The
others follow in transactions of their own; a crash in between leaves them open. The event `closed` records
the commit. A commit is skipped if it is an ancestor of a recorded one, or has its author, date and subject.
Only callers that pass `closes` to `change_refs` close issues. By path the daemon cannot tell a push from a
fetch, so an import holds the host-local file `objects/import.lock`.
"""

import re
from collections.abc import Hashable, Iterator
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core.history import Commit, parse_commit
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.refs.ancestry import commits_between, is_ancestor, read_commit
from aspenfs.features.forge.core.tracker.issue_store import IssueStore, head_mark
from aspenfs.features.forge.core.tracker.items import CLOSED, ISSUE, OPEN, PATCH, ItemEvent, TrackerItem
from aspenfs.features.forge.core.tracker.patch_push import SEARCHED_COMMITS_MAX
from aspenfs.features.forge.core.txn_builder import TxnBuilder
from aspenfs.features.forge.core.validation import TEXT_BYTES_MAX
from aspenfs.lru import Lru

NAMED_MAX: Final = 100  # issues that one text closes
CLOSING_OPERATIONS: Final = 7  # of a transaction, for one issue
PATCHES_EXAMINED: Final = 100  # the newest open ones, for those that will close an issue
_NUMBERS_KEPT: Final = 50_000  # by `NamedIssues`, where each patch counts as ten
_NUMBER: Final = r"(?:[\w./-]{1,200})?#[0-9]{1,10}\b"
_CLOSES: Final = re.compile(
    r"(?<![\w/-])(?:clos(?:e[sd]?|ing)|fix(?:e[sd]|ing)?|resolv(?:e[sd]?|ing))(?::[ \t]*|[ \t]+)(?:issues? )?"
    rf"({_NUMBER}(?:(?:, and |, ?| and | ){_NUMBER}){{0,{NAMED_MAX}}})",
    re.IGNORECASE,
)
# A revert quotes the subject of the reverted commit, and the commit that merges it repeats that.
_REVERT: Final = re.compile(r'^(?:Merge patch [0-9]+: )?Revert ".*', re.MULTILINE)
# By path, only the pusher's own git has checked the history. A broken one must not refuse the push.
_UNREADABLE: Final = (errors.InvalidArgument, errors.TooLarge)


def named_issues(text: str, repository: str) -> list[int]:
    """Returns the numbers that a text names after a closing word, as `#3` or `team/app#3`."""
    numbers: list[int] = []
    for matched in _CLOSES.finditer(_REVERT.sub("", text[:TEXT_BYTES_MAX])) if "#" in text else ():
        named = re.findall(r"([\w./-]*)#([0-9]+)", matched[1])
        numbers += [int(number) for place, number in named if place in ("", repository)]
    return list(dict.fromkeys(numbers))[:NAMED_MAX]


class NamedIssues:
    """Remembers the issues that each open patch names, since that takes reading its commits."""

    def __init__(self) -> None:
        self._by_patch: Lru[Hashable, frozenset[int]] = Lru(_NUMBERS_KEPT, overhead=10)

    async def patches_closing(self, issues: IssueStore, number: int) -> list[TrackerItem]:
        """Returns the open patches whose title, description or commits name an issue, the newest first."""
        patches = [issues.item(patch) for patch in issues.numbers(PATCH, OPEN, limit=PATCHES_EXAMINED)]
        return [patch for patch in patches if number in await self._named_by(issues, patch)]

    async def _named_by(self, issues: IssueStore, patch: TrackerItem) -> frozenset[int]:
        repository = issues.repository
        name = repository.settings.name
        # Each edit and each push adds an event. After a restore, a count of events can come again.
        key = repository.id, name, patch.number, patch.event_count, patch.head
        if (known := self._by_patch.get(key)) is not None:
            return known
        numbers = set(named_issues(f"{patch.title}\n{issues.body(patch.number)}", name))
        base = patch.revisions[-1].base.encode()
        with suppress(*_UNREADABLE):
            for identity in await commits_between(
                repository, base, patch.head.encode(), SEARCHED_COMMITS_MAX
            ):
                commit = parse_commit(identity, await read_commit(repository, identity))
                numbers.update(named_issues(commit.message, name))
                await repository.chunks.yield_to_loop()
        return self._by_patch.keep(key, frozenset(numbers), len(numbers))


async def find_closed(issues: IssueStore, change: RefChange, merged: TrackerItem | None) -> dict[int, str]:
    """Returns the open issues that a branch's new commits close, each with the newest commit that names it.

    The title and description of a patch count as part of its head's message. `merged` is the patch that the
    change merges, whose commits are not in the branch if it was squashed.
    """
    repository = issues.repository
    name, old, new = change
    assert old is not None
    assert new is not None
    closed_by: dict[int, str] = {}
    if not issues.counts(ISSUE)[OPEN]:
        return closed_by
    with suppress(*_UNREADABLE):
        # Maps each commit whose message is searched to the commit that the event `closed` will record.
        commits = {
            identity: identity
            for identity in await commits_between(repository, old, new, SEARCHED_COMMITS_MAX)
        }
        if merged is not None and (head := merged.head.encode()) not in commits:
            squashed = await commits_between(repository, old, head, SEARCHED_COMMITS_MAX)
            commits = dict.fromkeys((*commits, head, *squashed), new) | commits
        has_patches = bool(issues.marked(name, limit=1))
        for identity, recorded in commits.items():
            commit = parse_commit(identity, await read_commit(repository, identity))
            patches = issues.marked(name, head_mark(identity.decode())) if has_patches else []
            texts = [
                commit.message,
                *(f"{issues.item(number).title}\n{issues.body(number)}" for number in patches),
            ]
            for number in _open_issues(issues, texts):
                if number not in closed_by and not await _has_closed(issues, commit, number):
                    closed_by[number] = recorded.decode()
                await repository.chunks.yield_to_loop()
            await repository.chunks.yield_to_loop()
    return closed_by


def _open_issues(issues: IssueStore, texts: list[str]) -> Iterator[int]:
    for text in texts:
        for number in named_issues(text, issues.repository.settings.name):
            with suppress(errors.NotFound):
                if issues.item(number, ISSUE).state == OPEN:
                    yield number


async def _has_closed(issues: IssueStore, commit: Commit, number: int) -> bool:
    """Returns whether the commit has closed the issue before: itself, by a merge, or before a rebase."""
    repository = issues.repository
    for event in issues.events(number):
        if event.action == "closed" and (former := event.details.get("commit", "").encode()):
            with suppress(*_UNREADABLE):  # gc has dropped it
                closer = parse_commit(former, await read_commit(repository, former))
                is_copy = (closer.author, closer.subject) == (commit.author, commit.subject)
                if is_copy or await is_ancestor(repository, commit.id, former):
                    return True
    return False


def plan_closed(
    issues: IssueStore, plan: TxnBuilder, number: int, commit: str, who: Principal, now_ns: int
) -> bool:
    """Adds the operations that close an issue to `plan`. Returns False if it is closed already."""
    issue = issues.item(number)
    if issue.state == OPEN:
        event = ItemEvent("closed", who.name, now_ns, {"commit": commit})
        issues.write(plan, issue, issue._replace(state=CLOSED), [event])
    return issue.state == OPEN
