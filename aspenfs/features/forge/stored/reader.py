"""Shows forge/ as it was at a snapshot, with the nodes of `features/forge/tree/` on the snapshot's rows.

Those nodes are used without a caller and without their access checks, which would apply the former policy.
The present one is checked here. The kernel caches no attributes of a repository's directories, so it asks as
the caller before it enters one.
"""

import os
import stat
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.chunks.core.refcounted_chunks import no_pause
from aspenfs.features.forge.core.audit import record_read
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.tree.bare.files import BareDirectory, GitDirectory
from aspenfs.features.forge.tree.bare.local_files import LocalFileTable
from aspenfs.features.forge.tree.browse.root import BrowseRoot
from aspenfs.features.forge.tree.folders import RepositoryFolder
from aspenfs.features.forge.tree.mounted_repository import ApparentOwner, MountedRepository, UserIds
from aspenfs.features.forge.tree.nodes import ForgeNode
from aspenfs.features.forge.tree.tree import ForgeTree
from aspenfs.state_machine.history.as_of import Snapshot
from aspenfs.stored.nodes import Node
from aspenfs.vfs.tree import Attr, Caller, OpenFile

KIND: Final = b"forge"


class _StoppedClock(NamedTuple):
    at_ns: int

    def time_ns(self) -> int:
        return self.at_ns

    def monotonic_ns(self) -> int:
        return 0


class _Daemon:
    """The `Caller` for a file that the previous daemon has opened."""

    uid = gid = pid = umask = 0


def old_forge(live: Forge, snapshot: Snapshot) -> Forge:
    """Returns the repositories of a snapshot, for reading."""
    return live.as_of(snapshot.reader(live.store).as_store, _StoppedClock(snapshot.time_ns))


class OldRepositories:
    """The `Part` for forge/. A node's key is its path below forge/, with a slash before each name."""

    def __init__(self, snapshot: Snapshot, live: ForgeTree, barrier: Callable[[], Awaitable[None]]) -> None:
        self.forge = old_forge(live.forge, snapshot)
        self._live = live
        self._barrier = barrier
        self._mounted_repositories: dict[bytes, MountedRepository] = {}

    def _mounted(self, name: str) -> MountedRepository:
        forge = self.forge
        live = self._live
        identity = self.forge.find(name).id
        if identity not in self._mounted_repositories:
            owner = ApparentOwner(forge.clock.monotonic_ns, lambda: None, UserIds(0, 0))
            local = LocalFileTable(identity, {})
            mounted = MountedRepository(
                forge=forge,
                identity=identity,
                host=live.host,
                people=live.people,
                fresh=no_pause,
                owner=owner,
                local=local,
            )
            mounted.note_refs()  # or its first lookup of a ref would change the times
            self._mounted_repositories[identity] = mounted
        return self._mounted_repositories[identity]

    async def root(self) -> Node:
        return RepositoryNode(self, RepositoryFolder(self.forge, self._mounted, no_pause), b"", b"")

    async def node(self, key: bytes) -> Node:
        node = await self.root()
        for name in key.split(b"/")[1:]:
            node = await node.find(name, None)
        return node

    async def admit(self, identity: bytes, caller: Caller | None, *, waits: bool = False) -> None:
        """Checks that the caller may read the repository by its present policy, and raises AccessDenied if
        not.

        Root passes, and so does everybody in a folder of repositories. With `waits` it first waits for a
        barrier, since another host may have changed the readers.
        """
        if not identity or caller is None or not caller.uid:
            return
        if waits:
            await self._barrier()
        with suppress(errors.Stale):
            settings = self._live.forge.by_id(identity).settings
            if not settings.deleted and settings.may_read(self._live.people.who(caller.uid, caller.gid)):
                return
        self.record(identity, caller, errors.AccessDenied)
        raise errors.AccessDenied("you are not a reader of this repository, or it was deleted")

    def record(self, identity: bytes, caller: Caller | None, error: type[Exception] | None = None) -> None:
        """Audits a read, under the name that the repository had in the snapshot."""
        if identity and caller is not None:
            name = self.forge.by_id(identity).settings.name
            who = self._live.people.who(caller.uid, caller.gid)
            record_read(name, who, error, act="git.read_snapshot", pid=caller.pid)


class RepositoryNode(Node):
    """Wraps a node of forge/. `identity` is the id of its repository, and empty for a folder of them."""

    def __init__(self, part: OldRepositories, inner: ForgeNode, path: bytes, identity: bytes) -> None:
        self._part = part
        self._inner = inner
        self._identity = identity
        self.place = part.forge.store.revision, KIND, path
        self.attr = self._attr(None)
        self._names: Sequence[bytes] = ()
        if identity and (stat.S_ISDIR(self.attr.mode) or not inner.cache_timeouts.attr_timeout_s):
            self.attr_timeout_s = 0.0  # a computed file has its size only once it was opened

    def _attr(self, caller: Caller | None) -> Attr:
        attr = self._inner.attr(0)
        if caller is not None and isinstance(self._inner, BareDirectory):  # git refuses another user's
            attr = attr._replace(uid=caller.uid, gid=caller.gid)
        return attr if stat.S_ISLNK(attr.mode) else attr._replace(mode=attr.mode & ~0o022)

    async def refresh(self, caller: Caller | None) -> None:
        if stat.S_ISDIR(self.attr.mode):
            is_top = isinstance(self._inner, GitDirectory | BrowseRoot)
            await self._part.admit(self._identity, caller, waits=is_top)
        self.attr = self._attr(caller)

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        await self._part.admit(self._identity, caller)
        if caller is None:  # a page of a listing may have hundreds of names
            await self._part.forge.chunks.yield_to_loop()
        inner = await self._inner.find(name, None)
        identity = self._identity
        if isinstance(inner, GitDirectory):
            identity = inner.mounted.id
        elif isinstance(inner, BrowseRoot):
            identity = inner.view.mounted.id
        return RepositoryNode(self._part, inner, b"%b/%b" % (self.place[2], name), identity)

    async def prepare_listing(self) -> None:
        self._names = self._names or sorted(await self._inner.names())

    def list_names(self, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        start = behind or 0  # the cursor is the index of the next name
        return self._names[start : start + limit], start + limit if start + limit < len(self._names) else None

    async def open(self, caller: Caller | None) -> OpenFile:
        await self._part.admit(self._identity, caller)
        self._part.record(self._identity, caller)
        return await self._inner.open(os.O_RDONLY, caller or _Daemon())

    async def readlink(self) -> bytes:
        return await self._inner.readlink()

    def xattrs(self) -> Mapping[bytes, bytes]:
        return self._inner.xattrs()
