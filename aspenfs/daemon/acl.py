"""Whether a mount enforces POSIX ACLs: the option `acl`, which holds for the whole cluster.

A mount without it takes the mask of an ACL for the group's bits, and so opens files that the ACL closes. The
first mount with it therefore writes the row `c/acl`, and later mounts turn it on. A node whose copy of the
state is old or new asks the other members before it mounts:

    mount.acl   nil   ->   whether the row exists, or is about to be written

Belongs here: the row, the decision at the start, and the problem of a mount without it. Not here: ACLs
themselves (`filesystem/acl.py`), the node's own memory of the option (`last_mount.py`).
"""

import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.daemon.options import MountOptions
from aspenfs.kv.levels import CLUSTER_ACL
from aspenfs.kv.store import Store
from aspenfs.kv.types import absent, put
from aspenfs.limits import ACL_ANSWERS_S
from aspenfs.runtime.membership.cluster_view import Problem
from aspenfs.seams import PeerRequests

log = logging.getLogger(__name__)

KEY: Final = b"c/acl"
KIND: Final = "mount.acl"
_ASK_AGAIN_S: Final = 0.02
_RECORD_AGAIN_S: Final = 1.0


class ClusterAcl:
    """`decide` before the mount, then `run` beside it.

    `has_outdated`: whether a member's release does not support the row. `is_down`: whether a connection to
    that member has failed, with no sign that it runs.
    """

    def __init__(self, options: MountOptions, store: Store, peers: PeerRequests,
                 has_outdated: Callable[[], bool], is_down: Callable[[int], bool]) -> None:  # fmt: skip
        self._options, self._store, self._peers = options, store, peers
        self._has_outdated, self._is_down = has_outdated, is_down
        self._is_decided = False
        self.is_on = bool(options.acl)
        peers.handle(KIND, self._answer)

    @property
    def is_recorded(self) -> bool:
        with suppress(errors.Corrupt, errors.Diverged):
            return self._store.get(KEY) is not None
        return False

    async def decide(self, others: Collection[int], *, may_raise_level: bool) -> None:
        """Sets `is_on`. `others`: the other members. `may_raise_level`: whether a node alone gives up the way
        back to an older release, to write the row now."""
        if self._options.acl is None:
            self.is_on = self.is_recorded or await self._ask(others) or self.is_recorded
            if self.is_on:
                log.info("acl is on, as in the whole cluster")
        elif self.is_on and not others and (may_raise_level or self._store.level >= CLUSTER_ACL):
            await self._record()
        self._is_decided = True

    async def run(self) -> None:
        """Writes the row as soon as the cluster can store it."""
        while self.is_on and not self.is_recorded:
            if self._store.level < CLUSTER_ACL or not await self._record():
                await trio.sleep(_RECORD_AGAIN_S)

    def problem(self, node_name: Callable[[], str]) -> Problem | None:
        if self.is_on or not self._is_decided or not self.is_recorded:
            return None
        how = "without noacl" if self._options.acl is False else "to turn it on"
        return Problem(f"{self._options.mountpoint} on {node_name()} is mounted without acl, which the "
                       "cluster uses: files that an ACL closes may be open to their group there",
                       f"unmount it, and mount it again {how}")  # fmt: skip

    async def _record(self) -> bool:
        try:
            await self._store.require_level(CLUSTER_ACL)
            result = await self._store.txn([absent(KEY)], [put(KEY, b"")])
            await self._store.committed(result.revision)
        except errors.AspenError as error:
            log.debug("acl is not recorded for the cluster yet: %s", error)
            return False
        return self.is_recorded

    async def _answer(self, sender: Any, body: Any) -> bool:
        return self.is_recorded or (self.is_on and not self._has_outdated())

    async def _ask(self, others: Collection[int]) -> bool:
        """Whether another member knows of the row. Waits for a majority, ACL_ANSWERS_S at most."""
        answers: list[bool] = []

        async def ask(node: int) -> None:
            while True:
                try:
                    answer = await self._peers.request(node, KIND, None, timeout_s=ACL_ANSWERS_S)
                except errors.PeerUnreachable:
                    if self._is_down(node):
                        return
                    await trio.sleep(_ASK_AGAIN_S)
                    continue
                except errors.AspenError:  # an older release
                    answer = False
                answers.append(answer is True)
                if answers[-1] or len(answers) + 1 > (len(others) + 1) // 2:
                    nursery.cancel_scope.cancel()
                return

        with trio.move_on_after(ACL_ANSWERS_S):
            async with trio.open_nursery() as nursery:
                for node in others:
                    nursery.start_soon(ask, node)
        return any(answers)
