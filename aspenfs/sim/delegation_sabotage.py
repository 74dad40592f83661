"""Deliberately broken parts of the delegation protocol, for `sabotage.py`. Each replaces the function that it
names.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

from aspenfs.features.files.core.delegations import grants
from aspenfs.features.files.core.delegations.grants import Grant, OwnGrants
from aspenfs.features.files.core.delegations.manager import Delegations
from aspenfs.features.files.core.delegations.recall_handler import RecallHandler
from aspenfs.features.files.core.delegations.recalls import COMMIT, DONE, RECALL, Recalls
from aspenfs.features.files.tree.write_barrier import WriteBarrier
from aspenfs.kv.speculative.writers import WriterRow

_right_demand = Recalls.demand
_right_other_holder = Delegations.other_holder
_right_answer_commit = RecallHandler.answer_commit


def is_of_this_epoch(writer: WriterRow | None, lease: int, after: int) -> bool:
    """Replaces `writers.is_next`: checks the writer epoch, but not the position within it."""
    return writer is not None and writer.lease == lease


def recall_without_waiting(self: Delegations, ino: int) -> Grant | None:
    """Replaces `Delegations.other_holder`: sends a recall and treats the inode as free without waiting for
    it.
    """
    if (grant := _right_other_holder(self, ino)) is not None:
        self.holder.spawn(partial(self.recalls.demand, RECALL, grant, [ino]))
    return None


async def trust_the_answer(self: Recalls, kind: str, grant: Grant, inodes: Sequence[int]) -> None:
    """Replaces `Recalls.demand`: returns without waiting until this node has applied what the holder has."""
    if kind != COMMIT or await self.request(kind, grant, inodes) != DONE:
        await _right_demand(self, kind, grant, inodes)


async def answer_as_former_holder(self: RecallHandler, sender: int, body: Any) -> int:
    """Replaces `RecallHandler.answer_commit`: ignores uncommitted work on inodes that the node no longer
    holds.
    """
    holds = any(map(self._delegations.holds, body[1]))
    return await _right_answer_commit(self, sender, body) if holds else DONE


async def ask_nobody(self: Delegations, *_: object, **__: object) -> None:
    """Replaces `Delegations.ask`: never contacts the holder."""


async def only_send(self: WriteBarrier) -> None:
    """Replaces `WriteBarrier.sync`: proposes the pending work, but does not wait for its commit."""
    self._store.ahead.flush()


async def first_free_number(self: OwnGrants) -> int:
    """Replaces `OwnGrants._fresh_number`: reuses the number of one of this node's ended grants."""
    number = self._store.node_id << 32
    while grants.read(self._store, number) is not None:
        number += 1
    return number
