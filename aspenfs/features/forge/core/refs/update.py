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
    """The result of a ref update: the store's revision, the patches that it opened, updated or merged, and
    the numbers of the issues that it closed.
    """

    revision: int
    patches: tuple[PatchPushResult, ...] = ()
    closed: tuple[int, ...] = ()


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
    """Updates all of the given refs or none. Returns once the store has accepted the transaction
    (`Store.txn`).

    `options` are git's push options, used for refs/for/. Only `Tracker.merge` passes `merging`: the patch
    from whose head it made the new commit. With `closes`, commits that are merged or reach the default branch
    close the issues that they name; copies of a history, such as mirrors, leave it out. `source` is as for
    `PatchPush`. `confirm` identifies the user anew before the commit, and raises if its access has ended.
    An admin's `settings` for `change_settings` are part of the transaction, and so is the condition that the
    `verified` refs have these values.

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
            present = await confirm() if confirm else who
            if (present.names, present.ids) != (who.names, who.ids):  # other rules may apply
                who = present
                continue
            result = await repository.chunks.txn(plan.compares, plan.operations, {})
            if result.succeeded:
                break
    # The refs have changed, whatever happens now. A patch that stays open is settled by merging it.
    with suppress(errors.AspenError):
        for number, commit in attempt.closing.items():
            if await _close_issue(repository, number, commit, who, now_ns):
                attempt.closed.append(number)
        for change in attempt.with_patches:
            attempt.patches += await _mark_contained_patches_merged(repository, change, who, now_ns)
        for deletion in (change for change in changes if change.new is None):
            await follow_deletion(IssueStore(repository), deletion, who, now_ns)
    return RefUpdateResult(result.revision, tuple(attempt.patches), tuple(attempt.closed))


async def check_refs(
    repository: Repository,
    changes: Sequence[RefChange],
    who: Principal,
    now_ns: int,
    pending: PendingChangeLookup,
) -> None:
    """Dry run of `change_refs`: raises what it would raise if the `pending` changes were made first."""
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
    if len(changes) > CHANGES_MAX:
        raise errors.TxnTooLarge(f"{len(changes)} refs cannot change as one; the limit is {CHANGES_MAX}")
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
        self._all_refs_same = unchanged(repository.store, rows.CHANGES + repository.id)
        self._refs_same: list[Compare] = []
        self._written: list[RefChange] = []
        self.patches: list[PatchPushResult] = []
        self.with_patches: list[RefChange] = []  # of branches that have open patches
        self.closed: list[int] = []
        self.closing: dict[int, str] = {}  # issues for which the transaction has no room, with their commits

    def verify(self, values: Mapping[bytes, bytes | None]) -> None:
        for name in values.keys() - self._after.keys():
            self._expect(name, values[name])

    def _expect(self, name: bytes, old: bytes | None) -> None:
        """Makes the transaction compare the ref with `old`. Raises Stale if it has another value already."""
        value_now = self._repository.refs.get(name)
        key = rows.REF + self._repository.id + name
        if value_now != old:
            now, expected = (printable_ref(value or b"absent") for value in (value_now, old))
            raise errors.Stale(f"{self._settings.name}: {printable_ref(name)} is {now}, not {expected}")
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
        for count, change in enumerate(changes, 1):
            if not count % 16:
                await self._repository.chunks.yield_to_loop()
            if change.name in proposals:
                await self._propose(change, proposals[change.name])
            else:
                await self._change(change, merging)
        await check_complete(
            self._repository, (change.new for change in changes), (change.old for change in changes)
        )
        branches = [
            change
            for change in changes
            if change.name.startswith(HEADS) and OBJECT_ID.fullmatch(change.new or b"")
        ]
        for change in branches if follows else ():
            await self._follow(change)
        self._settle_settings(settings)
        for change in branches if closes else ():
            await self._close_issues(change)
        return self._finish()

    async def _follow(self, change: RefChange) -> None:
        """Adds a revision to each open patch that follows the branch, unless this update merges it."""
        issues = self._issues
        source = change.name.removeprefix(HEADS).decode(errors="replace")
        if change.old == change.new:
            return
        numbers = issues.following(source)
        # No patch may be opened from the branch meanwhile. That changes refs, so `_all_refs_same` covers it.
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
        merged = [patch.number for patch in self.patches if (patch.ref, patch.action) == (name, "merged")]
        is_default = change.old != change.new and name == symbolic_ref_chain(self._repository, b"HEAD")[-1]
        if not (merged or is_default) or not OBJECT_ID.fullmatch(change.old or b""):
            return
        closing_commits = await find_closed(issues, change, issues.item(merged[0]) if merged else None)
        for number, commit in closing_commits.items():
            used = max(len(self._plan.operations) + len(self._written), len(self._plan.compares))
            if number in self.closed:
                continue
            if used + CLOSING_OPERATIONS + _REFLOG_OPERATIONS > TXN_OPS_MAX:
                self.closing[number] = commit
            elif plan_closed(issues, self._plan, number, commit, self._who, self._now_ns):
                self.closed.append(number)

    async def _propose(self, change: RefChange, proposal: PatchPush) -> None:
        if not self._settings.may_push(self._who):
            raise self._refusal(change, f"{self._who.name} is neither a writer nor a contributor")
        if not self._who.is_named:
            raise self._refusal(change, "a patch needs an author: use a token of `aspen forge token`")
        await self._check_value(change)
        changes, pushed = await proposal.plan(self._plan, self._now_ns)
        self._written += changes  # they change only with the patch's row, which is compared
        self.patches.append(pushed)

    async def _change(self, change: RefChange, merging: TrackerItem | None) -> None:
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
            self._admit(change, commit, rules, merging)
        if old != new:
            self._written.append(change)

    def _check_patch_ref(self, change: RefChange) -> None:
        """Allows only one direct change below refs/patches/: an admin deletes a ref of a patch that is not
        open.

        Without that, a secret or a broken history that anybody pushed would stay for ever.
        """
        if change.new is not None or change.name not in self._repository.refs.known:
            raise self._refusal(change, "it belongs to a patch: push to refs/for/<branch>")
        patch = self._issues.item(int(change.name.split(b"/")[2]))
        if patch.state == OPEN or not self._settings.may_administer(self._who):
            raise self._refusal(change, "it belongs to a patch: an admin can delete it once that is closed")
        self._plan.compares.append(self._issues.same(patch))

    async def _check_value(self, change: RefChange) -> None:
        repository = self._repository
        name, _, new = change
        if new is None:
            if name == b"HEAD":
                raise self._refusal(change, "it cannot be deleted")
        elif new.startswith(SYMBOLIC):
            if check_ref(new.removeprefix(SYMBOLIC)) == name == b"HEAD":
                raise errors.InvalidArgument("HEAD must point below refs/")
            if name != b"HEAD" and len(repository.refs.symbolic - {name}) >= SYMBOLIC_REFS_MAX:
                raise errors.TooLarge(
                    f"{self._settings.name} has {SYMBOLIC_REFS_MAX} symbolic refs: delete one"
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
            self._plan.compares.append(self._all_refs_same)
            old = repository.refs.get(symbolic_ref_chain(repository, name)[-1]) or old
        if not old.startswith(SYMBOLIC) and not await is_ancestor(repository, old, new):
            raise self._refusal(change, "it may only be fast-forwarded").because(Reason.FAST_FORWARD_ONLY)

    def _admit(
        self, change: RefChange, commit: str, rules: Sequence[RefRule], merging: TrackerItem | None
    ) -> None:
        """Checks the required approvals and check results, and marks the commit's patch as merged, if it has
        one.
        """
        ledger = self._issues
        settings = self._settings
        patches: list[TrackerItem] = []
        if change.name.startswith(HEADS) and ledger.marked(change.name, limit=1):
            self.with_patches.append(change)
            patches = [ledger.item(number) for number in ledger.marked(change.name, head_mark(commit))]
        if merging is not None:
            patches = [ledger.item(merging.number)]
            now = patches[0].state, patches[0].head, patches[0].branch, patches[0].is_draft
            if now != (OPEN, merging.head, merging.branch, merging.is_draft):
                raise errors.Stale(f"patch {merging.number} has changed meanwhile")
        # No patch can be opened for a branch that does not exist: an admin makes the beginning.
        exempt = change.old == change.new or (change.old is None and settings.may_administer(self._who))
        if not exempt and any(rule.approvals or rule.checks for rule in rules):
            if change.old is None and any(rule.approvals for rule in rules):
                raise self._refusal(change, "it requires approvals, so only an admin may create it")
            checked = merging.head if merging else commit
            checks = read_checks(self._repository, checked)
            self._plan.compares.append(unchanged(ledger.store, checks_key(self._repository, checked)))
            names = self._repository.former_names
            patches.sort(key=lambda patch: len(unmet_requirements(settings, rules, patch, checks, names)))
            if reasons := unmet_requirements(settings, rules, patches[0] if patches else None, checks, names):
                raise self._refusal(change, "; ".join(reasons))
        if patches:
            self.patches.append(_plan_merged(ledger, self._plan, patches[0], change, self._who, self._now_ns))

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
            settings = change_settings(settings or self._settings, wanted)
            self._plan.compares += repository.permit_format(settings.format)
        if settings is not None:
            self._plan.operations.append(put(rows.SETTINGS + repository.id, pack_settings(settings)))

    def _finish(self) -> TxnBuilder:
        start = rows.REF + self._repository.id
        operations = self._plan.operations
        if len({pushed.number for pushed in self.patches}) < len(self.patches):
            raise errors.InvalidArgument("two refs of one change mean the same patch: push them one by one")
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
            raise errors.TxnTooLarge("too many refs with patches or checks to change as one: push fewer")
        return TxnBuilder(compares, operations)

    def _refusal(self, change: RefChange, reason: str) -> errors.NotPermitted:
        return errors.NotPermitted(f"{self._settings.name}: {printable_ref(change.name)}: {reason}")


def _plan_merged(
    ledger: IssueStore, plan: TxnBuilder, patch: TrackerItem, change: RefChange, who: Principal, now_ns: int
) -> PatchPushResult:
    onto, commit = ((value or b"").decode(errors="replace") for value in (change.old, change.new))
    merged = patch._replace(state=MERGED, merged_as=commit).with_mark(
        ONTO_MARK, onto if onto != commit else ""
    )
    event = ItemEvent("merged", who.name, now_ns, {"commit": commit})
    ledger.write(plan, patch, merged, [event])
    return PatchPushResult(patch.ref, patch.number, len(patch.revisions), "merged")


async def _close_issue(repository: Repository, number: int, commit: str, who: Principal, now_ns: int) -> bool:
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
    """Marks open patches as merged if the update has brought their heads into the branch, below its
    new tip.
    """
    ledger = IssueStore(repository)
    settled = []
    name, old, new = change
    if old is None or new is None or old.startswith(SYMBOLIC):
        return []
    for commit in await commits_between(repository, old, new, SEARCHED_COMMITS_MAX):
        retry = retry_of("a patch")
        while retry.attempt():
            numbers = ledger.marked(name, head_mark(commit.decode()), limit=1)
            if not numbers:
                break
            repository.settings.check_exists()
            plan = TxnBuilder([repository.same_settings()])
            pushed = _plan_merged(ledger, plan, ledger.item(numbers[0]), change, who, now_ns)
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
    above = [b"/".join(parts[:count]) for count in range(3, len(parts))]
    below = [ref for ref in refs.below(name + b"/") if after.get(ref, b"") is not None]
    in_way = [ref for ref in above if (after[ref] if ref in after else refs.get(ref)) is not None] + below
    in_way += [ref for ref, new in after.items() if new is not None and ref.startswith(name + b"/")]
    if in_way:
        raise errors.AlreadyExists(f"{printable_ref(in_way[0])} is in the way of {printable_ref(name)}")
    compares = [absent(start + ref) for ref in above if ref not in after]
    if not any(ref.startswith(name + b"/") for ref in after):
        compares.append(range_empty(start + name + b"/", prefix_end(start + name + b"/")))
    return compares
