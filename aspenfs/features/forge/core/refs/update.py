"""Updates refs by compare-and-swap in the log. Every ref update goes through this module.

The same transaction compares everything that the update relies on: the old value of each ref, that the new
object is stored, that no ref name is a directory prefix of another, and the settings, reviews and check
results that allowed the update. Before it, `connectivity.py` proves that the new histories are complete.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.audit import recorded_push
from aspenfs.features.forge.core.branch_protection import (
    checks_key,
    read_checks,
    rules_of,
    symbolic_ref_chain,
    unmet_requirements,
)
from aspenfs.features.forge.core.formats import OBJECT_ID
from aspenfs.features.forge.core.names import FOR, HEADS, PATCHES, TAGS, check_ref, printable_ref
from aspenfs.features.forge.core.policy import GIT, RefRule, change_settings, pack_settings
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.refs import checkouts, dates, default_branch, reflog
from aspenfs.features.forge.core.refs.ancestry import check_commit, commits_between, is_ancestor
from aspenfs.features.forge.core.refs.connectivity import check_complete
from aspenfs.features.forge.core.refs.mirrored import BY_MIRROR, check_not_mirrored
from aspenfs.features.forge.core.refs.packed import SYMBOLIC
from aspenfs.features.forge.core.refs.tags import peeled
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.closing import CLOSING_OPERATIONS, find_closed, plan_closed
from aspenfs.features.forge.core.tracker.issue_store import IssueStore, head_mark
from aspenfs.features.forge.core.tracker.items import (
    MERGED,
    ONTO_MARK,
    OPEN,
    SOURCE_MARK,
    ItemEvent,
    PatchPushResult,
    TrackerItem,
)
from aspenfs.features.forge.core.tracker.patch_push import (
    SEARCHED_COMMITS_MAX,
    PatchPush,
    PendingChangeLookup,
    follow_source,
)
from aspenfs.features.forge.core.tracker.rebases import without_lost_rebases
from aspenfs.features.forge.core.tracker.reviewed_diff import with_outgrown_approvals
from aspenfs.features.forge.core.tracker.stacks import follow_deletion
from aspenfs.features.forge.core.txn_builder import TxnBuilder, retry_of, unchanged
from aspenfs.limits import TXN_OPS_MAX
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    absent,
    compare_value,
    delete,
    prefix_end,
    put,
    range_empty,
)

__all__ = ["CHANGES_MAX", "RefChange", "RefUpdateResult", "change_refs", "check_refs", "is_kept_patch_ref"]

CHANGES_MAX: Final = 100  # refs that change as one: each is an operation of the transaction
SYMBOLIC_REFS_MAX: Final = 200  # each change under a policy with rules follows all of them
_REFLOG_OPERATIONS: Final = 4


class RefUpdateResult(NamedTuple):
    """The result of a ref update."""

    revision: int  # of the store
    patches: tuple[PatchPushResult, ...] = ()  # those that it opened, updated or merged
    closed: tuple[int, ...] = ()  # the numbers of the issues that it closed
    warnings: Sequence[str] = ()  # for the log: a line for each issue that it has failed to close


async def change_refs(
    repository: Repository,
    changes: Sequence[RefChange],
    who: Principal,
    now_ns: int,
    options: Sequence[str] = (),
    *,
    merging: TrackerItem | None = None,
    closes: bool = False,
    source: str = "",
    settings: Mapping[str, Any] | None = None,
    confirm: Callable[[], Awaitable[Principal]] | None = None,
    verified: Mapping[bytes, bytes | None] = {},
) -> RefUpdateResult:
    """Updates all of the given refs or none, and returns once the store has accepted that (`Store.txn`).

    - `options` are git's push options, used for refs/for/. `source` is as for `PatchPush`.
    - `merging` is the patch from whose head `Tracker.merge` has made the new commit, as it was
      `checked_against_target`.
    - With `closes`, commits that are merged or reach the default branch close the issues that they name.
      Copies of a history, such as mirrors, leave it out.
    - `settings` are an admin's changes for `change_settings`, which become part of the transaction.
    - `confirm` identifies the user anew before the commit, and raises if the user's access has ended.
    - `verified` has the values that further refs must have for the transaction to succeed.

    Raises Stale if a ref's value is not `old`, NotPermitted if the policy forbids the update, InvalidArgument
    for an invalid name or an incomplete history, AlreadyExists if a name conflicts with another ref, and
    TxnTooLarge if the update does not fit one transaction.
    """
    repository.settings.check_kind(GIT)
    after = _values_after(changes)
    proposals = {
        change.name: PatchPush(repository, change, who, options, source=source)
        for change in changes
        if change.name.startswith(FOR)
    }
    retry = retry_of("a ref")
    with recorded_push(repository.settings.name, who, changes, act="git.merge" if merging else "git.push"):
        while retry.attempt():
            attempt = _Attempt(repository, who, now_ns, after)
            attempt.verify(verified)
            plan = await attempt.plan(
                changes, proposals, merging, follows=True, closes=closes, settings=settings
            )
            who_now = await confirm() if confirm else who
            if (who_now.names, who_now.ids) != (who.names, who.ids):
                # The user's groups may have changed while the history was checked, so other rules may apply.
                who = who_now
                continue
            result = await repository.chunks.txn(plan.compares, plan.operations, {})
            if result.succeeded:
                break
    # The refs have changed, so a failure of the following steps must not fail the update. If a patch stays
    # open though its branch contains it, merging it marks it as merged.
    warnings = []
    left_open = dict(attempt.closing)
    try:
        for number, commit in attempt.closing.items():
            if await _close_issue(repository, number, commit, who, now_ns):
                attempt.closed.append(number)
            del left_open[number]
    except errors.AspenError as error:  # each of the others would wait for the same failure
        name = repository.settings.name
        warnings = [f"cannot close an issue repository={name} issue={left}: {error}" for left in left_open]
    with suppress(errors.AspenError):
        for change in attempt.with_patches:
            attempt.patches += await _mark_contained_patches_merged(repository, change, who, now_ns)
        for change in changes:
            if change.new is None:
                await follow_deletion(IssueStore(repository), change, who, now_ns)
    return RefUpdateResult(result.revision, tuple(attempt.patches), tuple(attempt.closed), warnings)


async def check_refs(
    repository: Repository,
    changes: Sequence[RefChange],
    who: Principal,
    now_ns: int,
    pending: PendingChangeLookup,
) -> None:
    """Raises what `change_refs` would raise after the `pending` changes, but changes nothing."""
    attempt = _Attempt(repository, who, now_ns, _values_after(changes))
    proposals = {
        change.name: PatchPush(repository, change, who, (), trial=pending)
        for change in changes
        if change.name.startswith(FOR)
    }
    with recorded_push(repository.settings.name, who, changes, if_failed=True):
        await attempt.plan(changes, proposals, None)


def is_kept_patch_ref(repository: Repository, change: RefChange) -> bool:
    """Returns whether the change sets a patch's ref to its current value.

    Patch refs are not advertised, so `git push --mirror` sends all of them back.
    """
    name, _, new = change
    return name.startswith(PATCHES) and new is not None and new == repository.refs.get(name)


def _values_after(changes: Sequence[RefChange]) -> dict[bytes, bytes | None]:
    """Returns the new value of each changed ref. Raises for too many refs, or a bad or repeated name."""
    if len(changes) > CHANGES_MAX:
        raise errors.TxnTooLarge(f"cannot change {len(changes)} refs atomically; the limit is {CHANGES_MAX}")
    after = {check_ref(change.name): change.new for change in changes}
    if len(after) < len(changes):
        raise errors.InvalidArgument("a ref is named twice in one change")
    return after


class _Attempt:
    """One attempt at a ref update: builds its transaction from this node's current state."""

    def __init__(
        self, repository: Repository, who: Principal, now_ns: int, after: Mapping[bytes, bytes | None]
    ) -> None:
        self._repository = repository
        self._who = who
        self._now_ns = now_ns
        self._after = after
        self._settings = repository.settings
        self._plan = TxnBuilder([repository.same_settings()])
        self._settings.check_exists()
        self._plan.compares.append(unchanged(repository.store, rows.MIRROR + repository.id))
        self._issues = IssueStore(repository)
        # The transaction has either one compare for each ref that it relies on, or the one for all refs.
        self._refs_same: list[Compare] = []
        self._all_refs_same = unchanged(repository.store, rows.CHANGES + repository.id)
        self._written: list[RefChange] = []  # includes the refs of patches, and a HEAD that follows
        self.patches: list[PatchPushResult] = []
        self.with_patches: list[RefChange] = []  # the changes of branches that have open patches
        self.closed: list[int] = []  # the issues that the transaction closes
        # The issues for which the transaction has no room, with the commit that closes each.
        self.closing: dict[int, str] = {}

    def verify(self, values: Mapping[bytes, bytes | None]) -> None:
        """Makes the transaction require these values, for the refs that it does not change."""
        for name in values.keys() - self._after.keys():
            self._expect(name, values[name])

    def _expect(self, name: bytes, old: bytes | None) -> None:
        """Makes the transaction compare the ref with `old`. Raises Stale if it has another value already."""
        value_now = self._repository.refs.get(name)
        key = rows.REF + self._repository.id + name
        if value_now != old:
            actual = printable_ref(value_now or b"absent")
            expected = printable_ref(old or b"absent")
            raise errors.Stale(f"{self._settings.name}: {printable_ref(name)} is {actual}, not {expected}")
        self._refs_same.append(absent(key) if old is None else compare_value(key, EQUAL, old))

    async def plan(
        self,
        changes: Sequence[RefChange],
        proposals: Mapping[bytes, PatchPush],
        merging: TrackerItem | None,
        *,
        follows: bool = False,
        closes: bool = False,
        settings: Mapping[str, Any] | None = None,
    ) -> TxnBuilder:
        """Checks the changes, and returns their transaction.

        `proposals` has the pushes to refs/for/, by ref name. With `follows`, a patch that follows a changed
        branch gets a new revision. The other arguments are those of `change_refs`.
        """
        for count, change in enumerate(changes, 1):
            if not count % 16:
                await self._repository.chunks.yield_to_loop()
            if change.name in proposals:
                await self._propose(change, proposals[change.name])
            else:
                await self._change(change, merging, is_copy=not closes)
        new_values = (change.new for change in changes)
        old_values = (change.old for change in changes)
        await check_complete(self._repository, new_values, old_values)
        branches = [
            change
            for change in changes
            if change.name.startswith(HEADS) and OBJECT_ID.fullmatch(change.new or b"")
        ]
        if follows:
            for change in branches:
                await self._follow(change)
        self._settle_settings(settings)
        if closes:
            for change in branches:
                await self._close_issues(change)
        return self._finish()

    async def _follow(self, change: RefChange) -> None:
        """Adds a revision to each open patch that follows the branch, unless this update merges it."""
        issues = self._issues
        source = change.name.removeprefix(HEADS).decode(errors="replace")
        if change.old == change.new:
            return
        numbers = issues.following(source)
        # A patch that is opened from the branch meanwhile would miss this revision, so these compares rule
        # that out. Opening a patch changes refs, so `_all_refs_same` can replace them.
        if numbers:
            self._refs_same.append(unchanged(issues.store, rows.COUNTS + self._repository.id))
        elif change.old is not None:
            self._refs_same.append(issues.none_marked(b"", SOURCE_MARK + source))
        for number in numbers:
            if all(pushed.number != number for pushed in self.patches):
                target = issues.item(number).ref
                base = self._after.get(target, self._repository.refs.get(target)) or b""
                changes, pushed = await follow_source(
                    issues, self._plan, number, change, base, self._who, self._now_ns
                )
                self._written += changes
                self.patches.append(pushed)

    async def _close_issues(self, change: RefChange) -> None:
        """Closes the issues that a merged patch or the new commits of the default branch name."""
        issues = self._issues
        name = change.name
        merged = [patch.number for patch in self.patches if patch.ref == name and patch.action == "merged"]
        has_moved = change.old != change.new
        moves_default_branch = has_moved and name == symbolic_ref_chain(self._repository, b"HEAD")[-1]
        if not (merged or moves_default_branch):
            return
        if not OBJECT_ID.fullmatch(change.old or b""):
            return  # the branch is new or was symbolic, so there is no range of new commits
        merged_patch = issues.item(merged[0]) if merged else None
        closing_commits = await find_closed(issues, change, merged_patch)
        for number, commit in closing_commits.items():
            used = max(len(self._plan.operations) + len(self._written), len(self._plan.compares))
            if number in self.closed:
                continue
            if used + CLOSING_OPERATIONS + _REFLOG_OPERATIONS > TXN_OPS_MAX:
                self.closing[number] = commit
            elif plan_closed(issues, self._plan, number, commit, self._who, self._now_ns):
                self.closed.append(number)

    async def _propose(self, change: RefChange, proposal: PatchPush) -> None:
        """Plans a push to refs/for/, which opens or updates a patch."""
        if not self._settings.may_push(self._who):
            raise self._refusal(change, f"{self._who.name} is neither a writer nor a contributor")
        if not self._who.is_named:
            raise self._refusal(change, "a patch needs an author: use a token from `aspen forge token`")
        await self._check_value(change)
        changes, pushed = await proposal.plan(self._plan, self._now_ns)
        self._written += changes  # they change only with the patch's row, which is compared
        self.patches.append(pushed)

    async def _change(self, change: RefChange, merging: TrackerItem | None, *, is_copy: bool) -> None:
        """Checks the change of one ref against the policy and the history, and adds it to the plan."""
        repository = self._repository
        settings = self._settings
        name, old, new = change
        if is_kept_patch_ref(repository, change):
            return
        rules = rules_of(repository, settings, name)
        settings.check_change(name, self._who, rules)
        if name.startswith(PATCHES):
            self._check_patch_ref(change)
        self._expect(name, old)
        if name == b"HEAD":
            self._plan.operations.extend(checkouts.clear_heads(repository))
        if old == new and merging is None:
            return
        if self._who.token != BY_MIRROR:
            check_not_mirrored(repository, name)
        await self._check_value(change)
        if old is None:
            self._refs_same += _name_conflict_compares(repository, name, self._after)
        if rules:
            await self._check_history(change, rules)
        if new is not None and not new.startswith(SYMBOLIC):
            is_protected_tag = rules and name.startswith(TAGS)  # its checks are those of its commit
            commit = await peeled(repository, new.decode()) if is_protected_tag else new.decode()
            await self._admit(change, commit, rules, merging, is_copy=is_copy)
        if old != new:
            self._written.append(change)

    def _check_patch_ref(self, change: RefChange) -> None:
        """Refuses a change below refs/patches/, unless an admin deletes a ref of a patch that is not open.

        Without that exception, a secret or a broken history that anybody pushed would stay for ever.
        """
        if change.new is not None or change.name not in self._repository.refs.known:
            raise self._refusal(change, "the ref belongs to a patch: push to refs/for/<branch>")
        number = int(change.name.split(b"/")[2])  # the name begins with refs/patches/NUMBER/
        patch = self._issues.item(number)
        if patch.state == OPEN or not self._settings.may_administer(self._who):
            raise self._refusal(
                change, "the ref belongs to a patch: an admin can delete it once the patch is closed"
            )
        self._plan.compares.append(self._issues.same(patch))

    async def _check_value(self, change: RefChange) -> None:
        """Raises if the ref cannot have its new value. An object that it names must still exist at the
        commit.
        """
        repository = self._repository
        name, _, new = change
        if new is None:
            if name == b"HEAD":
                raise self._refusal(change, "this ref cannot be deleted")
        elif new.startswith(SYMBOLIC):
            if check_ref(new.removeprefix(SYMBOLIC)) == name == b"HEAD":
                raise errors.InvalidArgument("HEAD must point below refs/")
            if name != b"HEAD" and len(repository.refs.symbolic - {name}) >= SYMBOLIC_REFS_MAX:
                raise errors.TooLarge(
                    f"{self._settings.name} has reached the limit of {SYMBOLIC_REFS_MAX} symbolic refs: "
                    "delete one"
                )
        else:
            held = await repository.hold(bytes.fromhex(new.decode())) if OBJECT_ID.fullmatch(new) else None
            if held is None:
                where = f"{self._settings.name}: {printable_ref(name)}"
                raise errors.InvalidArgument(f"{where}: there is no object {printable_ref(new)}")
            self._plan.compares.append(held)
            if name.startswith((HEADS, b"HEAD")):
                await check_commit(repository, new)

    async def _check_history(self, change: RefChange, rules: Sequence[RefRule]) -> None:
        """Raises NotPermitted if a protected ref would lose commits or become symbolic."""
        repository = self._repository
        name, old, new = change
        if new is not None and new.startswith(SYMBOLIC):
            raise self._refusal(change, "a protected ref cannot become symbolic")
        if old is None or not any(rule.keeps_history for rule in rules):
            return
        if new is None:
            raise self._refusal(change, "it may only be fast-forwarded, not deleted").because(
                Reason.FAST_FORWARD_ONLY
            )
        if name.startswith(TAGS):
            raise self._refusal(change, "a protected tag cannot move")
        if old.startswith(SYMBOLIC):
            # The history to keep is that of the ref to which it leads, so no ref may change meanwhile.
            self._plan.compares.append(self._all_refs_same)
            old = repository.refs.get(symbolic_ref_chain(repository, name)[-1]) or old
        if not old.startswith(SYMBOLIC) and not await is_ancestor(repository, old, new):
            raise self._refusal(change, "it may only be fast-forwarded").because(Reason.FAST_FORWARD_ONLY)

    async def _admit(
        self,
        change: RefChange,
        commit: str,
        rules: Sequence[RefRule],
        merging: TrackerItem | None,
        *,
        is_copy: bool,
    ) -> None:
        """Checks the required approvals and checks, and marks the commit's patch, if any, as merged.

        `is_copy` is true for the copy of a history, as by a mirror or an import.
        """
        issues = self._issues
        patches: list[TrackerItem] = []  # the open patches that this change would merge
        if change.name.startswith(HEADS) and issues.marked(change.name, limit=1):
            self.with_patches.append(change)
            patches = [issues.item(number) for number in issues.marked(change.name, head_mark(commit))]
        if merging is not None:
            patch = issues.item(merging.number)
            expected = OPEN, merging.head, merging.branch, merging.is_draft, merging.reviews
            if (patch.state, patch.head, patch.branch, patch.is_draft, patch.reviews) != expected:
                raise errors.Stale(f"patch {merging.number} was changed concurrently")
            patches = [patch.with_outgrown(merging.outgrown)]
        # No patch can be opened for a branch that does not exist, so an admin may create it without one.
        is_exempt = change.old == change.new or (
            change.old is None and self._settings.may_administer(self._who)
        )
        has_requirements = any(rule.approvals or rule.checks for rule in rules)
        # Any rule keeps a push from merging a patch against a request for changes.
        merges_into_protected_branch = bool(rules and patches) and not is_copy
        if not is_exempt and (has_requirements or merges_into_protected_branch):
            patches = [await without_lost_rebases(self._repository, patch, change.old) for patch in patches]
            if merging is None:  # a push of a patch's head merges it too
                patches = [
                    await with_outgrown_approvals(self._repository, patch, change.old, None)
                    for patch in patches
                ]
            checked = merging.head if merging else commit
            self._check_requirements(change, checked, rules, patches)
        if patches:
            self.patches.append(_plan_merged(issues, self._plan, patches[0], change, self._who, self._now_ns))

    def _check_requirements(
        self, change: RefChange, commit: str, rules: Sequence[RefRule], patches: list[TrackerItem]
    ) -> None:
        """Raises NotPermitted unless `commit` has the approvals and check results that the rules require.

        Several patches may have this commit as their head. The one that lacks least counts, and is sorted to
        the front of `patches`.
        """
        if change.old is None and any(rule.approvals for rule in rules):
            raise self._refusal(change, "the ref requires approvals, so only an admin may create it")
        checks = read_checks(self._repository, commit)
        self._plan.compares.append(unchanged(self._issues.store, checks_key(self._repository, commit)))

        def unmet(patch: TrackerItem | None) -> Sequence[str]:
            return unmet_requirements(self._settings, rules, patch, checks, self._repository.former_names)

        patches.sort(key=lambda patch: len(unmet(patch)))
        if reasons := unmet(patches[0] if patches else None):
            raise self._refusal(change, "; ".join(reasons))

    def _settle_settings(self, wanted: Mapping[str, Any] | None) -> None:
        """Plans the default branch and the `wanted` settings, which share a row."""
        repository = self._repository
        settings = None
        if head_value := self._after.get(b"HEAD"):
            settings = default_branch.choose(repository, head_value, is_by_git=wanted is None)
        elif adopted := default_branch.adopt(repository, self._written, self._who, self._now_ns):
            head, settings = adopted
            self._written.append(head)
            self._plan.compares.append(self._all_refs_same)
        if wanted:
            self._settings.check_admin(self._who, "change it")
            settings = change_settings(settings or self._settings, wanted, repository.former_names)
            self._plan.compares += repository.permit_format(settings.format)
        if settings is not None:
            self._plan.operations.append(put(rows.SETTINGS + repository.id, pack_settings(settings)))

    def _finish(self) -> TxnBuilder:
        """Adds the refs, their reflog and their compares to the plan. Raises TxnTooLarge."""
        start = rows.REF + self._repository.id
        operations = self._plan.operations
        if len({pushed.number for pushed in self.patches}) < len(self.patches):
            raise errors.InvalidArgument(
                "two refs of one change refer to the same patch: push them one by one"
            )
        for name, _, new in self._written:
            date = dates.of_move(self._repository, name, self._now_ns)
            operations.append(
                delete(start + name) if new is None else put(start + name, new, attributes=date)
            )
        if self._written:
            operations += reflog.record(self._repository, self._written, self._who, self._now_ns)
        compares = list(dict.fromkeys(self._plan.compares))
        # One compare for all refs always fits, but fails when any other ref changes meanwhile.
        fits = len(compares) + len(self._refs_same) <= TXN_OPS_MAX
        compares += self._refs_same if fits else [self._all_refs_same]
        if max(len(compares), len(operations)) > TXN_OPS_MAX:
            raise errors.TxnTooLarge(
                "too many refs with patches or checks to change atomically "
                f"(limit {TXN_OPS_MAX} operations in a transaction): push fewer refs"
            )
        return TxnBuilder(compares, operations)

    def _refusal(self, change: RefChange, reason: str) -> errors.NotPermitted:
        return errors.NotPermitted(f"{self._settings.name}: {printable_ref(change.name)}: {reason}")


def _plan_merged(
    issues: IssueStore, plan: TxnBuilder, patch: TrackerItem, change: RefChange, who: Principal, now_ns: int
) -> PatchPushResult:
    """Adds to `plan` that a change of its branch has merged a patch."""
    onto = (change.old or b"").decode(errors="replace")
    commit = (change.new or b"").decode(errors="replace")
    merged = patch._replace(state=MERGED, merged_as=commit)
    merged = merged.with_mark(ONTO_MARK, onto if onto != commit else "")
    event = ItemEvent("merged", who.name, now_ns, {"commit": commit})
    issues.write(plan, patch, merged, [event])
    return PatchPushResult(patch.ref, patch.number, len(patch.revisions), "merged")


async def _close_issue(repository: Repository, number: int, commit: str, who: Principal, now_ns: int) -> bool:
    """Closes an issue in a transaction of its own. Returns whether it was open."""
    retry = retry_of("an issue")
    while retry.attempt():
        repository.settings.check_exists()
        plan = TxnBuilder([repository.same_settings()])
        is_open = plan_closed(IssueStore(repository), plan, number, commit, who, now_ns)
        if not is_open or (await repository.store.txn(plan.compares, plan.operations)).succeeded:
            break
    return is_open


async def _mark_contained_patches_merged(
    repository: Repository, change: RefChange, who: Principal, now_ns: int
) -> list[PatchPushResult]:
    """Marks open patches as merged if the update has brought their heads into the branch, below its tip."""
    issues = IssueStore(repository)
    settled = []
    name, old, new = change
    if old is None or new is None or old.startswith(SYMBOLIC):
        return []
    for commit in await commits_between(repository, old, new, SEARCHED_COMMITS_MAX):
        retry = retry_of("a patch")
        while retry.attempt():
            numbers = issues.marked(name, head_mark(commit.decode()), limit=1)
            if not numbers:
                break
            repository.settings.check_exists()
            plan = TxnBuilder([repository.same_settings()])
            pushed = _plan_merged(issues, plan, issues.item(numbers[0]), change, who, now_ns)
            if (await repository.store.txn(plan.compares, plan.operations)).succeeded:
                settled.append(pushed)
    return settled


def _name_conflict_compares(
    repository: Repository, name: bytes, after: Mapping[bytes, bytes | None]
) -> list[Compare]:
    """Returns the compares that keep refs/heads/a and refs/heads/a/b from coexisting, as git requires.

    Raises AlreadyExists if `name` conflicts with such a ref already.
    """
    refs = repository.refs
    start = rows.REF + repository.id
    parts = name.split(b"/")
    # For refs/heads/a/b/c, these are refs/heads/a and refs/heads/a/b.
    above = [b"/".join(parts[:count]) for count in range(3, len(parts))]
    in_way = [ref for ref in above if after.get(ref, refs.get(ref)) is not None]
    deleted = {ref for ref, new in after.items() if new is None}
    in_way += [ref for ref in refs.below(name + b"/") if ref not in deleted]
    changed_below = [ref for ref in after if ref.startswith(name + b"/")]
    in_way += [ref for ref in changed_below if ref not in deleted]
    if in_way:
        raise errors.AlreadyExists(f"{printable_ref(in_way[0])} conflicts with {printable_ref(name)}")
    compares = [absent(start + ref) for ref in above if ref not in after]
    if not changed_below:
        compares.append(range_empty(start + name + b"/", prefix_end(start + name + b"/")))
    return compares
