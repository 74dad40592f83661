"""Handles a push to refs/for/<branch>: finds or opens the patch, and adds a revision to it. Also adds
the revisions of a patch that follows a branch.

No ref below refs/for/ is ever stored. `features/forge/core/refs/update.py` commits the operations built here,
together with the patch's own refs.
"""

import re
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Final
from urllib.parse import unquote_plus

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.branch_protection import symbolic_ref_chain
from aspenfs.features.forge.core.history import parse_commit
from aspenfs.features.forge.core.names import FOR, HEADS, OBJECT_ID, PATCHES
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.refs.ancestry import commits_between, is_ancestor, read_commit
from aspenfs.features.forge.core.refs.packed import SYMBOLIC
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.issue_store import NUMBER_MAX, IssueStore, head_mark
from aspenfs.features.forge.core.tracker.items import (
    OPEN,
    PATCH,
    SOURCE_MARK,
    ItemEvent,
    PatchPushResult,
    PatchRevision,
    TrackerItem,
)
from aspenfs.features.forge.core.txn_builder import TxnBuilder, unchanged
from aspenfs.features.forge.core.validation import (
    CONTROLS,
    TEXT_BYTES_MAX,
    TITLE_CHARS_MAX,
    check_choice,
    check_line,
    check_text,
)
from aspenfs.state_machine import levels

REVISIONS_MAX: Final = 200
SEARCHED_COMMITS_MAX: Final = 1_000  # of a push, for the heads of open patches
OPTIONS: Final = ("patch", "topic", "title", "description", "draft")
_CHANGE_ID: Final = re.compile(r"^Change-Id: *(\S{1,100}) *$", re.MULTILINE | re.IGNORECASE)
_AUTHOR: Final = re.compile(rb"^author .*", re.MULTILINE)

# Finds the change of a ref that the same push will make first.
PendingChangeLookup = Callable[[bytes], RefChange | None]


def is_patch_option(option: str) -> bool:
    """Returns whether a push option applies to patches. `git push -o` may also carry options for other
    servers.
    """
    return option.partition("=")[0] in OPTIONS


class PatchPush:
    """A push of one ref below refs/for/. It is reused across retries, so it allocates at most one patch
    number.
    """

    def __init__(
        self,
        repository: Repository,
        change: RefChange,
        who: Principal,
        options: Sequence[str],
        *,
        trial: PendingChangeLookup | None = None,
        source: str = "",
    ) -> None:
        """Parses the target branch and the push options.

        `trial` makes this a dry run, which allocates no number and assumes that the pending changes were
        made. `source` is a branch at the pushed commit, which the patch follows from now on. Raises
        InvalidArgument for a deletion or symbolic ref, an unknown branch, or an invalid option.
        """
        if change.new is None or change.new.startswith(SYMBOLIC):
            raise errors.InvalidArgument("refs/for/ takes commits only; `aspen patch close` closes a patch")
        self._repository, self._issues, self._who = repository, IssueStore(repository), who
        self._name, self._commit, self._number = change.name, change.new, NUMBER_MAX if trial else 0
        self._trial, self._source = trial, source
        path = check_text("refs/for/", change.name.removeprefix(FOR).decode(errors="surrogateescape"))
        self._ref, rest = _branch(repository, path)
        self._branch = check_text("branch", self._ref.removeprefix(HEADS).decode(errors="surrogateescape"))
        topic, _, suffix = rest.removeprefix("/").partition("%")
        self._options = {"topic": topic}
        for option in [
            *map(unquote_plus, filter(None, suffix.split(","))),
            *filter(is_patch_option, options),
        ]:
            name, _, value = option.partition("=")
            check = check_text if check_choice("push option", name, OPTIONS) == "description" else check_line
            self._options[name] = (
                check_choice(name, value or "yes", ("yes", "no")) if name == "draft" else check(name, value)
            )

    async def plan(self, plan: TxnBuilder, now_ns: int) -> tuple[list[RefChange], PatchPushResult]:
        """Adds the patch's rows to `plan`. Returns the changes of its refs, and the result for the pusher."""
        repository, author, commit = self._repository, self._who.name, self._commit.decode()
        if (draft := self._options.get("draft")) == "yes":
            await repository.store.require_level(levels.DRAFTS)
        base = repository.refs.get(self._ref)
        if self._trial and (pending := self._trial(self._ref)) and pending.old == base:
            base = pending.new or base
        if base is None or base.startswith(SYMBOLIC):
            raise errors.Stale(f"the branch {self._branch} was deleted")
        content = await read_commit(repository, self._commit)
        if await is_ancestor(repository, self._commit, base):
            raise errors.InvalidArgument(f"no new commits: {self._branch} contains {commit[:12]} already")
        subject, description = split_message(parse_commit(self._commit, content).message)
        if self._source:
            marks, former = {"source": SOURCE_MARK + self._source}, self._find_for_source(plan)
        else:
            marks = self._marks(content, description)
            former = await self._find(plan, base, marks)
        title, body = self._options.get("title"), self._options.get("description")
        if former is None:
            self._number = self._number or await self._issues.take_number()
            item = TrackerItem(
                self._number,
                PATCH,
                title or subject or commit[:12],
                author,
                now_ns,
                branch=self._branch,
                topic=self._options["topic"],
            )
            events, body = [ItemEvent("opened", author, now_ns, {})], description if body is None else body
        else:
            item, events = former._replace(title=title or former.title), []
            if item.title != former.title:
                events.append(ItemEvent("retitled", author, now_ns, {"old": former.title, "new": item.title}))
            if body not in (None, self._issues.body(item.number)):
                events.append(ItemEvent("edited", author, now_ns, {}))
        if draft and item.is_draft != (draft == "yes"):
            item = item.with_draft(draft == "yes")
            events.append(ItemEvent("drafted" if item.is_draft else "ready", author, now_ns, {}))
        changes = []
        if self._source and item.source != self._source:
            item = item._replace(marks=(*item.marks, *marks.values()))
            self._issues.check_may_follow(plan, item)
            if former is not None:
                events.append(ItemEvent("linked", author, now_ns, {"source": self._source}))
        if item.head != commit:
            revision = PatchRevision(len(item.revisions) + 1, commit, base.decode(), author, now_ns)
            changes = _refs(item, revision)
            kept = {mark.partition(" ")[0]: mark for mark in (*item.marks, *marks.values())}
            item = item._replace(revisions=(*item.revisions, revision), marks=tuple(kept.values()))
            if former is not None:
                details = {"revision": str(revision.number), "commit": commit}
                events.append(ItemEvent("revised", author, now_ns, details))
        if events:
            if not self._who.was(item.author, item.created_ns) and not repository.settings.may_write(
                self._who
            ):
                raise errors.NotPermitted(f"only {item.author} and writers may update patch {item.number}")
            self._issues.write(plan, former, item, events, body)
        action = "opened" if former is None else "updated" if events else "unchanged"
        return changes, PatchPushResult(self._name, item.number, len(item.revisions), action)

    def _marks(self, content: bytes, description: str) -> dict[str, str]:
        """Returns the lookup keys that tie this push to a patch, strongest first: topic, Change-Id, amended
        commit.
        """
        found, author = {}, self._who.name
        if self._options["topic"]:
            found["topic"] = f"{author} {self._options['topic']}"
        if ids := _CHANGE_ID.findall(description.rstrip().rpartition("\n\n")[2]):
            found["change"] = ids[-1]
        marks = {kind: f"{kind} {value}" for kind, value in found.items()}
        return marks | {"amended": self._amended_mark(content)}

    def _amended_mark(self, content: bytes) -> str:
        """`commit --amend` and `rebase` keep the author's line with its date, and usually the subject."""
        subject, _ = split_message(parse_commit(b"", content).message)
        written = b"".join(_AUTHOR.findall(content)[:1]) + subject.encode()
        return f"amended {self._who.name} {sha256(written).hexdigest()[:32]}"

    async def _find(self, plan: TxnBuilder, base: bytes, marks: dict[str, str]) -> TrackerItem | None:
        """Returns the open patch that this push updates, or None.

        Adds compares to `plan` that fail if a patch with one of the same lookup keys is opened before the
        commit.
        """
        ledger, wanted = self._issues, self._options.get("patch")
        if wanted is not None:
            return None if wanted == "new" else self._named(wanted)
        explicit = [marks[kind] for kind in ("topic", "change") if kind in marks]
        for mark in [*explicit, head_mark(self._commit.decode()), *([] if explicit else [marks["amended"]])]:
            if numbers := ledger.marked(self._ref, mark):
                return ledger.item(numbers[-1])
            plan.compares.append(ledger.none_marked(self._ref, mark))
        if not explicit and ledger.marked(self._ref, limit=1):
            for commit in await commits_between(self._repository, base, self._commit, SEARCHED_COMMITS_MAX):
                rewritten = self._amended_mark(await read_commit(self._repository, commit))
                for mark in (head_mark(commit.decode()), rewritten):
                    for item in map(ledger.item, ledger.marked(self._ref, mark)):
                        if self._who.was(item.author, item.created_ns):
                            return item
                await self._repository.chunks.yield_to_loop()
        return None

    def _find_for_source(self, plan: TxnBuilder) -> TrackerItem | None:
        """Returns the open patch that follows the source branch already, or else the user's own one that has
        the same head and follows none.
        """
        issues, ref = self._issues, HEADS + self._source.encode()
        if self._repository.refs.get(ref) != self._commit:
            raise errors.Stale(f"the branch {self._source} has moved meanwhile: try again")
        plan.compares.append(unchanged(issues.store, rows.REF + self._repository.id + ref))
        found = [one for one in map(issues.item, issues.following(self._source)) if one.ref == self._ref]
        same = map(issues.item, issues.marked(self._ref, head_mark(self._commit.decode())))
        found += [one for one in same if self._who.was(one.author, one.created_ns) and not one.source]
        return found[0] if found else None

    def _named(self, number: str) -> TrackerItem:
        if not re.fullmatch(r"[0-9]{1,10}", number):
            raise errors.InvalidArgument(f"patch={number}: expected the number of a patch, or `new`")
        try:
            item = self._issues.item(int(number), PATCH)
        except errors.NotFound as error:  # git takes ENOENT for a missing directory, and tries again
            raise errors.InvalidArgument(str(error)) from None
        if item.state != OPEN:
            raise errors.InvalidArgument(f"patch {number} is {item.state}: only open patches take revisions")
        if item.ref != self._ref:
            raise errors.InvalidArgument(
                f"patch {number} is for {item.branch}: push to refs/for/{item.branch}"
            )
        return item


async def follow_source(
    issues: IssueStore,
    plan: TxnBuilder,
    number: int,
    change: RefChange,
    base: bytes,
    who: Principal,
    now_ns: int,
) -> tuple[list[RefChange], PatchPushResult]:
    """Adds the new tip of a patch's source branch to `plan` as a revision; the result is as of
    `PatchPush.plan`. `base` is the tip of the target branch, or empty.

    It never refuses the push. A user without a name adds no revision: the token's owner could approve it.
    Nor does a branch without new commits. `Tracker.obstacles` then prevents the merge.
    """
    assert change.new is not None
    commit, repository = change.new.decode(), issues.repository
    try:
        is_new = bool(OBJECT_ID.fullmatch(base)) and not await is_ancestor(repository, change.new, base)
    except (errors.InvalidArgument, errors.TooLarge):  # a broken history
        is_new = False
    patch = issues.item(number)
    result = PatchPushResult(change.name, number, len(patch.revisions), "unchanged")
    if patch.head == commit:
        plan.compares.append(issues.same(patch))
        return [], result
    if not (is_new and who.is_named and patch.state == OPEN and len(patch.revisions) < REVISIONS_MAX):
        return [], result._replace(action="not updated")
    revision = PatchRevision(len(patch.revisions) + 1, commit, base.decode(), who.name, now_ns)
    event = ItemEvent("revised", who.name, now_ns, {"revision": str(revision.number), "commit": commit})
    issues.write(plan, patch, patch._replace(revisions=(*patch.revisions, revision)), [event])
    return _refs(patch, revision), result._replace(revision=revision.number, action="updated")


def _refs(patch: TrackerItem, revision: PatchRevision) -> list[RefChange]:
    if revision.number > REVISIONS_MAX:
        raise errors.TooLarge(f"patch {patch.number} has {REVISIONS_MAX} revisions: close it and push again")
    start, commit = PATCHES + b"%d/" % patch.number, revision.commit.encode()
    return [
        RefChange(start + b"head", patch.head.encode() or None, commit),
        RefChange(start + b"%d" % revision.number, None, commit),
    ]


def _branch(repository: Repository, path: str) -> tuple[bytes, str]:
    """Splits `path` into the ref of the branch that it starts with, and the rest."""
    for end in reversed([matched.start() for matched in re.finditer(r"[/%]|$", path)]):
        ref = symbolic_ref_chain(repository, HEADS + path[:end].encode())[-1]
        if ref.startswith(HEADS) and repository.refs.get(ref) is not None:
            return ref, path[end:]
    raise errors.InvalidArgument(f"refs/for/{path}: {repository.settings.name} has no such branch")


def split_message(text: str) -> tuple[str, str]:
    """Splits a commit message into a title and a body, each truncated to the tracker's limit."""
    text = text.encode(errors="replace")[: TEXT_BYTES_MAX - 1].decode(errors="ignore").replace("\0", "")
    subject, _, body = check_text("message", text).strip().partition("\n")
    body = body.strip("\n")
    return CONTROLS.sub(" ", subject)[:TITLE_CHARS_MAX].strip(), body and body + "\n"
