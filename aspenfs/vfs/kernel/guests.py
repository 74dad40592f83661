"""Lets several users pass the kernel's permission check on an inode that was looked up for one of them.

In secrets/ each user's lookups lead to inodes of their own, with mode 0600 and their uid, as ssh and
PostgreSQL require. A bind mount or a working directory takes a *guest* to another user's inode without a
lookup. The tree decides each open, lookup and listing by its caller, so only the kernel's check is in the
way.

1. Before it denies anything, the kernel sends a GETATTR with the caller's ids. So each caller gets its own
   attributes, and the kernel caches none while a guest is *present*, which is for a second after its request.
2. The kernel checks by the reply that it has applied last, which may be another caller's. So each reply that
   it keeps also admits the others who are present, by the bits for the group or for everybody.
3. It discards a reply that another one has overtaken, and a newcomer's call has only that one GETATTR. So its
   reply waits until the echo has asked for the attributes, which the kernel then keeps. A daemon without the
   privileges for that waits a moment, in which the replies to the others begin to admit the newcomer.
4. Once the kernel admits them all, it is made to pass replies on without keeping them. So stat(2) shows
   those further bits only when a user arrives or the size changes.
"""

import stat
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import reduce
from operator import or_
from typing import Final

from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.kernel.coherence import UNCACHED, CacheTimeouts
from aspenfs.vfs.records import UserRecord
from aspenfs.vfs.tree import Attr, Caller, OpenFile, UserInodes
from aspenfs.vfs.values.whole_values import WholeValues

_PRESENT_NS: Final = 10**9
_ARRIVAL_NS: Final = 10**7  # the replies to the other users get this long to reach the kernel
_NEW_NS: Final = 10 * _ARRIVAL_NS  # for this long, the kernel keeps the others' replies for a newcomer
_READ: Final = 0o4
_FOREVER: Final = 1 << 63


@dataclass(slots=True)
class _User:
    """A user with these `bits` of "rwx". It is a newcomer until the kernel admits it for certain."""

    gid: int
    bits: int
    present_until_ns: int
    new_until_ns: int = 0
    arrival: Signal | None = None  # it is set when the user's first reply may be sent

    @property
    def is_arriving(self) -> bool:
        return self.new_until_ns == _FOREVER

    def is_present(self, now_ns: int) -> bool:
        return self.present_until_ns > now_ns or self.is_arriving


@dataclass(slots=True)
class _Presence:
    """The users of one inode by uid. Root passes every check, and is not among them."""

    # The inode's owner is there from the start, and a guest from its first GETATTR. None is removed.
    users: dict[int, _User] = field(default_factory=dict)
    ends_ns: int = 0
    kept: Attr | None = None  # the last reply that the kernel was to keep

    def lasts(self, now_ns: int) -> bool:
        return self.ends_ns > now_ns or any(user.is_arriving for user in self.users.values())

    def needs_reply(self, caller: Caller, bits: int, now_ns: int) -> bool:
        """Whether the kernel must keep the reply to a caller. Root may lack its capabilities."""
        calling_user = self.users.get(caller.uid)
        cached = self.kept
        if cached is None or (calling_user and calling_user.new_until_ns):
            return True
        if cached.uid == caller.uid:
            granted = cached.mode >> 6
        elif cached.gid == caller.gid:
            granted = cached.mode >> 3
        else:
            granted = cached.mode
        return bool(bits & ~granted) or any(user.new_until_ns > now_ns for user in self.users.values())

    def for_all(self, attr: Attr, now_ns: int) -> Attr:
        """Returns attributes that also admit the other users who are present."""
        others = [user for uid, user in self.users.items() if uid != attr.uid and user.is_present(now_ns)]
        if not any(user.bits for user in others):
            return attr
        # The group of the user with the most rights becomes the inode's. The others pass by the bits for
        # everybody.
        gid = max(others, key=lambda user: user.bits).gid
        of_group = reduce(or_, (user.bits for user in others))
        of_rest = reduce(or_, (user.bits for user in others if user.gid != gid), 0)
        shared = of_group << 3 | of_rest
        if stat.S_ISDIR(attr.mode):
            for user in others:
                if not user.bits & _READ:  # it could add an inotify watch, for which no request comes
                    shared &= ~(_READ << 3 if user.gid == gid else _READ)
        return attr._replace(gid=gid, mode=attr.mode | shared)


class Guests:
    """The guests of a mount. Inode numbers are the kernel's.

    `refresh` makes the kernel ask for the attributes of an inode with this mode, and returns whether it has.
    """

    refresh: Callable[[int, int], Awaitable[bool]] | None = None

    def __init__(self, inodes: MountInodes, values: WholeValues) -> None:
        self._inodes = inodes
        self._values = values
        self._host = values.host
        # Maps an inode to its users, from a guest's GETATTR on. Each new entry removes those that have ended.
        self._present: dict[int, _Presence] = {}
        # Maps the handle of a directory to the guest who has opened it, until its release.
        self._listers: dict[int, UserRecord] = inodes.table("guests")

    def _presence(self, inode: int) -> _Presence | None:
        presence = self._present.get(inode)
        return presence if presence and presence.lasts(self._host.clock.monotonic_ns()) else None

    # --- attributes ---

    async def getattr(
        self, users: UserInodes, inode: int, attr: Attr, caller: Caller, file: OpenFile | None
    ) -> tuple[CacheTimeouts, Attr] | None:
        """Returns the reply to a GETATTR, or None if it concerns no guest. `attr` is the inode's own."""
        is_newcomer = False
        if users.is_guest(attr.ino, caller):
            guest_attr = await self._attributes_of(users, inode, attr, caller)
            user = self._note(inode, attr, caller, guest_attr)
            attr = guest_attr or attr
            if user is not None and user.is_arriving:
                is_newcomer = True
                await self._admit(inode, attr.mode, user)
        if (presence := self._presence(inode)) is None:
            return None
        values = self._values
        now_ns = self._host.clock.monotonic_ns()
        shared = presence.for_all(attr, now_ns)
        has_size = stat.S_ISDIR(attr.mode) or values.shared.sizes.is_certain(inode, attr.size, now_ns)
        bits = _owner_bits(attr) if attr.uid == caller.uid else 0
        if shared != attr and has_size and file is None and not presence.needs_reply(caller, bits, now_ns):
            # The kernel admits them all already, so it passes this reply on without keeping it (rule 4).
            reply = await values.for_caller(inode, UNCACHED, attr, caller.pid, None)
            self._inodes.coherence.kernel.drop_attributes(inode)
            return reply
        presence.kept = shared
        if (user := presence.users.get(caller.uid)) and not (is_newcomer or user.is_arriving):
            user.new_until_ns = 0
        if (view := values.views.get(inode)) is not None:
            view.forget_permissions()
        return await values.for_caller(inode, UNCACHED, shared, caller.pid, file)

    async def _admit(self, inode: int, mode: int, user: _User) -> None:
        """Waits until the kernel has attributes that admit a newcomer."""
        if user.arrival is not None:  # another thread of this user is being admitted
            await user.arrival.wait()
            return
        tasks = self._host.tasks
        presence = self._present[inode]
        is_certain = False
        user.arrival = tasks.event()
        try:
            is_certain = self.refresh is not None and await self.refresh(inode, mode)
            if not is_certain:
                await tasks.wait(tasks.event(), _ARRIVAL_NS / 1e9)
        finally:
            now_ns = self._host.clock.monotonic_ns()
            presence.ends_ns = user.present_until_ns = now_ns + _PRESENT_NS
            user.new_until_ns = 0 if is_certain else now_ns + _NEW_NS
            user.arrival.set()

    async def _attributes_of(self, users: UserInodes, inode: int, attr: Attr, caller: Caller) -> Attr | None:
        """Returns an inode's attributes as a guest sees them, or None if it may not see the file.

        That guest then gets the inode's own attributes, since fstat(2) of an inherited descriptor must work.
        That is no refusal, so nothing is audited while the file is open.
        """
        return await users.for_guest(attr, caller, is_audited=inode not in self._inodes.open_counts)

    def _note(self, inode: int, attr: Attr, caller: Caller, guest_attr: Attr | None) -> _User | None:
        """Records a guest's request, and returns that user unless the kernel admits it anyway. With other
        rights, it arrives anew.
        """
        now_ns = self._host.clock.monotonic_ns()
        if (presence := self._presence(inode)) is None:
            self._present = {key: other for key, other in self._present.items() if other.lasts(now_ns)}
            presence = self._present[inode] = _Presence()
            if attr.uid:
                presence.users[attr.uid] = _User(attr.gid, _owner_bits(attr), _FOREVER)
        presence.ends_ns = now_ns + _PRESENT_NS
        if caller.uid in (0, attr.uid):
            return None
        user = presence.users.get(caller.uid)
        bits = 0 if guest_attr is None else _owner_bits(guest_attr)
        if not (user and user.is_present(now_ns) and user.bits == bits):
            user = presence.users[caller.uid] = _User(caller.gid, bits, 0, new_until_ns=_FOREVER)
        user.gid = caller.gid
        user.present_until_ns = presence.ends_ns
        return user

    def for_kernel(self, inode: int, timeouts: CacheTimeouts, attr: Attr) -> tuple[CacheTimeouts, Attr]:
        """Adapts another reply that the kernel keeps, such as that to a LOOKUP."""
        if (presence := self._presence(inode)) is None:
            return timeouts, attr
        presence.kept = presence.for_all(attr, self._host.clock.monotonic_ns())
        return UNCACHED, presence.kept

    # --- listings ---

    def opened_directory(self, inode: int, fh: int, caller: Caller) -> bool:
        """Records the opener of a directory if it is a guest. The kernel must then use no cached listing."""
        tree, ino = self._inodes.locate(inode)
        if is_guest := tree.user_inodes is not None and tree.user_inodes.is_guest(ino, caller):
            self._listers[fh] = UserRecord(caller.uid, caller.gid)
        return is_guest

    def listed_inode(self, inode: int, fh: int) -> int:
        """Returns the inode whose names an open directory gives: a guest's own one for that path."""
        if fh not in self._listers:
            return inode
        tree, ino = self._inodes.locate(inode)
        assert tree.user_inodes is not None
        return self._inodes.inode_of(tree, tree.user_inodes.own_inode(ino, *self._listers[fh]))

    def released_directory(self, fh: int) -> None:
        self._listers.pop(fh, None)


def _owner_bits(attr: Attr) -> int:
    return attr.mode >> 6 & 0o7
