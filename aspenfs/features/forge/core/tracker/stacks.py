"""Gives the target of a merged patch to the patches that are stacked on it, once its branch is deleted.

A patch is *stacked* on the patch whose source branch it targets. While that branch exists, nothing tells
whether it is meant to last, so the patch keeps it.
"""

from contextlib import suppress

from aspenfs import errors
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.tracker.issue_store import IssueStore
from aspenfs.features.forge.core.tracker.items import MERGED, OPEN, PATCH, ItemEvent, TrackerItem
from aspenfs.features.forge.core.txn_builder import TxnBuilder, retry_of


def aiming_at_source(issues: IssueStore, base: TrackerItem) -> list[int]:
    """Returns the numbers of the open patches that target the source branch of `base`."""
    return sorted(set(issues.marked(base.source_ref, limit=0))) if base.source else []


def stack_warnings(issues: IssueStore, merged: TrackerItem) -> list[str]:
    """Returns a line that names the patches which a merge has left on its source branch, if any."""
    if not (numbers := aiming_at_source(issues, merged)):
        return []
    return [
        f"these patches still target {merged.source}: {', '.join(map(str, numbers))}; "
        f"to move them to {merged.branch}, delete that branch or use `aspen patch retarget`"
    ]


def stacked_on(issues: IssueStore, base: TrackerItem) -> list[TrackerItem]:
    """Returns the open patches that get the target of `base` when its merged branch is deleted."""
    patches = map(issues.item, aiming_at_source(issues, base))
    return [patch for patch in patches if _may_move(issues, patch, base.branch)]


async def follow_deletion(issues: IssueStore, deletion: RefChange, who: Principal, now_ns: int) -> None:
    """Retargets the patches of a deleted branch, if its tip was merged into a branch that still exists."""
    before = 0
    while issues.marked(deletion.name, limit=1) and (
        page := await issues.items(PATCH, MERGED, before=before)
    ):
        for merged in page:
            is_tip = (merged.source_ref, merged.head.encode()) == (deletion.name, deletion.old)
            if is_tip and issues.repository.refs.get(merged.ref):
                return await retarget_stacked(issues, merged, who, now_ns)
        before = page[-1].number
        await issues.repository.chunks.yield_to_loop()


def _may_move(issues: IssueStore, patch: TrackerItem, branch: str) -> bool:
    with suppress(errors.InvalidArgument, errors.TooLarge):
        issues.retargeted(TxnBuilder([]), patch, branch)
        return True
    return False


async def retarget_stacked(issues: IssueStore, merged: TrackerItem, who: Principal, now_ns: int) -> None:
    """Retargets each of `stacked_on` in a transaction of its own."""
    event = ItemEvent("retargeted", who.name, now_ns, {"old": merged.source, "new": merged.branch})
    for number in [stacked.number for stacked in stacked_on(issues, merged)]:
        retry = retry_of("a patch")
        while retry.attempt():
            patch = issues.item(number)
            plan = TxnBuilder([issues.repository.still_exists()])
            if (patch.state, patch.branch) != (OPEN, merged.source):
                break
            issues.write(plan, patch, issues.retargeted(plan, patch, merged.branch), [event])
            await issues.store.txn(plan.compares, plan.operations)
