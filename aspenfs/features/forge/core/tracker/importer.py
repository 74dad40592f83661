"""Stores the refs, issues and patches that `aspen forge import` reads from another forge.

Each write also records the imported value, in the same transaction. A later import compares three values:
the source's, the recorded one and the local one. It follows the source only where nobody has changed the
local value, and reports the rest in `notes`.

In the keys, n is the number in the source, as u32. A digest is the first 16 bytes of SHA-256, and values are
msgpack.

- `g/I` id `s`: [the source's id and time of creation, its address].
- `g/I` id `p`, login in lower case: the local name that `--user` has given.
- `g/I` id `t`, `branch`, `description` or `readers`: the value that both sides last had.
- `g/I` id `r`, ref: the object id.
- `g/I` id `i`, n: [local number, title, digest of the description, labels, assignees, branch, head, state,
  stamp].
- `g/I` id `e`, n, digest of the key of a comment: the digest of its text.
- `g/I` id `e`, n, digest of the key of a thread: [its number, who has resolved it].
- `g/I` id `e`, n, digest of `review state`: [whether it is a draft, the requested reviewers].

An import gives nobody rights by accident. Authors have rights in their items, but an imported author such as
`gitea:ann` or `migrated:ann` matches nobody: the names of accounts, entities and aliases cannot contain a
colon, and those that the forge makes begin with `approle:` or `entity:`.
An imported verdict is an event, and never enters the `reviews` of a patch, which are all that a rule reads.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from hashlib import sha256
from typing import Any, Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.branch_protection import symbolic_ref_chain
from aspenfs.features.forge.core.formats import OBJECT_ID
from aspenfs.features.forge.core.names import HEADS, check_ref, printable_ref
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.core.refs.ancestry import check_commit, is_ancestor
from aspenfs.features.forge.core.refs.connectivity import check_complete
from aspenfs.features.forge.core.refs.packed import SYMBOLIC
from aspenfs.features.forge.core.refs.update import change_refs
from aspenfs.features.forge.core.remotes import NAMESPACES
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker import items
from aspenfs.features.forge.core.tracker.issue_store import (
    COMMENT_ID_BYTES,
    COMMENTS_BYTES_MAX,
    COMMENTS_MAX,
    NUMBER_MAX,
    IssueStore,
    unpack,
)
from aspenfs.features.forge.core.tracker.items import (
    MERGED,
    OPEN,
    ItemComment,
    ItemEvent,
    LineAnchor,
    PatchRevision,
    ReviewThread,
    TrackerItem,
)
from aspenfs.features.forge.core.tracker.patch_push import REVISIONS_MAX
from aspenfs.features.forge.core.tracker.tracker import LABELS_MAX
from aspenfs.features.forge.core.txn_builder import TxnBuilder, retry_of, unchanged
from aspenfs.features.forge.core.validation import check_choice, check_label, check_line, check_text
from aspenfs.limits import MIB
from aspenfs.state_machine import types as kv

VERSIONS_MAX: Final = 20  # of a patch, in one import: each takes a ref and a compare of one transaction
# What follows the repository's id in a key:
_SOURCE = b"s"
_SETTING = b"t"
_PERSON = b"p"
_REF = b"r"
_ITEM = b"i"
_ENTRY = b"e"
_PAGE_ROWS: Final = 100


class SourceItem(NamedTuple):
    """An issue or pull request. `versions` are (commit, time_ns), the head last; an issue has none.

    `source_branch` is the branch of the same repository that the patch is to follow, or empty.
    """

    number: int
    title: str
    body: str
    author: str
    created_ns: int
    updated_ns: int
    labels: Sequence[str]
    assignees: Sequence[str]
    branch: str = ""
    source_branch: str = ""
    base: str = ""
    versions: Sequence[tuple[str, int]] = ()


class SourceEntry(NamedTuple):
    """A comment, a verdict or the state of an item. `key` names it within the item, in every import.

    `commit` is the reviewed or the merged one. A comment on a line has the key of its `thread`, and the first
    one of a thread also its `anchor`, whose revision is left 0.
    """

    key: str
    author: str
    created_ns: int
    text: str = ""
    edited_ns: int = 0
    verdict: str = ""
    state: str = ""
    commit: str = ""
    thread: str = ""
    anchor: LineAnchor | None = None
    resolved_by: str = ""


class _Recorded(NamedTuple):
    """The local number of an item, and its fields as they were last imported. `body` is a digest."""

    number: int
    title: str
    body: bytes
    labels: tuple[str, ...]
    assignees: tuple[str, ...]
    branch: str
    head: str
    state: str = OPEN
    stamp: bytes = b""


class _ImportedComment(NamedTuple):
    key: bytes  # of the import's row, after the repository's id
    comment: ItemComment
    is_unchanged: bool  # it has the text that was last imported


class Importer(IssueStore):
    """Serves one request of an import. Each method raises NotPermitted unless `who` is an admin."""

    def __init__(self, repository: Repository, who: Principal, now_ns: int) -> None:
        super().__init__(repository)
        self._who = who
        self._now_ns = now_ns
        self._start = rows.IMPORT + repository.id
        self.notes: list[str] = []  # what was not imported; each text follows `not imported:` in the report
        self.changed = 0  # the number of refs, items or entries that were written

    async def _commit(self, build: Callable[[TxnBuilder], Awaitable[None]]) -> None:
        """Commits the transaction that `build` fills, and builds it anew if a concurrent write interferes."""
        retry = retry_of("the repository")
        note_count = len(self.notes)
        while retry.attempt():
            del self.notes[note_count:]  # those of the failed attempt
            self.repository.settings.check_exists()
            self.repository.settings.check_admin(self._who, "import into it")
            plan = TxnBuilder([self.repository.same_settings()])
            await build(plan)
            if not plan.operations or (await self.store.txn(plan.compares, plan.operations)).succeeded:
                break
        await self.repository.chunks.yield_to_loop()
        if plan.operations:
            self.changed += 1

    def _read(self, plan: TxnBuilder, key: bytes) -> Any:
        """Returns the value of one of the import's rows, or None, and adds a compare that it stays so."""
        record = self.store.get(self._start + key)
        plan.compares.append(unchanged(self.store, self._start + key))
        return record and unpack(record.value)

    def _record(self, plan: TxnBuilder, key: bytes, value: object) -> None:
        plan.operations.append(kv.put(self._start + key, msgpack.packb(value)))

    # --- the repository ---

    async def begin(self, identity: str, address: str, last_number: int, *, adopt: bool) -> None:
        """Ties the repository to a source, and reserves the numbers up to `last_number` for its items.

        Raises AlreadyExists if it has another source, or none unless `adopt`.
        """

        async def build(plan: TxnBuilder) -> None:
            name = self.repository.settings.name
            known = self._read(plan, _SOURCE)
            if known is None and not adopt:
                raise errors.AlreadyExists(
                    f"there is a repository {name} already; --existing adds to it"
                ).because(Reason.REPOSITORY_EXISTS)
            if known is not None and known[0] != identity:
                raise errors.AlreadyExists(f"{name} was imported from another repository, at {known[1]}")
            self._record(plan, _SOURCE, (identity, address))
            plan.operations.append(kv.merge(rows.COUNTS + self.repository.id, kv.max_(0, last_number)))

        _check_number(last_number or 1)
        await self._commit(build)

    async def remember(self, login: str, name: str) -> None:
        """Stores the local name of a person of the source, for this import and the later ones."""

        key = _PERSON + check_line("login", login).encode()
        name = check_label("name", name)

        async def build(plan: TxnBuilder) -> None:
            if self._read(plan, key) != name:
                self._record(plan, key, name)

        await self._commit(build)

    def people(self) -> Mapping[str, str]:
        """Returns the names that `remember` has stored, by login."""
        start = self._start + _PERSON
        people_rows = self.store.range(start, kv.prefix_end(start))
        return {key.removeprefix(start).decode(): unpack(row.value) for key, row in people_rows}

    def stamps(self) -> Iterator[list[tuple[int, bytes]]]:
        """Yields pages of the source's numbers, each with the stamp that `finish` has stored."""
        start, end = self._start + _ITEM, kv.prefix_end(self._start + _ITEM)
        while page := self.store.range(start, end, limit=_PAGE_ROWS):
            yield [(int.from_bytes(key[-4:]), _Recorded(*unpack(row.value)).stamp) for key, row in page]
            start = page[-1][0] + b"\0"

    async def import_setting(
        self, name: str, value: str, local: Callable[[], str], change: Callable[[], Awaitable[object]]
    ) -> None:
        """Calls `change` if a setting has a new `value` in the source, and nobody has changed it here.

        `local` returns its present value here. A value is recorded only once both sides have it.
        """
        key = _SETTING + name.encode()

        async def build(plan: TxnBuilder) -> None:
            recorded = self._read(plan, key)
            if value == recorded:
                return
            if local() == recorded:
                await change()
            if local() == value:
                self._record(plan, key, value)

        await self._commit(build)

    def count_stored(self, source_number: int, keys: Sequence[str]) -> int | None:
        """Returns how many of these entries are comments of an item, or None if the item is not here."""
        self.repository.settings.check_admin(self._who, "import into it")
        try:
            _, recorded = self._recorded(TxnBuilder([]), source_number)
            number = self.item(recorded.number).number
        except errors.NotFound:
            return None
        ids = {key[-COMMENT_ID_BYTES:] for key in self.comment_keys(number)}
        return sum(_digest(key)[:COMMENT_ID_BYTES] in ids for key in keys)

    async def import_ref(self, name: bytes, value: bytes, *, only_new: bool) -> None:
        """Creates or moves a ref, under the repository's rules.

        It loses no commit that was pushed here: a ref that has changed here moves only by a fast-forward.
        With `only_new`, it leaves alone a ref that exists or was imported before.
        """

        async def build(plan: TxnBuilder) -> None:
            recorded = self._read(plan, _REF + name)
            local = self.repository.refs.get(name)
            if recorded == value or (only_new and (recorded or local)):
                return
            try:
                if local != value:
                    if local != recorded and not await self._is_fast_forward(name, local, value):
                        raise errors.NotPermitted("it was changed here")
                    await change_refs(
                        self.repository, [RefChange(name, local, value)], self._who, self._now_ns
                    )
            except (errors.NotPermitted, errors.InvalidArgument, errors.AlreadyExists, errors.Stale) as error:
                self.notes.append(f"{printable_ref(name)} at {printable_ref(value[:12])}: {error}")
            else:
                self._record(plan, _REF + name, value)

        if not check_ref(name).startswith(NAMESPACES) or not OBJECT_ID.fullmatch(value):
            raise errors.InvalidArgument(
                f"{printable_ref(name)} must be a branch, tag or note that points to an object id"
            )
        await self._commit(build)

    async def _is_fast_forward(self, name: bytes, local: bytes | None, value: bytes) -> bool:
        if local is None or local.startswith(SYMBOLIC) or not name.startswith(HEADS):
            return False
        return await is_ancestor(self.repository, local, value)

    # --- items ---

    async def import_item(self, source: SourceItem) -> tuple[int, bool]:
        """Creates an item as an open one, or updates its fields. Returns its number, and whether it is new.

        A new item gets another number only if its own is taken.
        """
        source = _checked_item(source)
        key = _ITEM + source.number.to_bytes(4)
        number = source.number
        is_new = False

        async def build(plan: TxnBuilder) -> None:
            nonlocal number, is_new
            held = [await self._hold(commit) for commit, _ in source.versions]
            stored = self._read(plan, key)
            is_new = stored is None
            if is_new:
                if self.store.get(self.key(rows.ITEM, number)) is not None:
                    number = await self.take_number()
                self._create(plan, key, source, number)
            else:
                recorded = _Recorded(*stored)
                number = recorded.number
                self._update(plan, key, source, recorded)
            plan.compares += dict.fromkeys(held)  # without repetitions

        await self._commit(build)
        return number, is_new

    async def _hold(self, commit: str) -> kv.Compare:
        """Checks that a commit is stored with its history. Returns a compare that protects it from gc."""
        await check_commit(self.repository, commit.encode())
        await check_complete(self.repository, [commit.encode()])
        if (held := await self.repository.hold(bytes.fromhex(commit))) is None:
            raise errors.Stale(f"the commit {commit} was just garbage-collected: repeat the import")
        return held

    def _create(self, plan: TxnBuilder, key: bytes, source: SourceItem, number: int) -> None:
        labels = tuple(source.labels)
        assignees = tuple(source.assignees)
        kind = items.PATCH if source.versions else items.ISSUE
        item = TrackerItem(
            number, kind, source.title, source.author, source.created_ns, OPEN, labels, assignees
        )
        if source.versions:
            item = self._revised(plan, item._replace(branch=source.branch), source)
            following = item._replace(marks=(items.SOURCE_MARK + source.source_branch,))
            if source.source_branch and self._may_follow(plan, following):
                item = following
        self.write(plan, None, item, [ItemEvent("opened", source.author, source.created_ns, {})], source.body)
        body = _digest(source.body)
        self._record(
            plan, key, _Recorded(number, item.title, body, labels, assignees, item.branch, item.head)
        )

    def _may_follow(self, plan: TxnBuilder, patch: TrackerItem) -> bool:
        """Returns whether the patch may follow its source branch, or has none."""
        try:
            if patch.source:
                self.check_may_follow(plan, patch)
        except errors.AspenError:
            return False
        return True

    def _revised(self, plan: TxnBuilder, patch: TrackerItem, source: SourceItem) -> TrackerItem:
        """Returns the patch with the source's new versions, and adds the operations for its refs."""
        revisions = list(patch.revisions)
        known = {revision.commit for revision in patch.revisions}
        head, _ = source.versions[-1]
        for commit, time_ns in source.versions:
            # The head must be the last revision, also if a forced push has gone back to an earlier commit.
            if commit not in known or commit == head:
                revisions.append(
                    PatchRevision(len(revisions) + 1, commit, source.base, patch.author, time_ns)
                )
        revised = patch._replace(revisions=tuple(revisions))
        before = patch.own_refs
        changes = [
            RefChange(name, self.repository.refs.get(name), commit)
            for name, commit in revised.own_refs.items()
            if before.get(name) != commit
        ]
        plan.operations += [
            kv.put(rows.REF + self.repository.id + change.name, change.new or b"") for change in changes
        ]
        plan.operations += reflog.record(self.repository, changes, self._who, self._now_ns)
        return revised

    def _update(self, plan: TxnBuilder, key: bytes, source: SourceItem, recorded: _Recorded) -> None:
        """Gives an imported item the source's changes, in those fields that nobody has changed here."""
        item = former = self.item(recorded.number)
        events = []
        body = None
        imported = recorded._asdict()  # by field: the source's value as of its last successful import

        def follows(field: str, local: object, in_source: object, *, may_change: bool = True) -> bool:
            """Returns whether the field must take the source's value. It updates `imported` or the notes."""
            if in_source == imported[field]:
                return False
            if in_source == local:  # both sides have made the same change
                imported[field] = in_source
                return False
            if local != imported[field] or not may_change:
                self.notes.append(
                    f"the new {field} of #{source.number}: {item.kind} {item.number} was changed"
                )
                return False
            imported[field] = in_source
            return True

        def event(action: str, **details: str) -> None:
            events.append(ItemEvent(action, self._who.name, source.updated_ns, details))

        if follows("title", item.title, source.title):
            item = item._replace(title=source.title)
            event("retitled", old=former.title, new=item.title)
        if follows("body", _digest(self.body(item.number)), _digest(source.body)):
            body = source.body
            event("edited")
        # These two are sets, so the source's additions and removals are applied beside the local ones.
        for field, action in (("labels", "labeled"), ("assignees", "assigned")):
            local = set(getattr(item, field))
            old = set(imported[field])
            new = set(getattr(source, field))
            added = sorted(new - old - local)
            removed = sorted((old - new) & local)
            names: Any = tuple(sorted(local.union(added).difference(removed)))
            if len(names) > LABELS_MAX:
                self.notes.append(f"the new {field} of #{source.number}: it would have over {LABELS_MAX}")
                continue
            imported[field] = getattr(source, field)
            if added or removed:
                item = item._replace(**{field: names})
                event(action, added=", ".join(added), removed=", ".join(removed))
        if item.revisions and source.versions:
            # A review was given for the present target, so a patch that has one keeps that target.
            may_retarget = item.state != MERGED and not item.reviews
            if follows("branch", item.branch, source.branch, may_change=may_retarget):
                item = item._replace(branch=source.branch)
                event("edited")
            may_revise = item.state != MERGED and len(item.revisions) + len(source.versions) <= REVISIONS_MAX
            source_head, _ = source.versions[-1]
            if follows("head", item.head, source_head, may_change=may_revise):
                item = self._revised(plan, item, source)
                details = {"revision": str(len(item.revisions)), "commit": item.head}
                events.append(ItemEvent("revised", item.author, source.updated_ns, details))
        if events:
            self.write(plan, former, item, events, body)
        if imported != recorded._asdict():
            # Without its stamp, the item is read again if the import ends before `finish`.
            self._record(plan, key, _Recorded(**imported)._replace(stamp=b""))

    async def import_review_state(self, source_number: int, is_draft: bool, reviewers: Sequence[str]) -> None:
        """Applies the source's changes to an open patch's draft state and requested reviewers."""
        source_reviewers = {check_label("reviewer", name) for name in reviewers}

        async def build(plan: TxnBuilder) -> None:
            _, recorded = self._recorded(plan, source_number)
            former = self.item(recorded.number)
            key = _entry_key(source_number, "review state")
            was_draft, recorded_names = self._read(plan, key) or (False, ())
            recorded_reviewers = set(recorded_names)
            is_unchanged = was_draft == is_draft and recorded_reviewers == source_reviewers
            is_open_patch = former.state == OPEN and former.revisions
            if is_unchanged or not is_open_patch:
                return
            local = set(former.requested_reviewers)
            added = source_reviewers - recorded_reviewers - local
            removed = (recorded_reviewers - source_reviewers) & local
            item = former.with_requested_reviewers((local | added) - removed)
            if len(item.requested_reviewers) > LABELS_MAX:
                raise errors.TooLarge(f"a patch cannot have more than {LABELS_MAX} reviewers")
            events = []
            for action, names in (("review-requested", added), ("review-unrequested", removed)):
                if names:
                    details = {"reviewers": ", ".join(sorted(names))}
                    events.append(ItemEvent(action, self._who.name, self._now_ns, details))
            if is_draft != was_draft and is_draft != former.is_draft:
                item = item.with_draft(is_draft)
                events.append(ItemEvent("drafted" if is_draft else "ready", self._who.name, self._now_ns, {}))
            if events:
                self.write(plan, former, item, events)
            self._record(plan, key, (is_draft, sorted(source_reviewers)))

        try:
            await self._commit(build)
        except errors.TooLarge as error:
            self.notes.append(f"the draft state and the requested reviewers of #{source_number}: {error}")

    async def finish(self, source_number: int, stamp: bytes) -> None:
        """Stores a digest of an item's source. The next import skips the item if that is the same."""

        async def build(plan: TxnBuilder) -> None:
            key, recorded = self._recorded(plan, source_number)
            if recorded.stamp != stamp:
                self._record(plan, key, recorded._replace(stamp=stamp))

        await self._commit(build)

    def _recorded(self, plan: TxnBuilder, source_number: int) -> tuple[bytes, _Recorded]:
        key = _ITEM + _check_number(source_number).to_bytes(4)
        if (stored := self._read(plan, key)) is None:
            raise errors.NotFound(f"#{source_number} has not been imported")
        return key, _Recorded(*stored)

    # --- what the source has deleted ---

    async def prune_ref(self, name: bytes) -> None:
        """Deletes a ref if it has its imported value, under the repository's rules."""

        async def build(plan: TxnBuilder) -> None:
            if (recorded := self._read(plan, _REF + name)) is None:
                return
            try:
                if name in symbolic_ref_chain(self.repository, b"HEAD"):
                    raise errors.NotPermitted("it is the default branch")
                if self.repository.refs.get(name) != recorded:
                    raise errors.NotPermitted("it was changed here")
                await change_refs(self.repository, [RefChange(name, recorded, None)], self._who, self._now_ns)
            except (errors.NotPermitted, errors.Stale) as error:
                self.notes.append(f"the deletion of {printable_ref(name)}: {error}")
            else:
                plan.operations.append(kv.delete(self._start + _REF + name))

        await self._commit(build)

    def _imported_comments(self, source_number: int, number: int) -> Iterator[_ImportedComment]:
        """Yields those comments of the local item `number` that an import has written."""
        start = self._start + _ENTRY + source_number.to_bytes(4)
        ids = (key[-COMMENT_ID_BYTES:] for key in self.comment_keys(number))
        comments = dict(zip(ids, self.comments(number), strict=True))
        for key, row in self.store.range(start, kv.prefix_end(start)):
            if comment := comments.get(key.removeprefix(start)[:COMMENT_ID_BYTES]):
                is_unchanged = unpack(row.value) == _digest(comment.text)
                yield _ImportedComment(key.removeprefix(self._start), comment, is_unchanged)

    async def deleted_comments(self, source_number: int, keys: Sequence[str], *, prune: bool) -> list[int]:
        """Returns the numbers of an item's imported comments that the source no longer lists.

        `keys` are those of the entries that it does list. With `prune`, an unlisted comment is emptied and
        not returned, unless it was changed here. It is not removed, since a comment's number is its position.
        """
        self.repository.settings.check_admin(self._who, "import into it")
        _, recorded = self._recorded(TxnBuilder([]), source_number)
        number = recorded.number
        listed_keys = {_entry_key(source_number, key) for key in keys}

        async def empty(key: bytes, former: ItemComment, plan: TxnBuilder) -> None:
            if self.comment(number, former.number) == former:
                comment_key = self.comment_key(number, former.number)
                plan.compares.append(unchanged(self.store, comment_key))
                self.write_comment(
                    plan, number, comment_key, former._replace(text="", edited_ns=self._now_ns)
                )
                self._record(plan, key, _digest(""))

        def find_unlisted() -> list[_ImportedComment]:
            return [
                imported
                for imported in self._imported_comments(source_number, number)
                if imported.comment.text and imported.key not in listed_keys
            ]

        if prune:
            for imported in find_unlisted():
                if imported.is_unchanged:
                    await self._commit(partial(empty, imported.key, imported.comment))
        return sorted(imported.comment.number for imported in find_unlisted())

    async def prune_item(self, source_number: int) -> None:
        """Deletes an item with all its rows and refs, unless somebody has changed or discussed it here."""

        async def build(plan: TxnBuilder) -> None:
            key, recorded = self._recorded(plan, source_number)
            item = self.item(recorded.number)
            fields = item.title, _digest(self.body(item.number)), item.labels, item.assignees
            comments = self._imported_comments(source_number, item.number)
            untouched_count = sum(imported.is_unchanged for imported in comments)
            local = _Recorded(item.number, *fields, item.branch, item.head, item.state, recorded.stamp)
            was_discussed = item.reviews or untouched_count != item.comment_count
            if local != recorded or was_discussed:
                self.notes.append(f"the deletion of #{source_number}: {item.kind} {item.number} was changed")
                return
            self.remove(plan, item)
            deletions = [
                RefChange(name, commit, None)
                for name, commit in item.own_refs.items()
                if self.repository.refs.get(name)
            ]
            if deletions:
                plan.operations += reflog.record(self.repository, deletions, self._who, self._now_ns)
            entries = self._start + _ENTRY + source_number.to_bytes(4)
            plan.operations += [
                kv.delete(self._start + key),
                kv.delete_range(entries, kv.prefix_end(entries)),
            ]

        await self._commit(build)

    # --- comments, verdicts, threads and states ---

    async def import_entry(self, source_number: int, entry: SourceEntry) -> None:
        """Adds an entry to the end of an item's timeline, or updates it.

        A verdict is only history: it is an event, and never one of the patch's `reviews`.
        """
        entry = _checked_entry(entry)

        async def build(plan: TxnBuilder) -> None:
            key, recorded = self._recorded(plan, source_number)
            item = self.item(recorded.number)
            if not entry.state:
                self._comment_on(plan, item, source_number, entry)
            elif entry.state != recorded.state:
                if self._end(plan, item, recorded, entry):
                    self._record(plan, key, recorded._replace(state=entry.state))
                else:
                    self.notes.append(
                        f"that #{source_number} is {entry.state}: patch {item.number} was changed"
                    )

        try:
            await self._commit(build)
        except errors.TooLarge:
            limit = f"{COMMENTS_MAX} comments or {COMMENTS_BYTES_MAX // MIB} MiB"
            self.notes.append(
                f"the comments of #{source_number} beyond the limit of {limit}; keep the source"
            )

    def _end(self, plan: TxnBuilder, item: TrackerItem, recorded: _Recorded, entry: SourceEntry) -> bool:
        """Closes, merges or reopens an item. Returns False if a local change forbids that."""
        state = entry.state
        if item.kind == items.ISSUE and state == MERGED:  # a pull request whose commits the source had lost
            state = items.CLOSED
        if state == item.state:
            return True
        if item.state == MERGED or item.head != recorded.head:
            return False
        if state == OPEN and item.revisions:
            has_its_refs = all(map(self.repository.refs.get, item.own_refs))  # a purge deletes them
            if not has_its_refs or not self._may_follow(plan, item):
                return False
            plan.compares.append(unchanged(self.store, rows.CHANGES + self.repository.id))
        merged_as = (entry.commit or item.head) if state == MERGED else ""
        action = "reopened" if state == OPEN else state
        details = {"commit": merged_as} if merged_as else {}
        event = ItemEvent(action, entry.author or self._who.name, entry.created_ns, details)
        self.write(plan, item, item._replace(state=state, merged_as=merged_as), [event])
        return True

    def _comment_on(
        self, plan: TxnBuilder, item: TrackerItem, source_number: int, entry: SourceEntry
    ) -> None:
        """Adds a comment or verdict to an item, or follows an edit of its text."""
        comment_id = _digest(entry.key)[:COMMENT_ID_BYTES]
        text_digest = _digest(entry.text)
        key = _entry_key(source_number, entry.key)
        comment_key = self.key(rows.COMMENT, item.number) + comment_id
        recorded = self._read(plan, key)
        thread = self._thread_of(plan, item, source_number, entry)  # also an unchanged comment may resolve it
        if recorded == text_digest:
            return
        if recorded is None and entry.verdict:
            details = {"verdict": entry.verdict, "commit": entry.commit}
            self.write(plan, item, item, [ItemEvent("reviewed", entry.author, entry.created_ns, details)])
        if self.store.get(comment_key) is not None:
            comment_number = self.comment_keys(item.number).index(comment_key) + 1
            local = self._comment(comment_key, comment_number)[1]
            if _digest(local.text) not in (recorded, text_digest):
                self.notes.append(f"an edit in #{source_number}: comment {local.number} was changed")
                return
            plan.compares.append(unchanged(self.store, comment_key))
            edited = local._replace(text=entry.text, edited_ns=entry.edited_ns or self._now_ns)
            self.write_comment(plan, item.number, comment_key, edited)
        elif entry.text or thread:
            commit = entry.commit if entry.verdict else ""
            comment = ItemComment(
                0, entry.author, entry.text, entry.created_ns, entry.edited_ns, entry.verdict, commit, thread
            )
            self.write_comment(plan, item.number, comment_key, comment)
        self._record(plan, key, text_digest)

    def _thread_of(self, plan: TxnBuilder, item: TrackerItem, source_number: int, entry: SourceEntry) -> int:
        """Returns the number of the entry's thread, or 0 if it has none.

        A thread's first comment has the anchor. For that one, it also adds the operations that open, resolve
        or reopen the thread.
        """
        if not entry.thread or not item.revisions:
            return 0
        key = _entry_key(source_number, entry.thread)
        number, resolved_by = self._read(plan, key) or (0, "")
        is_up_to_date = number and bool(resolved_by) == bool(entry.resolved_by)
        if entry.anchor is None or is_up_to_date:
            return int(number)
        if number:
            thread = self.thread(item.number, number)
            action = "resolved" if entry.resolved_by else "reopened"
            author = entry.resolved_by or self._who.name
            event = ItemEvent(f"thread-{action}", author, self._now_ns, {"thread": str(number)})
        else:
            number = self.thread_count(item.number) + 1
            matching = [revision.number for revision in item.revisions if revision.commit == entry.commit]
            anchor = entry.anchor._replace(revision=max(matching, default=0))
            thread = ReviewThread(number, anchor, entry.author, entry.created_ns)
            place = {"path": printable_ref(anchor.path), "side": anchor.side, "line": str(anchor.line)}
            event = ItemEvent(
                "thread-opened", entry.author, entry.created_ns, {"thread": str(number)} | place
            )
        self.write(plan, item, item, [event])
        self.write_thread(plan, item.number, thread._replace(resolved_by=entry.resolved_by))
        self._record(plan, key, (number, entry.resolved_by))
        return int(number)


def local_number(repository: Repository, source_number: int) -> int:
    """Returns the number that an import gave to the source's item, or the same number if none did."""
    if source_number >= NUMBER_MAX:
        return source_number
    row = repository.store.get(rows.IMPORT + repository.id + _ITEM + source_number.to_bytes(4))
    return source_number if row is None else _Recorded(*unpack(row.value)).number


def _digest(text: str) -> bytes:
    return sha256(text.encode()).digest()[:16]


def _entry_key(source_number: int, key: str) -> bytes:
    return _ENTRY + source_number.to_bytes(4) + _digest(key)


def _check_number(number: int) -> int:
    if not 0 < number < NUMBER_MAX // 2:  # leaves numbers for new items
        raise errors.InvalidArgument(f"{number} is not a valid issue or patch number")
    return number


def _check_commits(*commits: str) -> None:
    for commit in commits:
        if not OBJECT_ID.fullmatch(commit.encode()):
            raise errors.InvalidArgument(f"{commit!r:.60} is not a valid commit id")


def _checked_item(source: SourceItem) -> SourceItem:
    if len(source.versions) > VERSIONS_MAX or max(len(source.labels), len(source.assignees)) > LABELS_MAX:
        raise errors.TooLarge(
            f"#{source.number} has too many versions, labels or assignees: "
            f"the limits are {VERSIONS_MAX} versions, {LABELS_MAX} labels and {LABELS_MAX} assignees"
        )
    if source.versions:
        _check_commits(source.base, *(commit for commit, _ in source.versions))
        check_ref(HEADS + source.branch.encode())
    return source._replace(
        number=_check_number(source.number),
        title=check_line("title", source.title),
        body=check_text("body", source.body),
        author=check_line("author", source.author),
        labels=tuple(sorted({check_label("label", label) for label in source.labels})),
        assignees=tuple(sorted({check_label("assignee", name) for name in source.assignees})),
    )


def _checked_entry(entry: SourceEntry) -> SourceEntry:
    check_choice("verdict", entry.verdict, ("", items.APPROVE, items.REQUEST_CHANGES))
    check_choice("state", entry.state, ("", *items.STATES))
    if entry.commit or entry.verdict:
        _check_commits(entry.commit)
    anchor = None if entry.anchor is None else LineAnchor(*entry.anchor)
    if anchor is not None:
        check_choice("side", anchor.side, items.SIDES)
        _check_commits(anchor.commit)
    author = check_line("author", entry.author, empty=entry.state == OPEN)
    return entry._replace(author=author, text=check_text("comment", entry.text), anchor=anchor)
