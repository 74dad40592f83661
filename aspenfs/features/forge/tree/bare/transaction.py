"""Reads a git process's ref transaction from its lock files, and commits it as a whole.

Git writes and closes all locks of a transaction, and packed-refs.new for its deletions, before it renames the
first of them. If a rename fails, it reports all refs as rejected. So the first rename commits everything,
and the later ones change nothing and cannot be refused.

There are five special cases:

- More than 100 refs: all are checked first, and the first of several transactions compares them all. If a
  later one is refused, the earlier ones are undone.
- A symbolic ref is deleted: its lock is as empty as that of a ref which is only read, so it changes alone, at
  its unlink(2).
- A ref of a patch is deleted: that is left out, and git reports success. The calls of `git fetch --prune` and
  `git push --mirror` are the same as those of `git update-ref -d`, and they must neither fail nor prune it.
- The user of a mirror creates a ref of a patch: that is left out too. It belongs to a patch of the source.
- The process is hidden: each lock is committed alone, since the other locks may be another process's.
"""

import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.audit.acts import by_process
from aspenfs.features.forge.core.names import PATCHES, printable_ref
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.refs.packed import SYMBOLIC, parse, read_ref
from aspenfs.features.forge.core.refs.update import CHANGES_MAX, change_refs, check_refs
from aspenfs.features.forge.core.remotes import IMPORT_LOCK
from aspenfs.features.forge.tree.bare.config import has_mirror_remote, stored_settings
from aspenfs.features.forge.tree.bare.local_files import REF_FILE_BYTES_MAX, LocalFile, is_left
from aspenfs.features.forge.tree.mounted_repository import MountedRepository

log = logging.getLogger(__name__)

PACKED_REFS_BYTES_MAX: Final = 256 << 20
NEW_PACKED: Final = b"packed-refs.new"
_COMMITTED: Final = b"committed"  # as a file's `base`, which the daemon's successor inherits


def is_ref_lock(path: bytes) -> bool:
    return path.startswith((b"refs/", b"HEAD")) and path.endswith(b".lock")


def is_patch_deletion(change: RefChange) -> bool:
    return change.new is None and change.name.startswith(PATCHES)


class RefTransaction:
    """The ref transaction of the process `pid`. Methods raise what `change_refs` raises."""

    def __init__(self, mounted: MountedRepository, who: Principal, pid: int) -> None:
        self._mounted = mounted
        self._local = mounted.local
        self._pid = pid
        self._who = who._replace(subject=by_process(who.subject, pid))
        # The committed changes that git will report as rejected if this transaction fails.
        self._unreported = mounted.push_deletions.get((who.uid, pid), [])
        self._with_patches: set[bytes] = set()  # the refs whose change has changed a patch too

    async def check(self, path: bytes, file: LocalFile) -> None:
        """Checks the changes of one lock or of packed-refs.new, and commits nothing."""
        async with self._undoing():
            await self._check(self._changes_of(path, file))

    async def commit(self, path: bytes, file: LocalFile) -> None:
        """Commits the transaction of a lock or of packed-refs.new, unless an earlier rename has."""
        if file.base == _COMMITTED:
            return
        files, verified = self._members(path, file)
        lock = self._local.file(b"packed-refs.lock")
        if lock is not None and (lock.uid, lock.pid) == (file.uid, self._pid):
            lock.check_kept()  # if it was lost, so were the transaction's deletions
        changes = []
        for member_path, member in files.items():
            changes += self._changes_of(member_path, member)
        await self.change(changes, verified)
        for member in files.values():
            member.base = _COMMITTED
            member.is_sealed = True
            member.changed()

    def _members(
        self, path: bytes, file: LocalFile
    ) -> tuple[dict[bytes, LocalFile], dict[bytes, bytes | None]]:
        """Returns the transaction's files by path, and the values of the refs that have empty locks."""
        files = {path: file}
        verified: dict[bytes, bytes | None] = {}
        if not self._pid:
            return files, verified
        for member_path, member in self._local.files_of(self._pid):
            if member.uid != file.uid or member.base == _COMMITTED or member.is_lost:
                continue
            if not member.size:
                if member_path.startswith(b"refs/"):
                    verified[member_path.removesuffix(b".lock")] = member.base
            elif path != NEW_PACKED and (is_ref_lock(member_path) or member_path == NEW_PACKED):
                files[member_path] = member
        return files, verified

    async def change(self, changes: Sequence[RefChange], verified: Mapping[bytes, bytes | None] = {}) -> None:
        """Commits changes, on condition that the `verified` refs have these values.

        Changes beyond one transaction of the store take several. The first one compares all refs.
        """
        mounted = self._mounted
        lock = self._local.file(IMPORT_LOCK.encode())
        is_import = lock is not None and lock.uid == self._who.uid and not is_left(lock, mounted.host.callers)
        verified = {**verified, **{change.name: change.old for change in changes}}
        at = 0
        count = CHANGES_MAX
        async with self._undoing():
            await self._check(changes[CHANGES_MAX:])
            while batch := changes[at : at + count]:
                now_ns = mounted.forge.clock.time_ns()
                try:
                    result = await change_refs(
                        mounted.repository, batch, self._who, now_ns, closes=not is_import, verified=verified
                    )
                except errors.TxnTooLarge:
                    count = len(batch) // 2
                    if not count:
                        raise
                    continue
                for warning in result.warnings:
                    log.warning("%s", warning)
                self._unreported += [change for change in batch if change.old != change.new]
                self._with_patches.update(patch.ref for patch in result.patches)
                at += count
                verified = {}
        if any(change.new for change in changes):
            self._unreported.clear()
        if len(changes) == 1 and changes[0].new:
            mounted.work.note_changed(self._who.uid, self._pid, changes[0].new)

    @asynccontextmanager
    async def _undoing(self) -> AsyncIterator[None]:
        """After a refusal in the block, takes back the changes that git will report as rejected with it."""
        try:
            yield
        except errors.ClusterError, errors.StorageError:
            raise
        except errors.AspenError:
            while self._unreported:
                name, old, new = self._unreported.pop()
                now_ns = self._mounted.forge.clock.time_ns()
                try:
                    if name in self._with_patches:
                        raise errors.NotPermitted(
                            "cannot roll back the ref: a patch was updated together with it"
                        )
                    await change_refs(
                        self._mounted.repository, [RefChange(name, new, old)], self._who, now_ns
                    )
                except (errors.Stale, errors.NotPermitted, errors.AlreadyExists) as error:
                    log.warning(
                        "cannot roll back a ref after a failed git transaction ref=%s: %s",
                        printable_ref(name),
                        error,
                    )
            raise

    async def _check(self, changes: Sequence[RefChange]) -> None:
        for start in range(0, len(changes), CHANGES_MAX):
            batch = changes[start : start + CHANGES_MAX]
            now_ns = self._mounted.forge.clock.time_ns()
            await check_refs(self._mounted.repository, batch, self._who, now_ns, self._pending)

    def _pending(self, name: bytes) -> RefChange | None:
        """Returns the change of a ref that this process has written into its lock, or None."""
        lock = self._local.file(name + b".lock")
        if lock is None or lock.pid != self._pid or not lock.size:
            return None
        return _change_of(name, lock)

    def _changes_of(self, path: bytes, file: LocalFile) -> list[RefChange]:
        name = path.removesuffix(b".lock")
        changes = self._changes_of_packed(file) if path == NEW_PACKED else [_change_of(name, file)]
        return [change for change in changes if not self._is_mirrored_patch(change)]

    def _is_mirrored_patch(self, change: RefChange) -> bool:
        is_new = change.old is None and change.name.startswith(PATCHES)
        return is_new and has_mirror_remote(stored_settings(self._mounted.repository, self._who.uid))

    def _changes_of_packed(self, file: LocalFile) -> list[RefChange]:
        """Returns the changes between a new packed-refs file and the refs at the time of its lock."""
        lock = self._local.file(b"packed-refs.lock")
        if lock is None or (lock.uid, lock.pid) != (file.uid, file.pid):
            raise errors.InvalidArgument("packed-refs can only be replaced by the process that locked it")
        lock.check_kept()
        locked = dict(lock.packed.refs if lock.packed else ())
        wanted = parse(file.content(PACKED_REFS_BYTES_MAX))
        changes = []
        for name in sorted(locked.keys() | wanted.keys()):
            old = locked.get(name)
            change = RefChange(name, old, wanted.get(name))
            # packed-refs never has HEAD or another symbolic ref, so their absence is no deletion.
            is_symbolic = name == b"HEAD" or (old is not None and old.startswith(SYMBOLIC))
            if old == change.new or is_symbolic or is_patch_deletion(change):
                continue
            if (ref_lock := self._local.file(name + b".lock")) is not None:
                ref_lock.check_kept()
                if ref_lock.base != old:  # git has compared the value that it found under that lock
                    raise errors.Stale(f"{printable_ref(name)} has changed since it was locked")
            changes.append(change)
        return changes


def _change_of(name: bytes, lock: LocalFile) -> RefChange:
    return RefChange(name, lock.base, read_ref(lock.content(REF_FILE_BYTES_MAX)))
