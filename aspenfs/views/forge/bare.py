"""forge/demo.git/: one repository as git finds it on a disk. What changes do is in `arrivals.py`.

HEAD, packed-refs, refs/    the refs as of this moment; all of them are in packed-refs, and each can be read
                            below refs/, which lists only symbolic ones
objects/                    packs and loose objects
config, description, …      made from the settings
locks, unfinished files     of this host (`local.py`)

All users share the inodes. So each open and each change asks the policy, whatever the modes say.
"""

import os
from collections.abc import Hashable, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.forge import rows
from aspenfs.forge.stored import Content
from aspenfs.forge.tags import packed_refs
from aspenfs.vfs.tree import Attr, Caller, NeverThere, OpenFile, SetAttr
from aspenfs.views.forge.area import Area, User
from aspenfs.views.forge.arrivals import Arrivals
from aspenfs.views.forge.layout import (
    CONFIG,
    FAN_OUT,
    LASTING_DIRECTORIES,
    LOOSE_FILE,
    NEVER,
    PACK_FILE,
    TOP,
    VERDICT,
)
from aspenfs.views.forge.local import LocalDirectory, LocalFile, LocalOpen
from aspenfs.views.forge.nodes import LASTING, Bytes, Kept, Node, Part, directory_attr, file_attr
from aspenfs.views.forge.verdict import Verdict

_RENAME_NOREPLACE: Final = 1
_BY_GIT_ALONE: Final = "what is stored changes by git alone"


class Bare(Node):
    """Anything in a bare repository."""

    area: Area

    async def enter(self, caller: Caller | None = None) -> None:
        if caller is not None:
            self.area.admit(User(caller.uid, caller.gid))

    async def setattr(self, wanted: SetAttr, caller: Caller) -> None:
        """Also times are refused. Git then writes the object again, which keeps it from being collected."""
        raise errors.NotPermitted(_BY_GIT_ALONE)


class Fixed(Bare):
    """A small file whose bytes are known."""

    def __init__(self, area: Area, key: Hashable, content: bytes, kept: Kept = Node.kept) -> None:
        self.area, self.key, self.kept = area, (area.id, key), kept
        self._content, self._time_ns = content, area.time_ns

    def attr(self, ino: int) -> Attr:
        return file_attr(ino, len(self._content), self._time_ns)

    async def open(self, flags: int, caller: Caller) -> OpenFile:
        _check_reads(flags)
        return Bytes(self._content)


class StoredFile(Bare):
    """A pack, its index, or a loose object."""

    def __init__(self, area: Area, path: bytes, content: Content, kept: Kept) -> None:
        stored = content.stored
        self.area, self.key, self.kept = area, (area.id, path, stored.created_ns, stored.retired_ns), kept
        self._content = content
        self._start, self._size = (
            (stored.size, stored.index_size) if path.endswith(b".idx") else (0, stored.size)
        )

    def attr(self, ino: int) -> Attr:
        return file_attr(ino, self._size, self._content.stored.created_ns)

    async def open(self, flags: int, caller: Caller) -> OpenFile:
        _check_reads(flags)
        return Part(self._content.read, self._start, self._size)


class VerdictFile(Bare):
    """Answers the hook of a push. No listing shows it."""

    kept = LASTING

    def __init__(self, area: Area) -> None:
        self.area, self.key = area, (area.id, VERDICT)

    def attr(self, ino: int) -> Attr:
        return file_attr(ino, 0, self.area.time_ns, 0o666)

    async def open(self, flags: int, caller: Caller) -> OpenFile:
        return Verdict(self.area, self.area.who(User(caller.uid, caller.gid)))


class OwnFile(Bare):
    """A file of this host. Its name is looked up anew each time: when git renames a lock, the kernel takes
    the new name for this file, and there is a ref by then."""

    def __init__(self, area: Area, local: LocalFile) -> None:
        self.area, self.key, self.local = area, local, local

    def attr(self, ino: int) -> Attr:
        local = self.local
        return file_attr(ino, local.size, local.time_ns, local.mode, local.uid, local.gid)

    async def open(self, flags: int, caller: Caller) -> OpenFile:
        if flags & os.O_TRUNC:
            self.local.truncate(0)
        return LocalOpen(self.local)

    async def setattr(self, wanted: SetAttr, caller: Caller) -> None:
        if wanted.size is not None:
            self.local.truncate(wanted.size)
        if wanted.mode is not None:
            self.local.mode = wanted.mode & 0o755


class Directory(Bare):
    """`version`: another one makes another inode, of which the kernel has no listing."""

    def __init__(self, area: Area, path: bytes, version: int = 0) -> None:
        self.area, self.path, self.key = area, path, directory_key(area.id, path, version)
        self.below = path + b"/" if path else b""
        if path in LASTING_DIRECTORIES:
            self.kept = LASTING

    def attr(self, ino: int) -> Attr:
        owner = self.area.owner
        return directory_attr(ino, 0o777 if owner.is_shared else 0o755, *owner.user, self.area.time_ns)

    async def refresh(self, caller: Caller | None) -> None:
        await self.enter(caller)

    # --- looking ---

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        area, path = self.area, self.below + name
        local = area.local.get(path)
        if isinstance(local, LocalDirectory):
            return OwnDirectory(area, path, local)
        if local is not None:
            is_own = caller is not None and caller.pid == local.pid
            if is_own or not name.endswith(b".lock") or area.host.is_alive(local.pid):
                return OwnFile(area, local)
            area.local.drop(path)
        if name.endswith(b".lock"):
            raise errors.NotFound(path)
        if path in (b"HEAD", b"packed-refs") or (
            path.startswith(b"refs/") and path not in LASTING_DIRECTORIES
        ):
            await area.fresh()
            area.note_refs()
            return await self._packed(caller) if path == b"packed-refs" else self._ref(path)
        if path in LASTING_DIRECTORIES:
            return Directory(area, path)
        if path == VERDICT:
            return VerdictFile(area)
        if NEVER.fullmatch(path) or path.startswith(b"objects/tmp_objdir-"):  # only this kernel makes one
            raise NeverThere(path)
        if path == b"config":
            return Fixed(area, path, CONFIG, LASTING)
        if path == b"description":
            text = area.repository.settings.description.encode() + b"\n"
            return Fixed(area, (path, text), text)
        return self._object(path, caller)

    async def _packed(self, caller: Caller | None) -> Node:
        """The process that has locked it has it as it was then: what it writes is compared with that."""
        lock = self.area.local.file(b"packed-refs.lock")
        if lock is not None and caller is not None and caller.pid and lock.pid == caller.pid:
            return Fixed(self.area, lock, lock.packed)
        found = await packed_refs(self.area.repository)
        return Fixed(self.area, (b"packed-refs", found.version, len(found.content)), found.content)

    def _ref(self, path: bytes) -> Node:
        area = self.area
        value = area.repository.refs.get(path)
        if value is not None:
            return Fixed(area, (path, value), value + b"\n")
        if path in area.local.made or area.ref_below(path):
            return Directory(area, path)
        raise errors.NotFound(path)

    def _object(self, path: bytes, caller: Caller | None) -> Node:
        area, repository = self.area, self.area.repository
        if path == b"objects/pack":
            return Directory(area, path, repository.objects_version)
        if FAN_OUT.fullmatch(path):
            if path in area.local.made or area.has_loose(bytes.fromhex(path[-2:].decode())):
                return Directory(area, path)
        elif matched := LOOSE_FILE.fullmatch(path):
            content = repository.content(rows.LOOSE, bytes.fromhex((matched[1] + matched[2]).decode()))
            return StoredFile(area, path, content, Node.kept)
        elif matched := PACK_FILE.fullmatch(path):
            given = bytes.fromhex(matched[1].decode())
            name = area.pack_names.get(given) or given
            stored = repository.packs.get(name)
            # A retired pack stays for readers. A push that found it would discard its own copy.
            is_pushing = caller is not None and area.local.unfinished[caller.uid]
            if stored is not None and not (stored.retired_ns and is_pushing):
                kept = Node.kept if stored.retired_ns or name != given else LASTING
                return StoredFile(area, path, repository.shelf.content(name, stored), kept)
        raise errors.NotFound(path)

    async def names(self) -> Sequence[bytes]:
        path, below, repository = self.path, self.below, self.area.repository
        if path == b"objects":
            self.area.drop_abandoned()
        found = set(self.area.local.names(path))
        found.update(made[len(below) :] for made in self.area.local.made if _is_in(made, path))
        found.update(known[len(below) :] for known in LASTING_DIRECTORIES if known and _is_in(known, path))
        if not path:
            found.update(TOP)
        elif path.startswith(b"refs"):
            symbolic = [ref for ref in repository.refs.symbolic if ref.startswith(below)]
            found.update(ref[len(below) :].partition(b"/")[0] for ref in symbolic)
        elif path == b"objects":
            found.add(b"pack")
            found.update(name[:1].hex().encode() for name in repository.loose(b""))
        elif path == b"objects/pack":
            for name, stored in repository.packs.items():
                if not stored.retired_ns:
                    found.update(
                        (b"pack-%b.pack" % name.hex().encode(), b"pack-%b.idx" % name.hex().encode())
                    )
        elif FAN_OUT.fullmatch(path):
            found.update(
                name.hex().encode()[2:] for name in repository.loose(bytes.fromhex(path[-2:].decode()))
            )
        return sorted(found)

    def version_of_names(self) -> int | None:
        area = self.area
        if self.path == b"objects" or FAN_OUT.fullmatch(self.path):
            return None  # they change without the kernel
        repository = area.repository
        shared = repository.refs.version if self.path.startswith(b"refs") else repository.objects_version
        return shared + area.local.changes

    # --- changing ---

    async def create(self, name: bytes, mode: int, flags: int, caller: Caller) -> tuple[Node, OpenFile]:
        arrivals, path = Arrivals(self.area, caller), self.below + name
        file = await arrivals.create(path, mode, flags)
        # Past the page cache, a write takes one request instead of three. Git opens a pack again to read it.
        return OwnFile(self.area, file), LocalOpen(
            file, direct_io=True, at_close=arrivals.check_of(path, file)
        )

    async def mkdir(self, name: bytes, caller: Caller) -> Node:
        Arrivals(self.area, caller).make_directory(self.below + name)
        return await self.find(name, caller)

    async def unlink(self, name: bytes, caller: Caller) -> None:
        await Arrivals(self.area, caller).remove(self.below + name)

    async def rmdir(self, name: bytes, caller: Caller) -> None:
        Arrivals(self.area, caller).remove_directory(self.below + name)

    async def rename(self, name: bytes, target: Node, new_name: bytes, flags: int, caller: Caller) -> None:
        if not isinstance(target, Directory) or target.area is not self.area:
            raise errors.CrossTree("a rename cannot cross repositories")
        if flags & ~_RENAME_NOREPLACE:
            raise errors.InvalidArgument("flags of renameat2(2)")
        await Arrivals(self.area, caller).rename(self.below + name, target.below + new_name)

    async def link(self, node: Node, name: bytes, caller: Caller) -> Node:
        if not isinstance(node, OwnFile) or node.area is not self.area:
            raise errors.NotPermitted("what is stored has one name")
        await Arrivals(self.area, caller).link(node.local, self.below + name)
        return node


class OwnDirectory(Directory):
    """One that a push made for itself."""

    def __init__(self, area: Area, path: bytes, local: LocalDirectory) -> None:
        super().__init__(area, path)
        self.key, self._local = local, local
        self.kept = LASTING  # it gets no other name

    def attr(self, ino: int) -> Attr:
        local = self._local
        return directory_attr(ino, 0o755, local.uid, local.gid, local.time_ns)

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        if self.area.local.get(self.below + name) is None:
            raise NeverThere(name)  # unless this kernel makes it
        return await super().find(name, caller)


class GitDirectory(Directory):
    """The top of a bare repository, under one name.

    The kernel keeps that name. Git looks up HEAD before anything else, which tells who it runs as, and
    whether the name still means this repository. After ESTALE the kernel walks the whole path again."""

    def __init__(self, area: Area, name: str) -> None:
        super().__init__(area, b"")
        self.key, self._name = top_key(area.id, name), name

    def timeouts(self) -> Kept:
        """Without cached attributes the kernel lets nobody in whom `refresh` refuses."""
        is_public = "*" in self.area.repository.settings.readers
        return Kept(1.0, 1.0 if is_public and not self.area.owner.is_shared else 0.0)

    async def refresh(self, caller: Caller | None) -> None:
        self._check_name()
        await super().refresh(caller)

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        found = await super().find(name, caller)
        if name == b"HEAD":
            self._check_name()
        return found

    def _check_name(self) -> None:
        settings = self.area.repository.settings
        if settings.deleted or settings.name != self._name:
            raise errors.Stale(f"{self._name} was renamed or deleted")


def directory_key(repository: bytes, path: bytes, version: int = 0) -> Hashable:
    return repository, path, version


def top_key(repository: bytes, name: str) -> Hashable:
    return repository, "git", name


def _check_reads(flags: int) -> None:
    if flags & (os.O_ACCMODE | os.O_TRUNC):
        raise errors.NotPermitted(_BY_GIT_ALONE)


def _is_in(path: bytes, directory: bytes) -> bool:
    above, _, name = path.rpartition(b"/")
    return above == directory and bool(name)
