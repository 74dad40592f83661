"""The one way in which refs change: by compare-and-swap in the log.

What a change relies on is compared in the same transaction: the former value of each ref, that the new object
is there, that no ref has a part of the name of another one, and the settings, reviews and results of checks
by which it was allowed.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.forge import default_branch, reflog, rows
from aspenfs.forge.ancestry import check_commit, commits_between, is_ancestor
from aspenfs.forge.items import MERGED, OPEN, Event, Item, Pushed
from aspenfs.forge.ledger import Ledger, head_mark
from aspenfs.forge.names import FOR, HEADS, OBJECT_ID, PATCHES, TAGS, check_ref, shown
from aspenfs.forge.packed import SYMBOLIC
from aspenfs.forge.plan import Plan, attempts, unchanged
from aspenfs.forge.policy import Rule, pack_settings
from aspenfs.forge.ports import RefChange, Who
from aspenfs.forge.proposing import SEARCHED_COMMITS_MAX, Pending, Proposal
from aspenfs.forge.repository import Repository
from aspenfs.forge.requirements import checks_key, followed, lacking, read_checks, rules_of
from aspenfs.kv.types import EQUAL, Compare, absent, compare_value, delete, prefix_end, put, range_empty
from aspenfs.limits import TXN_OPS_MAX

__all__ = ["CHANGES_MAX", "Changed", "RefChange", "change_refs", "check_refs"]

CHANGES_MAX: Final = 100  # refs that change as one: each is an operation of the transaction
SYMBOLIC_REFS_MAX: Final = 200  # each change under a policy with rules follows all of them


class Changed(NamedTuple):
    """`revision` is the store's. `patches`: those that the change has opened, updated or merged."""

    revision: int
    patches: tuple[Pushed, ...] = ()


async def change_refs(
    repository: Repository, changes: Sequence[RefChange], who: Who, now_ns: int, options: Sequence[str] = (),
    *, merging: Item | None = None,
) -> Changed:  # fmt: skip
    """Changes all refs or none. Returns when the store has accepted that (`Store.txn`).

    `options` are git's push options, for refs/for/. `merging` is for `Tracker.merge` alone: the patch from
    whose head it has made the new commit.

    Stale: a ref has another value than `old`. NotPermitted: by the policy. InvalidArgument: a wrong name, or
    a missing object. AlreadyExists: another ref is in the way. TxnTooLarge."""
    after = _values_after(changes)
    proposals = {
        one.name: Proposal(repository, one, who, options) for one in changes if one.name.startswith(FOR)
    }
    for _ in attempts("a ref"):
        attempt = _Attempt(repository, who, now_ns, after)
        plan = await attempt.plan(changes, proposals, merging)
        result = await repository.chunks.txn(plan.compares, plan.operations, {})
        if result.succeeded:
            break
    # The refs have changed, whatever happens now. A patch that stays open is settled by merging it.
    with suppress(errors.AspenError):
        for change in attempt.with_patches:
            attempt.patches += await _settle_contained(repository, change, who, now_ns)
    return Changed(result.revision, tuple(attempt.patches))


async def check_refs(
    repository: Repository, changes: Sequence[RefChange], who: Who, now_ns: int, pending: Pending
) -> None:
    """Raises what `change_refs` would raise for these changes after the pending ones, and changes nothing."""
    attempt = _Attempt(repository, who, now_ns, _values_after(changes))
    proposals = {
        one.name: Proposal(repository, one, who, (), trial=pending)
        for one in changes
        if one.name.startswith(FOR)
    }
    await attempt.plan(changes, proposals, None)


def _values_after(changes: Sequence[RefChange]) -> dict[bytes, bytes | None]:
    if len(changes) > CHANGES_MAX:
        raise errors.TxnTooLarge(f"{len(changes)} refs cannot change as one; the limit is {CHANGES_MAX}")
    after = {check_ref(change.name): change.new for change in changes}
    if len(after) < len(changes):
        raise errors.InvalidArgument("a ref is named twice in one change")
    return after


class _Attempt:
    """One transaction, planned from this node's state."""

    def __init__(
        self, repository: Repository, who: Who, now_ns: int, after: Mapping[bytes, bytes | None]
    ) -> None:
        self._repository, self._who, self._now_ns, self._after = repository, who, now_ns, after
        self._settings, self._plan = repository.settings, Plan([repository.same_settings()])
        self._settings.check_exists()
        self._ledger = Ledger(repository)
        self._all_refs_same = unchanged(repository.store, rows.CHANGES + repository.id)
        self._refs_same: list[Compare] = []
        self._written: list[RefChange] = []
        self.patches: list[Pushed] = []
        self.with_patches: list[RefChange] = []  # of branches that have open patches

    async def plan(
        self, changes: Sequence[RefChange], proposals: Mapping[bytes, Proposal], merging: Item | None
    ) -> Plan:
        for count, change in enumerate(changes, 1):
            if not count % 16:
                await self._repository.chunks.yield_to_loop()
            if change.name in proposals:
                await self._propose(change, proposals[change.name])
            else:
                await self._change(change, merging)
        self._settle_default_branch()
        return self._finish()

    async def _propose(self, change: RefChange, proposal: Proposal) -> None:
        if not self._settings.may_push(self._who):
            raise self._refusal(change, f"{self._who.name} is neither a writer nor a contributor")
        if not self._who.is_named:
            raise self._refusal(change, "a patch needs an author: use a token of `aspen forge token`")
        await self._check_value(change)
        changes, pushed = await proposal.plan(self._plan, self._now_ns)
        self._written += changes  # they change only with the patch's row, which is compared
        self.patches.append(pushed)

    async def _change(self, change: RefChange, merging: Item | None) -> None:
        repository, settings, (name, old, new) = self._repository, self._settings, change
        rules = rules_of(repository, settings, name)
        settings.check_change(name, self._who, rules)
        if name.startswith(PATCHES):
            self._check_patch_ref(change)
        found = repository.refs.get(name)
        if found != old:
            values = [shown(value or b"absent") for value in (found, old)]
            raise errors.Stale(f"{settings.name}: {shown(name)} is {values[0]}, not {values[1]}")
        key = rows.REF + repository.id + name
        self._refs_same.append(absent(key) if old is None else compare_value(key, EQUAL, old))
        if old == new and merging is None:
            return
        await self._check_value(change)
        if old is None:
            self._refs_same += _apart(repository, name, self._after)
        if rules:
            await self._check_history(change, rules)
        if new is not None and not new.startswith(SYMBOLIC):
            self._admit(change, new.decode(), rules, merging)
        if old != new:
            self._written.append(change)

    def _check_patch_ref(self, change: RefChange) -> None:
        """Without a way to delete them, anybody's secret or broken history would stay for ever."""
        if change.new is not None or change.name not in self._repository.refs.known:
            raise self._refusal(change, "it belongs to a patch: push to refs/for/<branch>")
        patch = self._ledger.item(int(change.name.split(b"/")[2]))
        if patch.state == OPEN or not self._settings.may_administer(self._who):
            raise self._refusal(change, "it belongs to a patch: an admin can delete it once that is closed")
        self._plan.compares.append(self._ledger.same(patch))

    async def _check_value(self, change: RefChange) -> None:
        repository, (name, _, new) = self._repository, change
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
                where = f"{self._settings.name}: {shown(name)}"
                raise errors.InvalidArgument(f"{where}: there is no object {shown(new)}")
            self._plan.compares.append(held)
            if name.startswith((HEADS, b"HEAD")):
                await check_commit(repository, new)

    async def _check_history(self, change: RefChange, rules: Sequence[Rule]) -> None:
        """NotPermitted if a protected ref would lose commits, or come to follow another ref."""
        repository, (name, old, new) = self._repository, change
        if new is not None and new.startswith(SYMBOLIC):
            raise self._refusal(change, "a protected ref cannot become symbolic")
        if old is None or not any(rule.keeps_history for rule in rules):
            return
        if new is None:
            raise self._refusal(change, "it may only be fast-forwarded, not deleted")
        if name.startswith(TAGS):
            raise self._refusal(change, "a protected tag cannot move")
        if old.startswith(SYMBOLIC):
            self._plan.compares.append(self._all_refs_same)
            old = repository.refs.get(followed(repository, name)[-1]) or old
        if not old.startswith(SYMBOLIC) and not await is_ancestor(repository, old, new):
            raise self._refusal(change, "it may only be fast-forwarded")

    def _admit(self, change: RefChange, commit: str, rules: Sequence[Rule], merging: Item | None) -> None:
        """Checks approvals and results of checks, and plans that the commit's patch becomes merged."""
        ledger, settings = self._ledger, self._settings
        patches: list[Item] = []
        if change.name.startswith(HEADS) and ledger.marked(change.name, limit=1):
            self.with_patches.append(change)
            patches = [ledger.item(number) for number in ledger.marked(change.name, head_mark(commit))]
        if merging is not None:
            patches = [ledger.item(merging.number)]
            if (patches[0].state, patches[0].head) != (OPEN, merging.head):
                raise errors.Stale(f"patch {merging.number} has changed meanwhile")
        # No patch can be opened for a branch that does not exist: an admin makes the beginning.
        exempt = change.old == change.new or (change.old is None and settings.may_administer(self._who))
        if not exempt and any(rule.approvals or rule.checks for rule in rules):
            if change.old is None and any(rule.approvals for rule in rules):
                raise self._refusal(change, "it requires approvals, so only an admin may create it")
            checked = merging.head if merging else commit
            checks = read_checks(self._repository, checked)
            self._plan.compares.append(unchanged(ledger.store, checks_key(self._repository, checked)))
            patches.sort(key=lambda patch: len(lacking(settings, rules, patch, checks)))
            if reasons := lacking(settings, rules, patches[0] if patches else None, checks):
                raise self._refusal(change, "; ".join(reasons))
        if patches:
            self.patches.append(_merged(ledger, self._plan, patches[0], commit, self._who, self._now_ns))

    def _settle_default_branch(self) -> None:
        repository, settings = self._repository, None
        if b"HEAD" in self._after:
            settings = default_branch.choose(repository)
        elif adopted := default_branch.adopt(repository, self._written, self._who, self._now_ns):
            head, settings = adopted
            self._written.append(head)
            self._plan.compares.append(self._all_refs_same)
        if settings is not None:
            self._plan.operations.append(put(rows.SETTINGS + repository.id, pack_settings(settings)))

    def _finish(self) -> Plan:
        start, operations = rows.REF + self._repository.id, self._plan.operations
        if len({pushed.number for pushed in self.patches}) < len(self.patches):
            raise errors.InvalidArgument("two refs of one change mean the same patch: push them one by one")
        for name, _, new in self._written:
            operations.append(delete(start + name) if new is None else put(start + name, new))
        if self._written:
            operations += reflog.record(self._repository, self._written, self._who, self._now_ns)
        compares = list(dict.fromkeys(self._plan.compares))
        # One compare for all refs always fits, but fails when any other ref changes meanwhile.
        fits = len(compares) + len(self._refs_same) <= TXN_OPS_MAX
        compares += self._refs_same if fits else [self._all_refs_same]
        if max(len(compares), len(operations)) > TXN_OPS_MAX:
            raise errors.TxnTooLarge("too many refs with patches or checks to change as one: push fewer")
        return Plan(compares, operations)

    def _refusal(self, change: RefChange, reason: str) -> errors.NotPermitted:
        return errors.NotPermitted(f"{self._settings.name}: {shown(change.name)}: {reason}")


def _merged(ledger: Ledger, plan: Plan, patch: Item, commit: str, who: Who, now_ns: int) -> Pushed:
    event = Event("merged", who.name, now_ns, {"commit": commit})
    ledger.write(plan, patch, patch._replace(state=MERGED, merged_as=commit), [event])
    return Pushed(patch.ref, patch.number, len(patch.revisions), "merged")


async def _settle_contained(repository: Repository, change: RefChange, who: Who, now_ns: int) -> list[Pushed]:
    """Marks the patches as merged whose heads have come into a branch below its new tip."""
    ledger, settled, (name, old, new) = Ledger(repository), [], change
    if old is None or new is None or old.startswith(SYMBOLIC):
        return []
    for commit in await commits_between(repository, old, new, SEARCHED_COMMITS_MAX):
        for _ in attempts("a patch"):
            numbers = ledger.marked(name, head_mark(commit.decode()), limit=1)
            if not numbers:
                break
            repository.settings.check_exists()
            plan = Plan([repository.same_settings()])
            pushed = _merged(ledger, plan, ledger.item(numbers[0]), new.decode(), who, now_ns)
            if (await repository.store.txn(plan.compares, plan.operations)).succeeded:
                settled.append(pushed)
    return settled


def _apart(repository: Repository, name: bytes, after: Mapping[bytes, bytes | None]) -> list[Compare]:
    """refs/heads/a and refs/heads/a/b cannot both be there, as they could not as files."""
    refs, start = repository.refs, rows.REF + repository.id
    parts = name.split(b"/")
    above = [b"/".join(parts[:count]) for count in range(3, len(parts))]
    below = [ref for ref in refs.below(name + b"/") if after.get(ref, b"") is not None]
    in_way = [ref for ref in above if (after[ref] if ref in after else refs.get(ref)) is not None] + below
    in_way += [ref for ref, new in after.items() if new is not None and ref.startswith(name + b"/")]
    if in_way:
        raise errors.AlreadyExists(f"{shown(in_way[0])} is in the way of {shown(name)}")
    compares = [absent(start + ref) for ref in above if ref not in after]
    if not any(ref.startswith(name + b"/") for ref in after):
        compares.append(range_empty(start + name + b"/", prefix_end(start + name + b"/")))
    return compares
