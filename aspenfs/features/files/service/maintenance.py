"""The background maintenance of files/: its session, delegations, orphans, locks and access times.

`begin` runs before anything is served, `run` alongside the mount, `end` after it. The node may become part of
a cluster at any time, so all of it also runs on a single node. No failure here may end the mount: failed work
is retried, and work left at the end is done by the next start, or by other nodes once the session has ended.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.files.core.orphans import BATCH
from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.features.resources import Resources
from aspenfs.host.loop import recurring
from aspenfs.host.loop.periodic import TRANSIENT_ERRORS
from aspenfs.host.loop.shared_timer import poll
from aspenfs.state_machine.clocks.cluster_time import run_deletions

log = logging.getLogger(__name__)

PUBLISH_S: Final = 0.1  # locks that were taken while the node was alone, and commits for the ledger
ROUND_S: Final = 0.5  # of orphans and of delegations
REAP_S: Final = 0.5
REAP_AGAIN_S: Final = 0.05  # while there are orphans to end
ATIMES_S: Final = 2.0
TIDY_S: Final = 10.0  # locks of nodes that are gone
CARE_S: Final = 5.0  # expired items of the trash, abandoned walks of quotas
BEGIN_MAX_S: Final = 10.0  # that a mount waits for its session before it serves
_BEGIN_INHERITED_S: Final = 1.0  # that a successor waits to renew one; `run` goes on with that
BEGIN_AGAIN_S: Final = 0.1
STEP_MAX_S: Final = 5.0  # for each step of the end
_OUTAGE_STEP_S: Final = 0.2  # for each step of a takeover while `outage_reads` is in effect: readers wait


async def begin(resources: Resources, tree: FilesTree) -> None:
    """Opens this node's session, which shows other nodes that it may have files open. If that fails or takes
    longer than BEGIN_MAX_S, the mount is served without one for now.
    """
    tree.end_pause()
    forced = partial(log.info, "node=%d did not answer a recall: its delegations are revoked")
    tree.volume.delegations.recalls.on_force.append(forced)
    is_inherited = bool(tree.orphans.session.created)
    wait_s = _BEGIN_INHERITED_S if is_inherited else BEGIN_MAX_S
    wait_s = _OUTAGE_STEP_S if _serves_copy(resources) else wait_s
    with trio.move_on_after(wait_s) as waiting:
        try:
            await _begin_session(resources, tree)
        except TRANSIENT_ERRORS as error:
            log.warning("cannot start a session; serving files without one for now: %s", error)
    if waiting.cancelled_caught and not is_inherited:
        log.warning("cannot start a session within %g s; serving files without one for now", wait_s)
    log.info("left by the last mount: orphans=%d", tree.orphans.recover())


def _serves_copy(resources: Resources) -> bool:
    outage = resources.filesystem.coherence.outage if resources.filesystem else None
    return outage is not None and outage.serves_copy


async def _begin_session(resources: Resources, tree: FilesTree) -> None:
    """Opens the session, declares where locks are kept, and starts delegations. Retries when a step's outcome
    is unknown, as after a state transfer to a node that was away.
    """
    while True:
        try:
            await tree.orphans.round()
            await tree.locks.begin()
            return await tree.volume.delegations.round()
        except errors.OutcomeUnknown:
            await trio.sleep(BEGIN_AGAIN_S)


async def run(resources: Resources, tree: FilesTree) -> None:
    """Runs the periodic maintenance tasks until cancelled."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(recurring.FILES.repeat, ROUND_S, tree.orphans.round)
        nursery.start_soon(recurring.FILES.repeat, ROUND_S, tree.volume.delegations.round)
        nursery.start_soon(recurring.FILES.repeat, ROUND_S, tree.locks.round)
        nursery.start_soon(recurring.FILES.repeat, REAP_S, partial(_reap, tree))
        nursery.start_soon(recurring.FILES.repeat, ATIMES_S, tree.stats.flush_atimes)
        nursery.start_soon(recurring.FILES.repeat, TIDY_S, tree.locks.tidy)
        nursery.start_soon(recurring.FILES.repeat, CARE_S, tree.trash_space.relieve)
        expire_trash = partial(run_deletions, resources.clock, tree.trash.expire)
        for work in (expire_trash, tree.quotas.maintain):
            nursery.start_soon(recurring.FILES.repeat, CARE_S, partial(_on_maintenance_node, tree, work))
        nursery.start_soon(
            recurring.FILES.repeat_unbounded, PUBLISH_S, partial(poll, PUBLISH_S, tree.gate.update_ledger)
        )
        nursery.start_soon(
            recurring.FILES.repeat, PUBLISH_S, tree.locks.publish, tree.locks.tables.must_move_to_rows
        )


async def _reap(tree: FilesTree) -> float | None:
    """Deletes some orphans. Returns a shorter pause before the next round if more may be waiting."""
    orphans_max = (
        2 * BATCH if tree.store.alone else 8 * BATCH
    )  # a node alone does not suspend between batches
    # With other nodes, orphans that are held somewhere are looked at again only now and then.
    if await tree.reap(orphans_max) or (tree.store.alone and tree.orphans.has_deletions):
        return REAP_AGAIN_S
    return None


async def wait_reaped(tree: FilesTree) -> None:
    """Gives a single node time to delete the files that were removed and that nothing uses."""
    with trio.move_on_after(STEP_MAX_S):
        while tree.store.alone and tree.orphans.has_deletions:  # noqa: ASYNC110 – the core has no events
            await trio.sleep(REAP_AGAIN_S)


async def _on_maintenance_node(tree: FilesTree, work: Callable[[], Awaitable[object]]) -> None:
    if tree.orphans.runs_maintenance:
        await work()


async def end(resources: Resources, tree: FilesTree) -> None:
    """Commits all writes, and gives up this node's delegations, locks, session and orphans. Call it after
    `run` has ended, whose next round would open a new session.
    """
    orphans = tree.orphans
    orphans.unmounted()
    await _finish(tree, tree.locks.end, orphans.session.close, partial(_reap_all, tree))


async def hand_over(resources: Resources, tree: FilesTree) -> None:
    """Commits all writes and gives up this node's delegations, like `end`. Its session, and with it its locks
    and orphans, stay for the successor.
    """
    step_s = STEP_MAX_S
    if _serves_copy(resources):  # only accepted writes are worth a wait for the majority
        step_s = _OUTAGE_STEP_S
        tree.stats.atimes.clear()
    await _finish(tree, tree.locks.end_delegations, tree.orphans.session.hand_over, step_s=step_s)
    tree.gate.update_ledger()


async def _finish(tree: FilesTree, *steps: Callable[[], Awaitable[None]], step_s: float = STEP_MAX_S) -> None:
    """Commits writes, ends the delegations and runs `steps`, each within `step_s`. Then it syncs."""
    for work in (tree.gate.sync, tree.volume.delegations.end, *steps):
        with trio.move_on_after(step_s):
            try:
                await work()
            except TRANSIENT_ERRORS as error:
                log.warning("shutdown work on files is postponed until the next start: %s", error)

    try:
        await tree.sync()
    except TRANSIENT_ERRORS as error:
        log.warning("shutdown work on files is postponed until the next start: %s", error)


async def _reap_all(tree: FilesTree) -> None:
    while await tree.reap():
        pass
