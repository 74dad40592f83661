"""Broken parts of the protocol of delegations, for `sabotage.py`. Each replaces the method that it names."""

from collections.abc import Sequence
from functools import partial
from typing import Any

from aspenfs.filesystem import grants
from aspenfs.filesystem.delegations import Delegations
from aspenfs.filesystem.grants import Grant, OwnGrants
from aspenfs.filesystem.holder import Holder
from aspenfs.filesystem.recalls import COMMIT, DONE, RECALL, Recalls
from aspenfs.kv.writers import Writer
from aspenfs.views.files_gate import Gate

_right_demand = Recalls.demand
_right_other_holder = Delegations.other_holder
_right_answer_commit = Holder.answer_commit


def is_of_this_life(writer: Writer | None, lease: int, after: int) -> bool:
    """`writers.is_next` without the position."""
    return writer is not None and writer.lease == lease


def recall_without_waiting(self: Delegations, ino: int) -> Grant | None:
    """`Delegations.other_holder` that sends a recall, and takes the inode for free from then on."""
    if (grant := _right_other_holder(self, ino)) is not None:
        self.holder.spawn(partial(self.recalls.demand, RECALL, grant, [ino]))
    return None


async def trust_the_answer(self: Recalls, kind: str, grant: Grant, inodes: Sequence[int]) -> None:
    """`Recalls.demand` that reads before it has applied what the holder has applied."""
    if kind != COMMIT or await self.request(kind, grant, inodes) != DONE:
        await _right_demand(self, kind, grant, inodes)


async def answer_as_former_holder(self: Holder, sender: int, body: Any) -> int:
    """`Holder.answer_commit` that expects no uncommitted work on inodes which it no longer holds."""
    holds = any(map(self._delegations.holds, body[1]))
    return await _right_answer_commit(self, sender, body) if holds else DONE


async def ask_nobody(self: Delegations, *_: object, **__: object) -> None:
    """`Delegations.ask`."""


async def only_send(self: Gate) -> None:
    """`Gate.sync` that does not wait for the commit."""
    self._store.ahead.flush()


async def first_free_number(self: OwnGrants) -> int:
    """`OwnGrants._fresh_number` that takes the number of one of this node's ended grants."""
    number = self._store.node_id << 32
    while grants.read(self._store, number) is not None:
        number += 1
    return number
