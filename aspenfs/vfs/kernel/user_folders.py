"""Lets the kernel cache the names of folders among one user's own inodes, as below an engine of secrets/.

Of `secrets/secret/team/app/db` it then looks up only `secret`, which leads each user to their own inodes, and
`db`. An inode there stands for its path, and the tree decides each request by that path and its caller. So a
cached folder changes no answer about a file, and these rules cover the folders themselves:

1. A name lasts as long as its attributes. That alone bounds what no commit announces, such as a seal.
2. Any change of the tree's rows drops those attributes at once, and queues the expiry of the names. A LOOKUP
   at the top of the tree waits for that after its barrier, so a path from there is current.
3. A guest (`guests.py`) would find the owner's names without a request. The kernel sends a GETATTR before it
   admits one to a directory. That waits until all names have run out, and none is cached for a minute.
"""

from typing import Final

from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.kernel.ageing import SHORT_TICKS
from aspenfs.vfs.kernel.coherence import CacheTimeouts
from aspenfs.vfs.kernel.names import Name
from aspenfs.vfs.tree import Caller, Tree
from aspenfs.vfs.values.host import ValueHost

_TIMEOUT_S: Final = 0.05
_RUN_OUT_S: Final = 2 * _TIMEOUT_S  # the kernel begins a timeout only when the caller runs again
_QUIET_NS: Final = 10**8  # no name is cached for this long after a change, so a series expires them once
_GUEST_TICKS: Final = 60
_NAMES_MAX: Final = 1024  # this bounds the work of one change


class UserFolders:
    """The cached names of the trees with `user_inodes`. Inode numbers are the kernel's."""

    def __init__(self, inodes: MountInodes, host: ValueHost) -> None:
        self._inodes = inodes
        self._host = host
        self._kernel = inodes.coherence.kernel
        self._ageing = inodes.coherence.ageing
        # Maps a folder to its name, from a reply with a timeout until a change, or until all have run out.
        self._names: dict[int, Name] = {}
        self._cached_until = SHORT_TICKS  # the tick at which all have run out, also the previous daemon's
        self._guests_until = 0  # until this tick, a guest may be in a directory
        self._changed_ns = 0
        self._expiry_mark: int | None = None  # covers the last expiries, until they are finished

    def timeouts(self, name: Name, inode: int, timeouts: CacheTimeouts) -> CacheTimeouts:
        """Returns the timeouts for the reply to a LOOKUP that has passed `must_wait`, and records it."""
        tree, ino = self._inodes.locate(inode)
        if tree.user_inodes is None or not tree.user_inodes.has_lasting_name(ino) or not self._may_cache():
            return timeouts
        if self._cached_until <= self._ageing.now:
            self._names.clear()
        if len(self._names) >= _NAMES_MAX:
            self._expire_all()
        self._names[inode] = name
        self._cached_until = self._ageing.now + SHORT_TICKS
        return timeouts._replace(entry_timeout_s=min(timeouts.attr_timeout_s, _TIMEOUT_S))

    def _may_cache(self) -> bool:
        # With `uid=`, the kernel would admit that user to everybody's directories without a request.
        if not (self._kernel.can_expire_names and self._inodes.view.shows_owners):
            return False
        has_just_changed = 0 <= self._host.clock.time_ns() - self._changed_ns < _QUIET_NS
        return not has_just_changed and self._guests_until <= self._ageing.now

    def changed(self) -> None:
        """Receives a change of the tree's rows, before any call can return that has waited for it."""
        self._changed_ns = self._host.clock.time_ns()
        if self._names and self._cached_until > self._ageing.now:
            self._expire_all()

    def _expire_all(self) -> None:
        """Most of the names are still right, and an invalidation would detach the mounts below them."""
        for inode, name in self._names.items():
            self._kernel.drop_attributes(inode)
            self._kernel.expire_entry(*name)
        self._names.clear()
        self._expiry_mark = self._kernel.mark()

    def must_wait(self, tree: Tree, ino: int, caller: Caller) -> bool:
        """Notes a LOOKUP in a directory or a GETATTR of it, and returns whether that needs `wait` first."""
        if tree.user_inodes is None:
            return False
        if tree.user_inodes.is_guest(ino, caller):
            self._guests_until = self._ageing.now + _GUEST_TICKS
            return self._cached_until > self._ageing.now
        if self._expiry_mark is not None and self._kernel.is_finished(self._expiry_mark):
            self._expiry_mark = None
        # A request further down may hold the lock of a directory that an expiry needs.
        return self._expiry_mark is not None and ino == tree.root

    async def wait(self, tree: Tree, ino: int) -> None:
        """Waits for the expiries at the top of a tree, and elsewhere until the names have run out."""
        if ino == tree.root:
            await self._inodes.coherence.inodes.wait_queued()  # it gives up only after their timeout
            return
        tasks = self._host.tasks
        await tasks.wait(tasks.event(), _RUN_OUT_S)
        self._cached_until = 0
