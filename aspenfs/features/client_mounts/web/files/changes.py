"""The changes that a page makes to a file, and the checks that keep them from losing somebody's work.

New content is written to a file without a name. So it appears whole or not at all, and an abandoned one is
freed like any orphan, also after the death of its member.
"""

import secrets
import stat
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.client_mounts.core.protocol import WireLock
from aspenfs.features.client_mounts.web.files.history import NoUndo, PathHistory, changed_meanwhile
from aspenfs.features.client_mounts.web.files.mount import Entry, Names, ShareMount
from aspenfs.features.site.api import text
from aspenfs.stored.hidden_attributes import WRITTEN_XATTR
from aspenfs.vfs.locks.table import END_MAX
from aspenfs.vfs.rename_flags import RENAME_NOREPLACE
from aspenfs.vfs.tree import SetAttr

_NEW_FILE_MODE: Final = 0o644
_NAMING_S: Final = 30.0  # a replacement may go on for this long after its request was cancelled


async def ensure_folder(mount: ShareMount, folder: Entry, names: Names) -> Entry:
    """Returns the folder at a path below `folder`, after making those on the way that are missing."""
    for name in names:
        child = await mount.child(folder, name)
        if child is None:
            try:
                child = await mount.make_folder(folder, name)
            except errors.AlreadyExists:  # another upload has made it meanwhile
                child = await mount.child(folder, name)
        if child is None or not child.is_folder:
            raise errors.NotADirectory(f"“{text(name)}” exists, and is not a folder: rename it first")
        folder = child
    return folder


class Change:
    """A change of the path `names`, which is in `folder`. `former` is what the visitor has seen there.

    Unless it is `without_undo`, it raises NoUndo in place of a step that the history could not take back.
    """

    def __init__(
        self, mount: ShareMount, folder: Entry, names: Names, former: Entry | None, *, without_undo: bool
    ) -> None:
        self._mount = mount
        self._folder = folder
        self._names = names
        self._name = names[-1]
        self._former = former
        self._without_undo = without_undo
        self._new: Entry | None = None  # the file of `writing`, just before it got its name

    async def rename(self, new_name: bytes) -> None:
        await self._check_unused()
        folder = self._folder.reference
        try:
            await self._call_if_unchanged("rename", folder, self._name, folder, new_name, RENAME_NOREPLACE)
        except errors.AlreadyExists:
            raise name_taken(new_name) from None

    async def delete(self) -> None:
        if self._former is not None and self._former.is_folder:
            try:
                await self._call_if_unchanged("rmdir", self._folder.reference, self._name)
            except errors.DirectoryNotEmpty:
                raise errors.DirectoryNotEmpty(
                    "this folder is not empty, so it was not deleted: delete its files first"
                ) from None
            return
        await self._record()
        await self._call_if_unchanged("unlink", self._folder.reference, self._name)

    async def restore(self, version: Entry) -> None:
        """Puts a copy of a version in place, with its mode and its time of modification."""
        mount = self._mount
        source = await mount.open(version)
        async with self.writing(version.attr.mode) as handle:
            offset = 0
            while offset < version.attr.size:
                copied = await mount.call("copy", source, offset, handle, offset, version.attr.size - offset)
                if not copied:
                    raise errors.Lost("this version cannot be read to its end")
                offset += copied
            await mount.call("setattr_behind", handle, tuple(SetAttr(mtime_ns=version.attr.mtime_ns)))

    @asynccontextmanager
    async def writing(self, mode: int | None = None) -> AsyncIterator[int]:
        """Yields the handle of a new file, which takes the name if the block ends well.

        Without `mode` it gets that of the file that it replaces.
        """
        mount = self._mount
        former = self._former
        await self.prepare()
        if mode is None:
            mode = former.attr.mode if former and former.is_file else _NEW_FILE_MODE
        file, handle = await mount.create_unnamed(self._folder, stat.S_IMODE(mode) & 0o777)
        yield handle
        await mount.call("fsync", handle, False)
        self._new = await mount.refreshed(file)
        if former is None:
            await self._add(file)
        else:
            await self.prepare()  # again, since an upload can take hours
            await self._replace_by(file)
        await mount.call("release", handle)

    async def written(self) -> Entry | None:
        """Returns the file that `writing` has put in place, or None if somebody has changed it already."""
        present = await self._mount.child(self._folder, self._name)
        if present is None or self._new is None:
            return None
        now, then = present.attr, self._new.attr  # getting the name has changed the ctime
        return present if (now.ino, now.mtime_ns, now.size) == (then.ino, then.mtime_ns, then.size) else None

    async def _add(self, file: Entry) -> None:
        try:
            await self._mount.call("link", file.reference, self._folder.reference, self._name)
        except errors.AlreadyExists:
            raise name_taken(self._name) from None

    async def _replace_by(self, file: Entry) -> None:
        """Only a rename replaces a name at once, so the file first gets a temporary one."""
        folder = self._folder.reference
        temporary = f".upload-{secrets.token_hex(8)}".encode()
        with trio.move_on_after(_NAMING_S, shield=True):
            await self._mount.call("link", file.reference, folder, temporary)
            try:
                await self._check_unused()
                await self._call_if_unchanged("rename", folder, temporary, folder, self._name, 0)
            except errors.AspenError:
                with suppress(errors.AspenError):
                    await self._mount.call("unlink", folder, temporary)
                raise
            return
        raise errors.OutcomeUnknown("the cluster did not answer in time: look whether the file was replaced")

    # --- checks ---

    async def prepare(self) -> None:
        """Does what must come before the file is replaced. Raises if `>` on a mount would be refused."""
        if self._former is not None and self._former.is_file:
            try:
                await self._mount.check_writable(self._former)
            except errors.AccessDenied:
                raise errors.AccessDenied(
                    f"“{text(self._name)}” is read-only, so it was not replaced: "
                    "rename it first, or change its mode on a mount"
                ) from None
        await self._record()

    async def _record(self) -> None:
        """Records the file that is about to go. Raises if it is in use, or has changed."""
        if self._former is None:
            return
        if self._former.is_folder:
            raise errors.IsADirectory(f"“{text(self._name)}” is a folder: rename it first")
        await self._check_unused()  # before the wait for a moment
        try:
            await PathHistory(self._mount, self._names).record(self._former)
        except NoUndo:
            if not self._without_undo:
                raise
        await self._check_unused()

    async def _check_unused(self) -> None:
        mount = self._mount
        if mount.stamp(await mount.child(self._folder, self._name)) != mount.stamp(self._former):
            raise changed_meanwhile()
        if self._former is None or not self._former.is_file:
            return
        handle = await mount.open(self._former)
        for is_flock in True, False:
            whole_file = WireLock(owner=1, is_flock=is_flock, is_exclusive=True, start=0, end=END_MAX, pid=0)
            if await mount.call("test_lock", handle, tuple(whole_file)):
                raise errors.Conflict("a program has locked this file, so nothing was done: try again later")
        await mount.call("release", handle)
        with suppress(errors.NoAttribute, errors.NotSupported):  # it has the attribute only while it is open
            await mount.call("getxattr", self._former.reference, WRITTEN_XATTR)
            raise errors.Conflict("a program is writing this file, so nothing was done: try again later")

    async def _call_if_unchanged(self, call: str, *arguments: object) -> None:
        """Runs the rename or removal that takes the name from `former`, if that is still as it was shown.

        A transaction that drops a name compares its entry and its inode's revision. So a save after the check
        fails that transaction, and the next attempt makes the check again.
        """
        former = self._former
        assert former is not None

        def check() -> tuple[()]:
            if not self._mount.is_unchanged(self._folder, self._name, former):
                raise changed_meanwhile()
            return ()  # no further compares

        await self._mount.call_if(check, call, *arguments)


def name_taken(name: bytes) -> errors.AlreadyExists:
    return errors.AlreadyExists(
        f"this folder already has “{text(name)}”, so nothing was done: use another name"
    )
