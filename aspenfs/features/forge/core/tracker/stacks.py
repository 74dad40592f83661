"""Gives the target of a merged patch to the patches that are stacked on it.

A patch is *stacked* on the patch whose source branch it targets. The default branch and protected branches
outlast their merge into another branch, so their patches keep their target.
"""

from contextlib import suppress

from aspenfs import errors
from aspenfs.features.forge.core.branch_protection import rules_of, symbolic_ref_chain
from aspenfs.features.forge.core.ports import Principal
from aspenfs.features.forge.core.tracker.issue_store import IssueStore
from aspenfs.features.forge.core.tracker.items import ItemEvent, TrackerItem
from aspenfs.features.forge.core.txn_builder import TxnBuilder, retry_of
from aspenfs.state_machine import levels


def stacked_on(issues: IssueStore, base: TrackerItem) -> list[TrackerItem]:
    """Returns the open patches that get the target of `base` when it is merged."""
    repository, ref = issues.repository, base.source_ref
    is_lasting = ref in symbolic_ref_chain(repository, b"HEAD") or rules_of(
        repository, repository.settings, ref
    )
    if not base.source or is_lasting:
        return []
    return [one for one in map(issues.item, issues.marked(ref)) if _may_move(issues, one, base.branch)]


def _may_move(issues: IssueStore, patch: TrackerItem, branch: str) -> bool:
    with suppress(errors.InvalidArgument, errors.TooLarge):
        issues.retargeted(TxnBuilder([]), patch, branch)
        return True
    return False


async def retarget_stacked(issues: IssueStore, merged: TrackerItem, who: Principal, now_ns: int) -> None:
    """Retargets each of `stacked_on` in a transaction of its own. It needs `levels.DRAFTS`."""
    event = ItemEvent("retargeted", who.name, now_ns, {"old": merged.source, "new": merged.branch})
    for number in [one.number for one in stacked_on(issues, merged)]:
        await issues.store.require_level(levels.DRAFTS)
        retry = retry_of("a patch")
        while retry.attempt():
            if number not in issues.marked(merged.source_ref):
                break
            patch, plan = issues.item(number), TxnBuilder([issues.repository.still_exists()])
            issues.write(plan, patch, issues.retargeted(plan, patch, merged.branch), [event])
            await issues.store.txn(plan.compares, plan.operations)
