"""Chooses the inode that the name `secrets` leads to, so that working directories outlast others' lookups.

The kernel has one entry for each name. If a lookup gives another inode, or ENOENT, it drops that entry: then
getcwd(2) fails in that directory, though not below it, and the mounts at and below it are detached. Users
cannot share the inodes of secrets (docs/dev/decisions.md), so one entry on the way must alternate between
them.

A *root* shows only the engines, which all users may know. So they usually *share* one, and the entries of the
engines alternate. While a process works at the top of an engine, each user has a root of their own, and the
tree's own entry alternates instead, unless that one may be needed too:

- for a working directory, a mount at or below it, or a bind mount of it;
- whenever the daemon cannot see the processes.

Sharing comes first because no search sees a mount(2) that is under way, and a detached mount does not return.

The choice never affects what a user may see. It is checked when another user follows, by searching the
*walkers*, which are the threads that have got a root since. All processes are searched if a walker may have
left something to another process. A directory that was entered during a search gets its entry back after the
next one.
"""

import stat
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from aspenfs.host.directory_uses import Uses
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.guests import Guests
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.tree import Attr, Caller, Tree
from aspenfs.vfs.values.host import ValueHost

User = tuple[int, int]  # uid and gid
FindUses = Callable[[int, bytes, Sequence[int] | None], Awaitable[Uses | None]]

_WALK_NS: Final = 25 * 10**7  # from the last LOOKUP of chdir(2) or mount(2) to its effect
_SEARCHED_NS: Final = 10**9  # for which a mount is not searched again
_WALKERS_MAX: Final = 64
_OWNERS_MAX: Final = 4096  # the oldest one gets another root
_LAST: Final = -1, -1  # in place of an owner: the root that the kernel's entry has
_ROOT, _ENGINE = 0, 1  # depths


class UserRoots:
    """The roots of a tree with `user_inodes`. Inode numbers are the tree's. `find_uses` returns None if it
    cannot see the processes.
    """

    def __init__(
        self, inodes: MountInodes, tree: Tree, host: ValueHost, guests: Guests, find_uses: FindUses
    ) -> None:
        assert tree.user_inodes is not None
        self._inodes, self._tree, self._users = inodes, tree, tree.user_inodes
        self._host, self._guests, self._find_uses = host, guests, find_uses
        self._roots: dict[User, int] = inodes.table(f"{tree.name} roots")
        self._user: User | None = None  # who has got the last one
        self._walkers: dict[int, bool] = {}  # whether each has passed on into an engine
        self._stopped: dict[int, int] = {}  # those that had not at a search, with the end of their walks
        self._working: dict[int, int] = {}  # in roots and engines, by process
        self._mounting, self._mounted_until_ns = 0, 0
        self._shared, self._needs_all = 0, True
        self._searching: Signal | None = None

    # --- requests ---

    def enter_now(self, caller: Caller) -> int | None:
        """Returns a caller's root, or None if that needs `enter`."""
        if (caller.uid, caller.gid) != self._user or self._is_in_doubt:
            return None
        self._note(caller.pid, has_passed=False)
        return self._roots[_LAST]

    async def enter(self, caller: Caller) -> Attr:
        """Returns the root for a reply that the kernel takes for its entry. A pid of 0 is no walker."""
        if not ((ino := self.enter_now(caller)) and self._exists(ino)):
            user = caller.uid, caller.gid
            if not self._roots and self._users.has_only(*user):
                self._roots[user] = self._tree.root
            if self._roots.get(user) != self._last or self._shared or self._is_in_doubt:
                await self._search_in_turn()
            ino = self._shared if self._exists(self._shared) else self._own(user)
            self._note_use(ino, user)
            self._user, self._roots[_LAST] = user, ino
            self._note(caller.pid, has_passed=False)
        return await self._tree.getattr(ino)

    def note_lookup(self, parent: int, caller: Caller) -> None:
        """Records a LOOKUP in a directory of the tree."""
        if (depth := self._users.depth(parent)) == _ROOT:
            self._note_use(parent, (caller.uid, caller.gid))
        if depth in (_ROOT, _ENGINE):
            self._note(caller.pid, has_passed=depth == _ENGINE)

    def owner_of(self, ino: int) -> User | None:
        return next((user for user, root in self._roots.items() if root == ino and user != _LAST), None)

    # --- owners and walkers ---

    @property
    def _last(self) -> int:
        return self._roots.get(_LAST, self._tree.root)

    @property
    def _is_in_doubt(self) -> bool:
        return bool(self._stopped) or self._searching is not None

    def _exists(self, ino: int) -> bool:
        return self._users.depth(ino) == _ROOT

    def _own(self, user: User) -> int:
        if not self._exists(self._roots.get(user, 0)):
            if len(self._roots) > _OWNERS_MAX:
                del self._roots[next(one for one in self._roots if one != _LAST)]
            self._roots[user] = self._users.add_root(*user)
        return self._roots[user]

    def _note_use(self, ino: int, user: User) -> None:
        """Takes a root from its owner for good when another user's names come into it."""
        if self._roots.get(user) != ino and (owner := self.owner_of(ino)) is not None:
            del self._roots[owner]
            self._user = None

    def _note(self, thread: int, *, has_passed: bool) -> None:
        if thread:
            self._walkers[thread] = has_passed
            if has_passed:
                self._stopped.pop(thread, None)
            if len(self._walkers) > _WALKERS_MAX:
                del self._walkers[next(iter(self._walkers))]
                self._needs_all = True

    # --- searching ---

    async def _search_in_turn(self) -> None:
        while self._searching is not None:
            await self._searching.wait()
        self._searching = done = self._host.tasks.event()
        try:
            await self._search(self._host.clock.monotonic_ns())
        finally:
            self._searching = None
            done.set()

    async def _search(self, now_ns: int) -> None:
        if now_ns < self._mounted_until_ns:
            return
        if self._mounting and (uses := await self._find([self._mounting])) and uses.mounting:
            self._mounted_until_ns = now_ns + _SEARCHED_NS
            return
        threads = self._take_walkers(now_ns)
        if (threads and await self._have_changed(threads)) or self._needs_all:
            self._choose(await self._find(None))

    async def _have_changed(self, threads: Sequence[int]) -> bool:
        if (uses := await self._find(threads)) is None:
            return True
        ended = [self._stopped.pop(thread) for thread in uses.ended & self._stopped.keys()]
        return bool(ended or uses.mounting) or {*self._near(uses).values()} != {*self._working.values()}

    def _take_walkers(self, now_ns: int) -> Sequence[int]:
        """Returns the threads to search."""
        walkers, self._walkers = self._walkers, {}
        new = {thread: now_ns + _WALK_NS for thread, has_passed in walkers.items() if not has_passed}
        stopped = {thread: end_ns for thread, end_ns in self._stopped.items() if end_ns > now_ns} | new
        self._needs_all |= bool(self._stopped.keys() - stopped.keys())
        self._stopped = stopped
        return [*{*walkers, *stopped, *self._working}]

    async def _find(self, threads: Sequence[int] | None) -> Uses | None:
        if self._inodes.coherence.has_hidden_callers or (device := self._host.device()) is None:
            return None
        return await self._find_uses(device, self._tree.name.encode(), threads)

    def _depth(self, inode: int) -> int | None:
        tree, ino = self._inodes.locate(inode)
        return self._users.depth(ino) if tree is self._tree else None

    def _near(self, uses: Uses) -> dict[int, int]:
        """Returns the kernel's inodes for `_working`."""
        return {one: at for one, (at, _) in uses.working.items() if self._depth(at) in (_ROOT, _ENGINE)}

    def _choose(self, uses: Uses | None) -> None:
        """Decides by the uses of all processes whether the users share a root."""
        self._mounting = uses.mounting if uses else 0
        self._needs_all = uses is None or bool(uses.mounting)
        if uses is None or uses.mounting:
            self._shared, self._mounted_until_ns = self._last, self._host.clock.monotonic_ns() + _SEARCHED_NS
            self._stopped.clear()
            return
        self._working = self._near(uses)
        inos = {self._inodes.locate(inode)[1] for inode in self._working.values()}
        if (roots := set(filter(self._exists, inos))) or not inos:
            self._shared = self._last if self._last in roots else max(roots, default=self._last)
            return
        was_shared, self._shared = self._shared, 0
        for inode, is_dropped in set(uses.working.values()):
            if (is_dropped or was_shared) and self._depth(inode) == _ENGINE:
                self._host.tasks.spawn(partial(self._restore, inode))

    async def _restore(self, inode: int) -> None:
        """Has a directory looked up as its user, which gives it its entry in that user's root. A walk that is
        under way in the shared root can drop it once more.
        """
        if (refresh := self._guests.refresh) is not None:
            await refresh(inode, stat.S_IFDIR)
            await self._host.tasks.wait(self._host.tasks.event(), _WALK_NS / 1e9)
            await refresh(inode, stat.S_IFDIR)
