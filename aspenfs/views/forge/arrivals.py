"""What git makes, renames and removes in a repository, and what becomes of it.

Git writes a file beside the one that it means, and then gives it that one's name. That rename, or link, is
the moment at which something happens for all hosts: a ref changes, an object or a pack is verified and
stored. Everything before it belongs to this host.
"""

import errno
import logging
import os
import re
from collections.abc import Sequence
from typing import Final

from aspenfs import errors
from aspenfs.forge.changing import CHANGES_MAX, RefChange, change_refs
from aspenfs.forge.names import check_ref
from aspenfs.forge.packed import SYMBOLIC, parse, read_ref
from aspenfs.vfs.tree import Caller
from aspenfs.views.forge.area import Area, User
from aspenfs.views.forge.layout import CONFIG, FAN_OUT, LASTING_DIRECTORIES, LOOSE_FILE
from aspenfs.views.forge.local import FILE_BYTES_MAX, REF_FILE_BYTES_MAX, Local, LocalDirectory, LocalFile

log = logging.getLogger(__name__)

PACKED_REFS_BYTES_MAX: Final = 256 << 20
_QUARANTINE: Final = re.compile(rb"objects/(tmp_objdir-|incoming-)[^/]+(/.*)?")
_PACK: Final = re.compile(rb"(.*/)pack-([0-9a-f]{40})\.(pack|idx)")
# Files that a process has for itself, or for the next one on this host.
_OWN: Final = re.compile(
    rb"(refs/.+|HEAD|config|packed-refs|gc\.(pid|log)|shallow|objects/.+)\.lock"
    rb"|packed-refs\.new|shallow_[^/]+|gc\.(pid|log)"
    rb"|FETCH_HEAD|objects/(pack|info|[0-9a-f]{2})/(\.?tmp[_-][^/]+|pack-[0-9a-f]{40}\.(keep|promisor|pack))"
    rb"|objects/tmp_obj[^/]+|info/refs_[^/]+|objects/info/(packs|commit-graphs?)_[^/]+"
)
# What each reader can make for himself from the objects; a wrong one would mislead others.
_DERIVED: Final = re.compile(
    rb"info/refs|objects/info/(packs|commit-graph)|objects/info/commit-graphs/.+"
    rb"|objects/pack/(pack-[0-9a-f]{40}\.(rev|bitmap|mtimes)|multi-pack-index.*)"
)


class Arrivals:
    """For one call of a writer. AccessDenied."""

    def __init__(self, area: Area, caller: Caller) -> None:
        self.area, self.local = area, area.local
        self._user, self._pid = User(caller.uid, caller.gid), caller.pid
        self._who, settings = area.who(self._user), area.repository.settings
        if not settings.may_push(self._who):
            raise errors.AccessDenied(f"{settings.name}: not a writer")

    def _check_own(self, local: Local) -> None:
        if self._user.uid not in (0, local.uid):
            raise errors.NotPermitted("the file is another user's")

    # --- making ---

    async def create(self, path: bytes, mode: int, flags: int) -> LocalFile:
        """AlreadyExists, NotPermitted."""
        area = self.area
        if not _OWN.fullmatch(path) and not _QUARANTINE.fullmatch(path):
            raise errors.NotPermitted(
                f"{path.decode(errors='replace')}: git makes no such file, and `aspen forge` does"
            )
        there = area.local.get(path)
        if isinstance(there, LocalFile) and (not path.endswith(b".lock") or area.host.is_alive(there.pid)):
            if flags & os.O_EXCL or path.endswith(b".lock"):
                raise errors.AlreadyExists(path)
            self._check_own(there)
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
        """What is locked, as it is now. Git reads it after this, so it never sees anything older."""
        if path == b"packed-refs.lock":
            await self.area.fresh()
            refs = self.area.repository.refs
            lock.refs, lock.packed = dict(refs.known), refs.packed
        elif path.startswith((b"refs/", b"HEAD")):
            await self.area.fresh()
            lock.base = self.area.repository.refs.get(path.removesuffix(b".lock"))

    def make_directory(self, path: bytes) -> None:
        area = self.area
        if path in LASTING_DIRECTORIES or path in self.local.made or self.local.get(path) is not None:
            raise errors.AlreadyExists(path)
        self.local.check_room(self._user.uid)
        if _QUARANTINE.fullmatch(path):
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
        """Local files go. What is stored stays: git removes loose refs that it has packed, and objects that
        it has packed anew, but others may rely on those by now."""
        area = self.area
        if (local := self.local.get(path)) is not None:
            self._check_own(local)
            self.local.drop(path)
        elif path in area.repository.refs.symbolic and (lock := self.local.file(path + b".lock")) is not None:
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
        """If something is refused, the file stays where it was: git removes its own lock then."""
        file = self.local.file(path)
        if file is None:
            raise errors.NotPermitted(f"{path.decode(errors='replace')} is not a file of this host")
        if await self._arrives(file, path, new_path):
            if self.local.get(path) is file:
                self.local.drop(path)
        else:
            self.local.move(path, new_path)

    async def link(self, file: LocalFile, new_path: bytes) -> None:
        if not await self._arrives(file, b"", new_path):
            if self.local.get(new_path) is not None:
                raise errors.AlreadyExists(new_path)
            self.local.check_room(self._user.uid)
            self.local.add(new_path, file)

    async def _arrives(self, file: LocalFile, path: bytes, new_path: bytes) -> bool:
        """Whether the file is stored now, or not needed. False: it gets that name on this host.

        Git prints no more than that it failed: the log has the reason."""
        try:
            is_stored = await self._store(file, path, new_path)
        except errors.AspenError as error:
            if error.errno != errno.EIO:  # those are logged for all trees
                log.info("refused uid=%d path=%r: %s", self._user.uid, os.fsdecode(new_path), error)
            raise
        if is_stored and file.is_synced:
            await self.area.forge.store.committed(self.area.forge.store.revision)
        return is_stored

    async def _store(self, file: LocalFile, path: bytes, new_path: bytes) -> bool:
        area = self.area
        self._check_own(file)
        if new_path.endswith(b".lock"):
            raise errors.NotPermitted("a lock is made by open(2)")
        if new_path == b"HEAD" or new_path.startswith(b"refs/"):
            if path != new_path + b".lock":
                raise errors.InvalidArgument("a ref is changed by the file that locks it")
            value = read_ref(file.content(REF_FILE_BYTES_MAX))
            await self._change([RefChange(new_path, file.base, value)])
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
        if _QUARANTINE.fullmatch(new_path) or _OWN.fullmatch(new_path):
            pack = _PACK.fullmatch(new_path)
            if pack is not None and pack[3] == b"pack" and file.intake is None:
                file.is_sealed = True
                file.intake = area.host.begin_index(file.spool)  # while git looks whether all is connected
            return False
        matched = LOOSE_FILE.fullmatch(new_path)
        if matched is not None:
            await self._take_object(file, matched[1] + matched[2])
            return True
        pack = _PACK.fullmatch(new_path)
        if pack is None or pack[1] != b"objects/pack/":
            raise errors.NotPermitted(f"{new_path.decode(errors='replace')}: git has no such file")
        await self._take_pack(file, new_path, pack[2])
        return True

    # --- refs ---

    async def _change(self, changes: Sequence[RefChange]) -> None:
        await change_refs(self.area.repository, changes, self._who, self.area.forge.clock.time_ns())

    async def _replace_packed(self, file: LocalFile) -> None:
        """What differs from the file that was there when packed-refs was locked is changed, and nothing
        else."""
        lock = self.local.file(b"packed-refs.lock")
        if lock is None or lock.pid != file.pid:
            raise errors.InvalidArgument("packed-refs is replaced by whoever has locked it")
        wanted = parse(file.content(PACKED_REFS_BYTES_MAX))
        changes = []
        for name in sorted(lock.refs.keys() | wanted.keys()):
            old, new = lock.refs.get(name), wanted.get(name)
            if old == new or name == b"HEAD" or (old is not None and old.startswith(SYMBOLIC)):
                continue
            own = self.local.file(name + b".lock")
            if own is not None and own.pid == file.pid:
                old = own.base  # what git has compared
            changes.append(RefChange(name, old, new))
        for start in range(0, len(changes), CHANGES_MAX):
            await self._change(changes[start : start + CHANGES_MAX])

    # --- objects ---

    async def _take_object(self, file: LocalFile, name: bytes) -> None:
        area = self.area
        file.is_sealed = True
        await area.host.take_loose(
            area.repository, bytes.fromhex(name.decode()), file.spool, area.forge.clock.time_ns()
        )

    async def _take_pack(self, file: LocalFile, new_path: bytes, name: bytes) -> None:
        """The index comes last: a pack counts from here on."""
        area, pack_path = self.area, new_path.removesuffix(b"idx") + b"pack"
        pack = self.local.file(pack_path)
        if pack is None:
            if area.repository.packs.get(bytes.fromhex(name.decode())) is not None:
                return
            raise errors.InvalidArgument(f"pack {name.decode()}: its index came without it")
        if pack.intake is None:
            pack.is_sealed = True
            pack.intake = area.host.begin_index(pack.spool)
        index = await pack.intake()
        if len(index) != file.size or index != file.spool.read(0, file.size):
            raise errors.Corrupt(
                f"pack {name.decode()}", 0, "its index is not that of its objects", "push again"
            )
        await area.host.store_pack(
            area.repository, bytes.fromhex(name.decode()), pack.spool, index, area.forge.clock.time_ns()
        )
        if self.local.get(pack_path) is pack:
            self.local.drop(pack_path)
