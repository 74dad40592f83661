"""Finds a person in the issues and patches of all repositories, for their revocation or removal."""

from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial

from aspenfs import errors
from aspenfs.features.access.core.identity.former_names import FormerNames, OwnedName
from aspenfs.features.access.core.router import AccessCore, CallerCredentials
from aspenfs.features.access.service.holders import Holder
from aspenfs.features.access.service.inventory import Held
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.tracker.issue_store import IssueStore
from aspenfs.features.forge.core.tracker.items import (
    APPROVE,
    KINDS,
    MERGED,
    OPEN,
    PATCH,
    ItemEvent,
    Review,
    TrackerItem,
)
from aspenfs.features.forge.core.txn_builder import TxnBuilder, retry_of


async def approvals_held(forge: Forge, core: AccessCore, holder: Holder) -> list[Held]:
    """Returns a holder's approvals of unmerged patches. A thief may have given them, and they allow a merge.

    Those of closed patches are among them, since they would count again once such a patch is reopened.
    """
    names = FormerNames(core.opened().identities.index)
    approvals = []
    async for issues, patch in _items(forge, PATCH, None):
        if patch.state != MERGED and _approvals_by(holder, patch, names):
            noun = "patch" if patch.state == OPEN else "closed patch"
            label = f"the approval of {noun} {patch.number} of {issues.repository.settings.name}"
            approvals.append(Held("approval", label, partial(_withdraw, core, issues, patch.number, holder)))
    return approvals


async def has_record(forge: Forge, name: str) -> bool:
    """Whether an issue or a patch has `name` as its author, assignee or reviewer, or in its timeline."""
    for kind in KINDS:
        async for issues, item in _items(forge, kind, None):
            people = {item.author, *item.assignees, *item.requested_reviewers}
            people.update(revision.author for revision in item.revisions)
            people.update(review.author for review in item.reviews)
            with suppress(errors.NotFound, errors.Stale):  # deleted meanwhile
                people.update(entry.author for entry in issues.timeline(item.number))
            if name in people:
                return True
    return False


async def _items(forge: Forge, kind: str, state: str | None) -> AsyncIterator[tuple[IssueStore, TrackerItem]]:
    """Yields the issues or patches of all repositories, and lets other tasks run between them."""
    await forge.store.barrier()
    repositories = []
    for name in await forge.all_names():
        with suppress(errors.NotFound, errors.Stale):  # deleted or renamed meanwhile
            repositories.append(forge.find(name))
        await forge.chunks.yield_to_loop()
    for repository in repositories:
        issues = IssueStore(repository)
        before = 0
        with suppress(errors.NotFound, errors.Stale):  # deleted meanwhile
            while page := await issues.items(kind, state, before=before):
                for item in page:
                    yield issues, item
                    await forge.chunks.yield_to_loop()
                before = page[-1].number
        await forge.chunks.yield_to_loop()


def _approvals_by(holder: Holder, patch: TrackerItem, names: FormerNames) -> list[Review]:
    own_names = {*holder.names, holder.account, *(f"entity:{id_}" for id_ in holder.ids)}
    approvals = []
    for review in patch.reviews:
        author = names.follow(review.author, review.created_ns)
        is_own = author.owner in holder.ids if isinstance(author, OwnedName) else author in own_names
        if is_own and review.verdict == APPROVE:
            approvals.append(review)
    return approvals


async def _withdraw(
    core: AccessCore, issues: IssueStore, number: int, holder: Holder, by: CallerCredentials
) -> None:
    """Removes a holder's approvals. The right to revoke suffices, so the caller needs no role there."""
    opened = core.opened()
    names = FormerNames(opened.identities.index)
    caller = (await core.authorizer(by)).identity
    retry = retry_of("the patch")
    with suppress(errors.NotFound, errors.Stale):  # the repository was deleted meanwhile
        while retry.attempt():
            patch = issues.item(number)
            approvals = _approvals_by(holder, patch, names)
            if not approvals or patch.state == MERGED:
                return
            events = [
                ItemEvent(
                    "review-dismissed",
                    caller.person.name.lower() or caller.entity or caller.name,
                    core.clock.time_ns(),
                    {"reviewer": approval.author, "verdict": APPROVE},
                )
                for approval in approvals
            ]
            others = tuple(review for review in patch.reviews if review not in approvals)
            plan = TxnBuilder([issues.repository.same_settings()])
            issues.write(plan, patch, patch._replace(reviews=others), events)
            if (await issues.store.txn(plan.compares, plan.operations)).succeeded:
                return
