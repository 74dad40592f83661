"""Decides whether a mount enforces POSIX ACLs. The option `acl` applies to the whole cluster, and is
the default of a new one.

A mount without the option mistakes an ACL's mask for the group's permission bits, and so grants access that
the ACL denies. The first mount with the option therefore writes the row `c/acl`, and later mounts enable ACLs
when they see that row. A node's copy of the state may be stale or empty, so it also queries the other members
before it mounts:

    mount.acl   nil   ->   whether the row exists, or is about to be written

ACLs themselves are in `vfs/acl.py`. The node's own record of the option is in
`last_mount.py`.
"""

import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.daemon.options.mount_options import MountOptions
from aspenfs.limits import ACL_ANSWERS_S
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.seams import PeerRequests
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import absent, put
from aspenfs.vfs.acl import ENFORCED_KEY

log = logging.getLogger(__name__)

KIND: Final = "mount.acl"
_ASK_AGAIN_S: Final = 0.02
_RECORD_AGAIN_S: Final = 1.0


class ClusterAcl:
    """The cluster-wide `acl` setting. Call `decide` before mounting, then start `run` as a task.

    `is_down` returns whether a connection to a member has failed and nothing indicates that the member runs.
    """

    def __init__(
        self,
        options: MountOptions,
        store: Store,
        peers: PeerRequests,
        is_down: Callable[[int], bool],
    ) -> None:
        self._options = options
        self._store = store
        self._peers = peers
        self._is_down = is_down
        self._is_decided = False
        self.is_on = bool(options.acl)
        peers.handle(KIND, self._answer)

    @property
    def is_recorded(self) -> bool:
        with suppress(errors.Corrupt, errors.Diverged):
            return self._store.get(ENFORCED_KEY) is not None
        return False

    async def decide(self, others: Collection[int], *, is_new: bool = False) -> None:
        """Sets `is_on` from the mount option or, if none was given, from the cluster's setting.

        `others` are the ids of the other members. If the cluster `is_new`, ACLs are on by default:
        turning them on later would take a new mount on every member.
        """
        if self._options.acl is None and is_new:
            self.is_on = True
            await self._record()
        elif self._options.acl is None:
            # The row may arrive while the other members are asked, so it is read again.
            self.is_on = self.is_recorded or await self._ask(others) or self.is_recorded
            if self.is_on:
                log.info("acl is on, as in the whole cluster")
        elif self.is_on and not others:
            await self._record()
        self._is_decided = True

    def inherit(self, is_on: bool) -> None:
        """Takes the place of `decide` in a successor, since the kernel keeps the setting of the mount."""
        self.is_on = is_on
        self._is_decided = True

    async def run(self) -> None:
        """Writes the row `c/acl`, if ACLs are on, as soon as there is a quorum."""
        while self.is_on and not self.is_recorded:
            if not await self._record():
                await trio.sleep(_RECORD_AGAIN_S)

    def problem(self, node_name: Callable[[], str]) -> ClusterProblem | None:
        """Returns a problem if the cluster enforces ACLs and this mount does not."""
        if self.is_on or not (self._options.mountpoint and self._is_decided and self.is_recorded):
            return None
        how = "without noacl" if self._options.acl is False else "to turn it on"
        return conditions.MOUNT_WITHOUT_ACL(
            f"{self._options.mountpoint} on {node_name()} is mounted without acl, which the cluster uses: "
            "on that host, a file's group may have access that its ACL denies",
            f"unmount it, and mount it again {how}",
        )

    async def _record(self) -> bool:
        """Tries to write the row `c/acl`, and returns whether that has worked."""
        try:
            result = await self._store.txn([absent(ENFORCED_KEY)], [put(ENFORCED_KEY, b"")])
            await self._store.committed(result.revision)
        except errors.AspenError as error:
            log.debug("acl is not recorded for the cluster yet: %s", error)
            return False
        return self.is_recorded

    async def _answer(self, sender: Any, body: Any) -> bool:
        return self.is_recorded or self.is_on

    async def _ask(self, others: Collection[int]) -> bool:
        """Returns whether another member reports that ACLs are on. Waits for a majority, at most
        ACL_ANSWERS_S.
        """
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
                except errors.AspenError:  # it cannot tell
                    answer = False
                answers.append(answer is True)
                # One yes is enough. Otherwise a majority must have answered, counting this node.
                if answers[-1] or len(answers) + 1 > (len(others) + 1) // 2:
                    nursery.cancel_scope.cancel()
                return

        with trio.move_on_after(ACL_ANSWERS_S):
            async with trio.open_nursery() as nursery:
                for node in others:
                    nursery.start_soon(ask, node)
        return any(answers)
