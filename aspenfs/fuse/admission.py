"""Applies the rule of `host/loop/fair_shares.py` to the kernel's requests.

New work begins with an OPEN, a CREATE or a large WRITE. Nothing else waits: a FLUSH, a RELEASE or a
write-back ends earlier work, whose result a later read must find.
"""

from aspenfs.fuse import loop, tap
from aspenfs.fuse.waiting import Request
from aspenfs.host.loop.fair_shares import FairShares
from aspenfs.vfs.inodes import MountInodes


class Admission:
    """Names the callers of one mount, and lets their requests wait."""

    def __init__(self, shares: FairShares, inodes: MountInodes) -> None:
        self.shares = shares
        self._inodes = inodes

    def caller(self, uid: int, inode: int) -> tuple[int, str]:
        return uid, self._inodes.locate(inode)[0].name

    def note_request(self, uid: int, inode: int) -> None:
        """Notes a request that begins no work, such as those of `ls`."""
        tree = self._inodes.locate(inode)[0]
        if tree is not self._inodes.root_tree:  # the paths of a busy caller cross the root too
            self.shares.note_request((uid, tree.name))

    def try_begin(self, uid: int, inode: int, cost_s: float) -> bool:
        """Charges the current request and returns True, unless it must `wait`."""
        caller = self.caller(uid, inode)
        if self.shares.try_begin(caller, cost_s):
            return True
        if self.shares.has_waiting(caller) or not _is_loop_idle():
            return False
        # The wait would end at once, and would cost more than a whole read of a key.
        self.shares.charge(caller, cost_s)
        return True

    async def wait(self, cost_s: float, *, is_create: bool) -> None:
        """Waits until the current request may begin. Call it before the handler first suspends."""
        head = tap.head()
        request = Request(head)
        if request.is_internal:  # a handler may wait for it
            return
        header = request.header
        caller = self.caller(header.uid, header.inode)
        await self.shares.wait(caller, cost_s, header.unique, is_create=is_create)
        tap.restore(head)


def _is_loop_idle() -> bool:
    hook = loop.active()
    return hook is not None and hook.session is not None and hook.session.is_idle()
