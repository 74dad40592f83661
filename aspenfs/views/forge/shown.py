"""What all nodes below forge/demo/ have in common: who sees them, and the calls that `tree.py` passes on.

All users share the inodes, and the kernel answers from its caches without the daemon. But it requests expired
attributes of a directory, as the caller, before it lets anybody in. So in a repository that not everybody may
read the attributes of directories expire at once, and GETATTR refuses those who are no readers.
"""

import os
import stat
from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from aspenfs import errors
from aspenfs.forge.history import History
from aspenfs.forge.policy import Settings
from aspenfs.forge.ports import NO_UID, Who
from aspenfs.forge.texts import CONTROLS
from aspenfs.forge.tracker import Tracker
from aspenfs.vfs.tree import Attr, Caller, OpenFile
from aspenfs.views.forge.area import Area, User
from aspenfs.views.forge.nodes import Bytes, Kept, Node
from aspenfs.views.forge.workspace import Workspace, workspace_of

FOR_EVER_S: Final = 365 * 86400.0
IMMUTABLE: Final = Kept(FOR_EVER_S, FOR_EVER_S)
# Its attributes expire, so that a former reader loses the cached names in it.
IMMUTABLE_DIRECTORY: Final = Kept(FOR_EVER_S, 5.0)
UNCACHED: Final = Kept(0.0, 0.0)
ANYBODY: Final = Who(NO_UID, frozenset(("*",)))


class View:
    """One repository as its nodes see it."""

    def __init__(self, area: Area) -> None:
        self.area = area
        self.key = area.id, "view"
        self.workspace = workspace_of(area.forge)

    @property
    def settings(self) -> Settings:
        return self.area.repository.settings

    @property
    def tracker(self) -> Tracker:
        return self.area.forge.tracker(self.area.repository)

    @property
    def is_public(self) -> bool:
        return self.settings.may_read(ANYBODY)

    @property
    def history(self) -> History:
        return History(self.area.repository, self.area.host.git)

    def who(self, caller: Caller) -> Who:
        return self.area.who(User(caller.uid, caller.gid))

    def admit(self, caller: Caller | None = None) -> None:
        """AccessDenied. Stale: the repository was deleted."""
        settings = self.settings
        if caller is not None and not settings.may_read(self.who(caller)):
            raise errors.AccessDenied(f"{settings.name}: not a reader")

    @contextmanager
    def explaining(self, uid: int) -> Iterator[None]:
        """Keeps the message of an error for the file `error`: the kernel passes on only its number."""
        try:
            yield
        except errors.AspenError as error:
            reason = CONTROLS.sub(" ", str(error)) or os.strerror(error.errno)
            self.workspace.note_refusal(self.area.id, uid, reason + "\n")
            raise

    @contextmanager
    def changing(self, uid: int) -> Iterator[None]:
        """As `explaining`; a change that succeeds empties the file."""
        with self.explaining(uid):
            yield
        self.workspace.note_refusal(self.area.id, uid, "")


class Shown(Node):
    """A node below forge/demo/; by default an empty read-only directory."""

    mode = stat.S_IFDIR | 0o555
    owner = 0, 0
    is_live = False  # other hosts change it: a lookup or listing waits for a barrier

    def __init__(self, view: View, key: Hashable, time_ns: int) -> None:
        self.view, self.key, self.time_ns = view, (view.key, key), time_ns

    @property
    def size(self) -> int:
        return 0

    @property
    def modified_ns(self) -> int:
        return self.time_ns

    def attr(self, ino: int) -> Attr:
        size = self.size
        # One link, also for a directory: find(1) takes two for "no subdirectories".
        return Attr(ino, self.mode, 1, *self.owner, 0, size, -(-size // 512), *(self.modified_ns,) * 3)

    def timeouts(self) -> Kept:
        if stat.S_ISDIR(self.mode) and not self.view.is_public:
            return Kept(self.kept.entry_timeout_s, 0.0)
        return self.kept

    async def refresh(self, caller: Caller | None) -> None:
        """Before GETATTR is answered."""
        self.view.admit(caller)

    async def enter(self, caller: Caller | None = None) -> None:
        """Before a lookup, a listing or an open."""
        if self.is_live:
            await self.view.area.fresh()
        self.view.admit(caller)

    async def find_all(self, names: Sequence[bytes]) -> list[Node | None]:
        """For a page of a listing; None for names that are gone."""
        found: list[Node | None] = []
        for at in range(0, len(names), 32):
            if at:
                await self.view.area.forge.chunks.yield_to_loop()
            found += await super().find_all(names[at : at + 32])
        return found

    async def open(self, flags: int, caller: Caller) -> OpenFile:
        if flags & (os.O_ACCMODE | os.O_TRUNC):
            raise self.refusal()
        with self.view.explaining(caller.uid):
            return await self.reader(caller)

    async def reader(self, caller: Caller) -> OpenFile:
        raise errors.InvalidArgument("not a file")


class Text(Shown):
    """A small file whose bytes never change under its key."""

    mode = stat.S_IFREG | 0o444

    def __init__(
        self, view: View, key: Hashable, content: bytes, time_ns: int, kept: Kept = Node.kept
    ) -> None:
        super().__init__(view, key, time_ns)
        self.content, self.kept = content, kept

    @property
    def size(self) -> int:
        return len(self.content)

    async def reader(self, caller: Caller) -> OpenFile:
        return Bytes(self.content)


class Link(Text):
    """A symbolic link. Another target is another inode."""

    mode = stat.S_IFLNK | 0o777

    def __init__(
        self, view: View, key: Hashable, target: bytes, time_ns: int, kept: Kept = Node.kept
    ) -> None:
        super().__init__(view, (key, target), target, time_ns, kept)

    async def readlink(self) -> bytes:
        return self.content


class Snapshot(Bytes):
    """An open file whose length stat(2) does not tell."""

    direct_io = True
    keep_cache = False


class _Held(Snapshot):
    """One whose bytes count against its user's bound."""

    def __init__(self, content: bytes, workspace: Workspace, uid: int) -> None:
        super().__init__(content)
        self._workspace, self._uid = workspace, uid
        workspace.hold(uid, len(content))

    async def release(self) -> None:
        self._workspace.hold(self._uid, -len(self.content))


class Computed(Shown):
    """A file that is made when it is opened. Until then its size is 0; sendfile(2) needs the true one."""

    mode = stat.S_IFREG | 0o444
    kept = UNCACHED

    def __init__(self, view: View, key: Hashable, make: Callable[[], Awaitable[bytes]], time_ns: int) -> None:
        super().__init__(view, key, time_ns)
        self._make, self._size = make, 0

    @property
    def size(self) -> int:
        return self.view.workspace.shared(self)._size  # noqa: SLF001 – of this class

    async def reader(self, caller: Caller) -> OpenFile:
        content = await self._make()
        self.view.workspace.shared(self)._size = len(content)  # noqa: SLF001 – of this class
        return _Held(content, self.view.workspace, caller.uid)


class Refusal(Shown):
    """The file `error`: each user reads why their last change of the repository on this host was refused."""

    mode = stat.S_IFREG | 0o444

    def __init__(self, view: View) -> None:
        super().__init__(view, "error", view.area.time_ns)

    async def reader(self, caller: Caller) -> OpenFile:
        return Snapshot(self.view.workspace.refusal(self.view.area.id, caller.uid).encode())
