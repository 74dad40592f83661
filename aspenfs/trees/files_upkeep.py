"""What files/ does around a mount: its session, delegations, orphans, locks and access times.

`begin` before anything is served, `run` beside the mount, `end` after it. The node may become part of a
cluster at any time, so all of it also runs on a node alone. Nothing here may end the mount: what fails is
tried again, and what is left at the end is done by the next start, or by other nodes when the session has
ended.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import trio

from aspenfs import errors
from aspenfs.filesystem.orphans import BATCH
from aspenfs.runtime.machine.repeating import PASSING, repeat
from aspenfs.views import Resources
from aspenfs.views.files import FilesTree

log = logging.getLogger(__name__)

PUBLISH_S: Final = 0.1  # locks that were taken while the node was alone
ROUND_S: Final = 0.5  # of orphans and of delegations
REAP_S: Final = 0.5
REAP_AGAIN_S: Final = 0.05  # while there are orphans to end
ATIMES_S: Final = 2.0
TIDY_S: Final = 10.0  # locks of nodes that are gone
CARE_S: Final = 5.0  # expired items of the trash, abandoned walks of quotas
BEGIN_MAX_S: Final = 10.0  # that a mount waits for its session before it serves
BEGIN_AGAIN_S: Final = 0.1
STEP_MAX_S: Final = 5.0  # for each step of the end


async def begin(resources: Resources, tree: FilesTree) -> None:
    """From now on other nodes know that this one may have files open."""
    forced = partial(log.info, "node=%d did not answer a recall: its delegations are revoked")
    tree.volume.delegations.recalls.on_force.append(forced)
    with trio.move_on_after(BEGIN_MAX_S) as waiting:
        try:
            await _begin_session(resources, tree)
        except PASSING as error:
            log.warning("served without a session yet: %s", error)
    if waiting.cancelled_caught:
        log.warning("served without a session yet: no answer within %g s", BEGIN_MAX_S)
    log.info("left by the last mount: orphans=%d", tree.orphans.recover())


async def _begin_session(resources: Resources, tree: FilesTree) -> None:
    """A node that was away may fetch a whole state just now, which leaves the outcome of a step unknown."""
    while True:
        try:
            await tree.orphans.round()
            await tree.locks.begin(by_kernel=not resources.has_network)
            return await tree.volume.delegations.round()
        except errors.OutcomeUnknown:
            await trio.sleep(BEGIN_AGAIN_S)


async def run(resources: Resources, tree: FilesTree) -> None:
    """Until cancelled."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(repeat, ROUND_S, tree.orphans.round)
        nursery.start_soon(repeat, ROUND_S, tree.volume.delegations.round)
        nursery.start_soon(repeat, REAP_S, partial(_reap, tree))
        nursery.start_soon(repeat, ATIMES_S, tree.stats.flush_atimes)
        nursery.start_soon(repeat, TIDY_S, tree.locks.tidy)
        for work in (tree.trash.expire, tree.quotas.upkeep):
            nursery.start_soon(repeat, CARE_S, partial(_as_caretaker, tree, work))
        if resources.has_network:
            nursery.start_soon(repeat, PUBLISH_S, partial(_publish, tree))


async def _reap(tree: FilesTree) -> float | None:
    most = 2 * BATCH if tree.store.alone else 8 * BATCH  # a node alone does not suspend between batches
    # With other nodes, orphans that are held somewhere are looked at again only now and then.
    if await tree.reap(most) or (tree.store.alone and tree.orphans.to_delete):
        return REAP_AGAIN_S
    return None


async def _as_caretaker(tree: FilesTree, work: Callable[[], Awaitable[None]]) -> None:
    if tree.orphans.is_caretaker:
        await work()


async def _publish(tree: FilesTree) -> None:
    if not tree.store.alone:
        await tree.locks.publish()


async def end(resources: Resources, tree: FilesTree) -> None:
    """Everything written is committed, and this node holds nothing any more. After `run` has ended: a round
    would make a new session."""
    orphans = tree.orphans
    orphans.unmounted()
    for work in (
        tree.gate.sync,
        tree.volume.delegations.end,
        *(tree.locks.end, orphans.session.close),
        partial(_reap_all, tree),
    ):
        with trio.move_on_after(STEP_MAX_S):
            try:
                await work()
            except PASSING as error:
                log.warning("left to the next start: %s", error)

    try:
        await tree.sync()
    except PASSING as error:
        log.warning("left to the next start: %s", error)


async def _reap_all(tree: FilesTree) -> None:
    while await tree.reap():
        pass
