"""Turns git's file operations in a bare repository into ref updates and stored objects.

Git writes a lock or temporary file, and then renames or links it to the final name. Only that step has an
effect on all hosts: a ref changes, or an object or pack is verified and stored. Until then the file exists
only on this host.
"""

import errno
import hashlib
import logging
import os
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.access.core.audit.acts import by_process
from aspenfs.features.forge.core.audit import recorded_push
from aspenfs.features.forge.core.lfs.pointers import Pointer
from aspenfs.features.forge.core.names import check_ref
from aspenfs.features.forge.core.objects.pack_format import PackIndex
from aspenfs.features.forge.core.refs.packed import SYMBOLIC, parse, read_ref
from aspenfs.features.forge.core.refs.tags import packed_refs
from aspenfs.features.forge.core.refs.update import CHANGES_MAX, RefChange, change_refs, check_refs
from aspenfs.features.forge.core.remotes import IMPORT_LOCK
from aspenfs.features.forge.core.repository import pack_name
from aspenfs.features.forge.tree.bare.layout import (
    CONFIG,
    FAN_OUT,
    LASTING_DIRECTORIES,
    LFS_FILE,
    LFS_TEMPORARY,
    LOOSE_FILE,
    PACK_FILE,
    QUARANTINE,
)
from aspenfs.features.forge.tree.bare.local_files import (
    FILE_BYTES_MAX,
    REF_FILE_BYTES_MAX,
    LocalDirectory,
    LocalEntry,
    LocalFile,
)
from aspenfs.features.forge.tree.mounted_repository import MountedRepository, UserIds
from aspenfs.vfs.tree import Caller

log = logging.getLogger(__name__)

PACKED_REFS_BYTES_MAX: Final = 256 << 20
_PACK: Final = re.compile(rb"(.*/)pack-([0-9a-f]{40})\.(pack|idx)")
# Locks and temporary files, which stay on this host.
_HOST_LOCAL: Final = re.compile(
    rb"(refs/.+|HEAD|config|packed-refs|gc\.(pid|log)|shallow|objects/.+)\.lock"
    rb"|packed-refs\.new|shallow_[^/]+|gc\.(pid|log)"
    rb"|FETCH_HEAD|objects/(pack|info|[0-9a-f]{2})/(\.?tmp[_-][^/]+|pack-[0-9a-f]{40}\.(keep|promisor|pack))"
    rb"|objects/tmp_obj[^/]+|info/refs_[^/]+|objects/info/(packs|commit-graphs?)_[^/]+"
    rb"|objects/pack/(pack_git2_[^/]+|tmp[^/]+\.pack)|objects/tmp_pack_[^/]+"  # libgit2, dulwich
    rb"|objects/(incoming_[^/]+\.(pack|idx)|noz[^/]+\.tmp)"  # JGit
    rb"|lfs/tmp/[^/]+"  # git-lfs
)
# Files that readers can derive from the objects. They are discarded: a wrong one would mislead other clients.
_DERIVED: Final = re.compile(
    rb"info/refs|objects/info/(packs|commit-graph)|objects/info/commit-graphs/.+"
    rb"|objects/pack/(pack-[0-9a-f]{40}\.(rev|bitmap|mtimes)|multi-pack-index.*)"
)


class GitWriteHandler:
    """Handles one modifying call in a bare repository. The constructor raises AccessDenied unless the caller
    may push.
    """

    def __init__(self, area: MountedRepository, caller: Caller) -> None:
        self.area, self.local = area, area.local
        self._user, self._pid = UserIds(caller.uid, caller.gid), caller.pid
        self._who, settings = area.who(self._user), area.repository.settings
        if not settings.may_push(self._who):
            with recorded_push(settings.name, self._who):
                raise errors.AccessDenied(f"{settings.name}: not a writer")

    def _check_own(self, local: LocalEntry) -> None:
        if self._user.uid not in (0, local.uid):
            raise errors.NotPermitted("the file is another user's")

    # --- making ---

    async def create(self, path: bytes, mode: int, flags: int) -> LocalFile:
        """Creates a host-local lock or temporary file, or returns the caller's existing temporary file.

        Raises AlreadyExists for a held lock or with O_EXCL, and NotPermitted for a path that git never
        creates.
        """
        area = self.area
        if not _HOST_LOCAL.fullmatch(path) and not QUARANTINE.fullmatch(path):
            raise errors.NotPermitted(
                f"{path.decode(errors='replace')}: git makes no such file, and `aspen forge` does"
            )
        there = area.local.get(path)
        if isinstance(there, LocalFile) and (not path.endswith(b".lock") or area.host.is_alive(there.pid)):
            if flags & os.O_EXCL or path.endswith(b".lock"):
                raise errors.AlreadyExists(path)
            self._check_own(there)
            there.check_kept()
            return there
        self.local.check_room(self._user.uid)
        bytes_max = REF_FILE_BYTES_MAX if path.startswith(b"refs/") else FILE_BYTES_MAX
        file = LocalFile(
            area.host.spool(), mode & 0o755, *self._user, self._pid, area.forge.clock.time_ns(), bytes_max
        )
        self.local.add(path, file)  # at once: whoever comes while we wait finds it
        if path.endswith(b".lock"):
            try:
                await self._look(path, file)
            except BaseException:
                if self.local.get(path) is file:
                    self.local.drop(path)
                raise
        return file

    async def _look(self, path: bytes, lock: LocalFile) -> None:
        """Waits for a barrier, and records the current value of the locked ref or packed-refs in `lock`.

        Git reads the value after locking, so it never sees an older one.
        """
        if path == b"packed-refs.lock":
            await self.area.fresh()
            lock.packed = await packed_refs(self.area.repository)
        elif path.startswith((b"refs/", b"HEAD")):
            await self.area.fresh()
            lock.base = self.area.repository.refs.get(path.removesuffix(b".lock"))

    def check_of(self, path: bytes, file: LocalFile) -> Callable[[], Awaitable[None]] | None:
        """Returns the check for the close(2) of a new file, if the file joins a transaction of several refs.

        Git writes and closes all files of a transaction before it renames the first one, and reports all refs
        as rejected if any step fails. So a refusal has to come at close(2). The first ref that git writes is
        also the first that it renames, and needs no check.

        An LFS object is stored at close(2), because its rename would hold a lock of the whole mount."""
        if matched := LFS_TEMPORARY.fullmatch(path):
            return partial(self._take_closed_lfs, path, file, matched[1])
        if path != b"packed-refs.new" and not _is_ref_lock(path):
            return None
        has_others = any(_is_ref_lock(other) and one.size for other, one in self.local.files_of(self._pid))
        return partial(self._check_closed, path, file) if has_others else None

    async def _check_closed(self, path: bytes, file: LocalFile) -> None:
        if not file.size or self.local.get(path) is not file:
            return
        with self._logging_refusal(path):
            if _is_ref_lock(path):
                await self._check([_change_of(path.removesuffix(b".lock"), file)])
            else:
                await self._check(self._changes_of_packed(file))

    def make_directory(self, path: bytes) -> None:
        area = self.area
        if path in LASTING_DIRECTORIES or path in self.local.made or self.local.get(path) is not None:
            raise errors.AlreadyExists(path)
        self.local.check_room(self._user.uid)
        if QUARANTINE.fullmatch(path):
            now_ns = area.forge.clock.time_ns()
            self.local.add(path, LocalDirectory(*self._user, self._pid, now_ns))
        elif path.startswith(b"refs/"):
            check_ref(path + b"/x" if path.count(b"/") < 2 else path)
            if area.repository.refs.get(path) is not None or area.ref_below(path):
                raise errors.AlreadyExists(path)
            self.local.make(path)
        elif FAN_OUT.fullmatch(path):
            self.local.make(path)
        else:
            raise errors.ReadOnly(f"{path.decode(errors='replace')}: nothing is kept there")

    # --- removing ---

    async def remove(self, path: bytes) -> None:
        """Removes a host-local file, or a symbolic ref that is locked. Ignores the removal of anything else.

        Git removes loose refs and objects after packing them, but other clients may rely on those by now.
        """
        area = self.area
        if (local := self.local.get(path)) is not None:
            self._check_own(local)
            self.local.drop(path)
        elif path in area.repository.refs.symbolic and (lock := self.local.file(path + b".lock")) is not None:
            lock.check_kept()
            await self._change([RefChange(path, lock.base, None)])  # these are in no packed-refs

    def remove_directory(self, path: bytes) -> None:
        if isinstance(self.local.get(path), LocalDirectory):
            if self.local.names(path):
                raise errors.DirectoryNotEmpty(path)
            self.local.drop(path)
        elif path in self.local.made and not self.local.names(path) and not self.area.ref_below(path):
            self.local.unmake(path)
        else:
            raise errors.DirectoryNotEmpty(path)

    # --- names ---

    async def rename(self, path: bytes, new_path: bytes) -> None:
        """Renames a host-local file, which may update a ref or store objects.

        If that is refused, the file keeps its old name, and git then removes its own lock.
        """
        file = self.local.file(path)
        if file is None:
            raise errors.NotPermitted(f"{path.decode(errors='replace')} is not a file of this host")
        if await self._arrives(file, new_path):
            if self.local.get(path) is file:
                self.local.drop(path)
        else:
            self.local.move(path, new_path)

    async def link(self, file: LocalFile, new_path: bytes) -> None:
        if not await self._arrives(file, new_path):
            if self.local.get(new_path) is not None:
                raise errors.AlreadyExists(new_path)
            self.local.check_room(self._user.uid)
            self.local.add(new_path, file)

    async def _arrives(self, file: LocalFile, new_path: bytes) -> bool:
        """Stores a file under its new name. Returns True if it is stored or not needed, False if it stays
        host-local.
        """
        with self._logging_refusal(new_path):
            is_stored = await self._store(file, new_path)
        if is_stored and file.is_synced:
            await self.area.forge.store.committed(self.area.forge.store.revision)
        return is_stored

    @contextmanager
    def _logging_refusal(self, path: bytes) -> Iterator[None]:
        """Logs the reason for an error in the block, because git prints only that the call failed."""
        try:
            yield
        except errors.AspenError as error:
            if error.errno != errno.EIO:  # those are logged for all trees
                log.info("refused uid=%d path=%r: %s", self._user.uid, os.fsdecode(path), error)
            raise

    async def _store(self, file: LocalFile, new_path: bytes) -> bool:
        area = self.area
        self._check_own(file)
        file.check_kept()
        if new_path.endswith(b".lock"):
            raise errors.NotPermitted("a lock is made by open(2)")
        if new_path == b"HEAD" or new_path.startswith(b"refs/"):
            if self.local.get(new_path + b".lock") is not file:
                raise errors.InvalidArgument("a ref is changed by the file that locks it")
            await self._change([_change_of(new_path, file)])
            return True
        if new_path == b"packed-refs":
            await self._replace_packed(file)
            return True
        if new_path == b"config":  # `git branch -m` and `-d` write it again as it was
            if file.spool.read(0, len(CONFIG) + 1) != CONFIG:
                raise errors.NotPermitted("config cannot be changed; see `aspen forge set`")
            return True
        if _DERIVED.fullmatch(new_path):
            return True
        if QUARANTINE.fullmatch(new_path) or _HOST_LOCAL.fullmatch(new_path):
            pack = _PACK.fullmatch(new_path)
            if pack is not None and pack[3] == b"pack" and file.wait_for_index is None:
                file.is_sealed = True
                # While git looks whether all is connected.
                file.wait_for_index = area.host.begin_index(file.spool)
                index_path = new_path.removesuffix(b"pack") + b"idx"
                if PACK_FILE.fullmatch(new_path) and (index := self.local.file(index_path)) is not None:
                    try:
                        return await self._take_pack(file, index, pack[2])
                    finally:
                        self.local.drop(index_path)
            return False
        if matched := LFS_FILE.fullmatch(new_path):
            await self._take_lfs(file, matched[3])
            return True
        matched = LOOSE_FILE.fullmatch(new_path)
        if matched is not None:
            await self._take_object(file, matched[1] + matched[2])
            return True
        pack = _PACK.fullmatch(new_path)
        if pack is None or pack[1] != b"objects/pack/":
            raise errors.NotPermitted(f"{new_path.decode(errors='replace')}: git has no such file")
        return await self._take_index(file, new_path, pack[2])

    # --- refs ---

    async def _change(self, changes: Sequence[RefChange]) -> None:
        area, lock = self.area, self.local.file(IMPORT_LOCK.encode())
        is_import = lock is not None and lock.uid == self._user.uid and area.host.is_alive(lock.pid)
        who = self._who._replace(subject=by_process(self._who.subject, self._pid))
        await change_refs(area.repository, changes, who, area.forge.clock.time_ns(), closes=not is_import)

    async def _check(self, changes: Sequence[RefChange]) -> None:
        for start in range(0, len(changes), CHANGES_MAX):
            some = changes[start : start + CHANGES_MAX]
            now_ns = self.area.forge.clock.time_ns()
            await check_refs(self.area.repository, some, self._who, now_ns, self._pending)

    def _pending(self, name: bytes) -> RefChange | None:
        lock = self.local.file(name + b".lock")
        return _change_of(name, lock) if lock is not None and lock.pid == self._pid and lock.size else None

    async def _replace_packed(self, file: LocalFile) -> None:
        changes = self._changes_of_packed(file)
        await self._check(changes[CHANGES_MAX:])  # a later transaction must not be the first to refuse
        for start in range(0, len(changes), CHANGES_MAX):
            await self._change(changes[start : start + CHANGES_MAX])

    def _changes_of_packed(self, file: LocalFile) -> list[RefChange]:
        """Returns the ref changes between a new packed-refs file and the refs at the time when it
        was locked.
        """
        lock = self.local.file(b"packed-refs.lock")
        if lock is None or lock.pid != file.pid:
            raise errors.InvalidArgument("packed-refs is replaced by whoever has locked it")
        lock.check_kept()
        locked, wanted = (
            dict(lock.packed.refs if lock.packed else ()),
            parse(file.content(PACKED_REFS_BYTES_MAX)),
        )
        changes = []
        for name in sorted(locked.keys() | wanted.keys()):
            old, new = locked.get(name), wanted.get(name)
            if old == new or name == b"HEAD" or (old is not None and old.startswith(SYMBOLIC)):
                continue
            own = self.local.file(name + b".lock")
            if own is not None and own.pid == file.pid:
                own.check_kept()
                old = own.base  # what git has compared
            changes.append(RefChange(name, old, new))
        return changes

    # --- objects ---

    async def _take_object(self, file: LocalFile, name: bytes) -> None:
        area = self.area
        file.is_sealed = True
        await area.host.take_loose(
            area.repository, bytes.fromhex(name.decode()), file.spool, area.forge.clock.time_ns()
        )

    async def _take_closed_lfs(self, path: bytes, file: LocalFile, oid: bytes) -> None:
        # It may be unfinished: each close of a duplicated descriptor comes here. The rename checks it again.
        with self._logging_refusal(path), suppress(errors.InvalidArgument):
            await self._take_lfs(file, oid)

    async def _take_lfs(self, file: LocalFile, oid: bytes) -> None:
        area, pointer = self.area, Pointer(oid.decode(), file.size)
        if file.lfs_object != pointer or area.repository.lfs.open(pointer) is None:
            await area.host.take_lfs(area.repository, pointer, file.spool, area.forge.clock)
            file.lfs_object, file.is_sealed, file.is_synced = pointer, True, True

    async def _take_index(self, file: LocalFile, new_path: bytes, name: bytes) -> bool:
        """Stores a pack when its index gets its final name. Returns False if the index has to stay on this
        host.
        """
        pack_path = new_path.removesuffix(b"idx") + b"pack"
        pack = self.local.file(pack_path)
        if pack is None:
            if self.area.repository.packs.get(bytes.fromhex(name.decode())) is not None:
                return True
            if any(other.startswith(b"pack_git2_") for other in self.local.names(b"objects/pack")):
                return False  # libgit2 names the index first
            raise errors.InvalidArgument(f"pack {name.decode()}: its index came without it")
        is_stored = await self._take_pack(pack, file, name)
        if is_stored and self.local.get(pack_path) is pack:
            self.local.drop(pack_path)
        return is_stored

    async def _take_pack(self, pack: LocalFile, file: LocalFile, name: bytes) -> bool:
        """Verifies and stores a pack whose index is `file`. Returns False if this host still needs both
        files.
        """
        area, given = self.area, bytes.fromhex(name.decode())
        if pack.wait_for_index is None:
            pack.is_sealed = True
            pack.wait_for_index = area.host.begin_index(pack.spool)
        index = await pack.wait_for_index()
        if len(index) != file.size or index != file.spool.read(0, file.size):
            raise errors.Corrupt(
                f"pack {name.decode()}", 0, "its index is not that of its objects", "push again"
            )
        # dulwich and JGit name a pack after its objects, and open it by that name afterwards.
        is_alias = given != pack_name(index) and given == _name_by_objects(index)
        stored = pack_name(index) if is_alias else given
        await area.host.store_pack(area.repository, stored, pack.spool, index, area.forge.clock.time_ns())
        if is_alias and stored in area.repository.packs:
            area.pack_names.keep(given, stored, len(stored))
        return not is_alias or stored in area.repository.packs


def _is_ref_lock(path: bytes) -> bool:
    return path.startswith((b"refs/", b"HEAD")) and path.endswith(b".lock")


def _change_of(name: bytes, lock: LocalFile) -> RefChange:
    return RefChange(name, lock.base, read_ref(lock.content(REF_FILE_BYTES_MAX)))


def _name_by_objects(index: bytes) -> bytes:
    """Returns the name that git gave a pack before version 1.8.5: the hash of its sorted object ids."""
    parsed = PackIndex(index)
    return hashlib.sha1(b"".join(map(parsed.name, range(parsed.total))), usedforsecurity=False).digest()
