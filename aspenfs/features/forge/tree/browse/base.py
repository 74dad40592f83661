"""The base classes for the nodes below forge/demo/, with their access check and cache timeouts.

All users share the inodes, and the kernel answers from its caches without calling the daemon. But before it
enters a directory whose attributes have expired, it requests them as the caller. So in a repository that is
not public, directory attributes expire at once, and GETATTR refuses users who may not read it.
"""

import os
import stat
from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, override

from aspenfs import errors
from aspenfs.features.forge.core.history import GitHistory
from aspenfs.features.forge.core.policy import RepositorySettings
from aspenfs.features.forge.core.ports import NO_UID, Principal
from aspenfs.features.forge.core.tracker.revisions import PatchChanges
from aspenfs.features.forge.core.tracker.tracker import Tracker
from aspenfs.features.forge.core.validation import CONTROLS
from aspenfs.features.forge.tree.browse.workspace import EditWorkspace, workspace_of
from aspenfs.features.forge.tree.mounted_repository import MountedRepository, UserIds
from aspenfs.features.forge.tree.nodes import ForgeCacheTimeouts, ForgeNode, OpenFixedFile, describe_reader
from aspenfs.features.forge.tree.records import ContentRecord
from aspenfs.vfs.bytes_file import FrozenFile
from aspenfs.vfs.tree import Attr, Caller, OpenFile

FOR_EVER_S: Final = 365 * 86400.0
IMMUTABLE: Final = ForgeCacheTimeouts(FOR_EVER_S, FOR_EVER_S)
# Its attributes expire, so that a former reader loses the cached names in it.
IMMUTABLE_DIRECTORY: Final = ForgeCacheTimeouts(FOR_EVER_S, 5.0)
UNCACHED: Final = ForgeCacheTimeouts(0.0, 0.0)
ANYBODY: Final = Principal(NO_UID, frozenset(("*",)))


class BrowseContext:
    """What all nodes below one forge/NAME/ share: settings, tracker, history and access checks."""

    def __init__(self, mounted: MountedRepository) -> None:
        self.mounted = mounted
        self.key = mounted.id, "view"
        self.workspace = workspace_of(mounted.forge)

    @property
    def settings(self) -> RepositorySettings:
        return self.mounted.repository.settings

    @property
    def tracker(self) -> Tracker:
        return self.mounted.forge.tracker(self.mounted.repository)

    @property
    def is_public(self) -> bool:
        return self.settings.may_read(ANYBODY)

    @property
    def history(self) -> GitHistory:
        return GitHistory(self.mounted.repository, self.mounted.host.git)

    @property
    def changes(self) -> PatchChanges:
        return PatchChanges(self.mounted.repository, self.mounted.host.git)

    def who(self, caller: Caller) -> Principal:
        return self.mounted.who(UserIds(caller.uid, caller.gid))

    def admit(self, caller: Caller | None = None) -> None:
        """Raises AccessDenied if the caller may not read the repository, and Stale if it was deleted."""
        if caller is None:
            _ = self.settings  # raises Stale
        else:
            self.mounted.check_reader(caller.uid, caller.gid)

    @contextmanager
    def recording_errors(self, uid: int) -> Iterator[None]:
        """Saves the text of an error in the block for the file `error`. The kernel returns only an errno."""
        try:
            yield
        except errors.AspenError as error:
            reason = CONTROLS.sub(" ", str(error)) or os.strerror(error.errno)
            self.workspace.note_refusal(self.mounted.id, uid, reason + "\n")
            raise

    @contextmanager
    def changing(self, uid: int) -> Iterator[None]:
        """Records errors like `recording_errors`, and empties the file `error` if the block succeeds."""
        with self.recording_errors(uid):
            yield
        self.workspace.note_refusal(self.mounted.id, uid, "")


class BrowseNode(ForgeNode):
    """A node below forge/demo/; by default an empty read-only directory."""

    mode = stat.S_IFDIR | 0o555
    owner = 0, 0
    is_live = False  # other hosts change it: a lookup or listing waits for a barrier

    def __init__(self, view: BrowseContext, key: Hashable, time_ns: int) -> None:
        self.view = view
        self.key = (view.key, key)
        self.time_ns = time_ns

    @property
    def size(self) -> int:
        return 0

    @property
    def modified_ns(self) -> int:
        return self.time_ns

    @override
    def attr(self, ino: int) -> Attr:
        size = self.size
        blocks = -(-size // 512)
        time_ns = self.modified_ns
        # One link, also for a directory: find(1) takes two for "no subdirectories".
        return Attr(ino, self.mode, 1, *self.owner, 0, size, blocks, time_ns, time_ns, time_ns)

    @override
    def timeouts(self) -> ForgeCacheTimeouts:
        if stat.S_ISDIR(self.mode) and not self.view.is_public:
            return ForgeCacheTimeouts(self.cache_timeouts.entry_timeout_s, 0.0)
        return self.cache_timeouts

    @override
    async def refresh(self, caller: Caller | None) -> None:
        """Checks read access before GETATTR is answered."""
        self.view.admit(caller)

    @override
    async def enter(self, caller: Caller | None = None) -> None:
        """Checks read access before a lookup, a listing or an open. A live node first waits for a barrier."""
        if self.is_live:
            await self.view.mounted.fresh()
        self.view.admit(caller)

    @override
    def record_open(self, caller: Caller) -> None:
        self.view.mounted.record_open(caller)

    @override
    async def find_all(self, names: Sequence[bytes]) -> list[ForgeNode | None]:
        """Looks up one page of a listing, letting other tasks run. A name that is gone gives None."""
        nodes: list[ForgeNode | None] = []
        for at in range(0, len(names), 32):
            if at:
                await self.view.mounted.forge.chunks.yield_to_loop()
            nodes += await super().find_all(names[at : at + 32])
        return nodes

    @override
    async def open(self, flags: int, caller: Caller) -> OpenFile:
        if flags & (os.O_ACCMODE | os.O_TRUNC):
            raise self.refusal()
        with self.view.recording_errors(caller.uid):
            return await self.reader(caller)

    async def reader(self, caller: Caller) -> OpenFile:
        raise errors.InvalidArgument("not a file")


class StaticTextFile(BrowseNode):
    """A small read-only file whose content never changes for its key."""

    is_immutable = True
    mode = stat.S_IFREG | 0o444

    def __init__(
        self,
        view: BrowseContext,
        key: Hashable,
        content: bytes,
        time_ns: int,
        cache_timeouts: ForgeCacheTimeouts = ForgeNode.cache_timeouts,
    ) -> None:
        super().__init__(view, key, time_ns)
        self.content = content
        self.cache_timeouts = cache_timeouts

    @property
    @override
    def size(self) -> int:
        return len(self.content)

    @override
    async def reader(self, caller: Caller) -> OpenFile:
        return OpenFixedFile(self.content)


class BrowseSymlink(StaticTextFile):
    """A symbolic link. A different target gives a different inode."""

    mode = stat.S_IFLNK | 0o777

    def __init__(
        self,
        view: BrowseContext,
        key: Hashable,
        target: bytes,
        time_ns: int,
        cache_timeouts: ForgeCacheTimeouts = ForgeNode.cache_timeouts,
    ) -> None:
        super().__init__(view, (key, target), target, time_ns, cache_timeouts)

    @override
    async def readlink(self) -> bytes:
        return self.content


class _OpenComputedFile(FrozenFile):
    """An open computed file whose content counts against its user's memory limit."""

    def __init__(self, content: bytes, workspace: EditWorkspace, caller: Caller) -> None:
        super().__init__(content)
        self._workspace = workspace
        self._uid = caller.uid
        self._description = describe_reader(caller, content)
        workspace.hold(caller.uid, len(content))

    @override
    def describe(self) -> ContentRecord:
        return self._description

    @override
    async def release(self) -> None:
        self._workspace.hold(self._uid, -len(self.content))


class ComputedFile(BrowseNode):
    """A file whose content is computed at open(2). Its size is 0 before, and true after, for sendfile(2)."""

    mode = stat.S_IFREG | 0o444
    cache_timeouts = UNCACHED

    def __init__(
        self, view: BrowseContext, key: Hashable, make: Callable[[], Awaitable[bytes]], time_ns: int
    ) -> None:
        super().__init__(view, key, time_ns)
        self._make = make
        self._size = 0

    @property
    @override
    def size(self) -> int:
        return self.view.workspace.shared(self)._size  # noqa: SLF001 – of this class

    @override
    async def reader(self, caller: Caller) -> OpenFile:
        content = await self._make()
        self.view.workspace.shared(self)._size = len(content)  # noqa: SLF001 – of this class
        return _OpenComputedFile(content, self.view.workspace, caller)


class LastErrorFile(BrowseNode):
    """The file `error`, which tells each user why their last change of the repository on this host failed."""

    mode = stat.S_IFREG | 0o444

    def __init__(self, view: BrowseContext) -> None:
        super().__init__(view, "error", view.mounted.time_ns)

    @override
    async def reader(self, caller: Caller) -> OpenFile:
        return FrozenFile(self.view.workspace.refusal(self.view.mounted.id, caller.uid).encode())
