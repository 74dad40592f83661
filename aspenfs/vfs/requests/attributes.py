"""Answers GETATTR, SETATTR and the requests for extended attributes.

The kernel judges permissions and ends reads by these replies, so the tree's answer is not always the right
one. While a program rewrites a key, its fstat(2) must give the size of its draft, not the stored size.
"""

import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from aspenfs import errors
from aspenfs.host.processes.callers import Search
from aspenfs.state_machine.patience import SAVING, Saving
from aspenfs.vfs import acl
from aspenfs.vfs.changes import MountChanges
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.kernel.coherence import STRICT, UNCACHED, CacheTimeouts, retry_refusal
from aspenfs.vfs.kernel.generated import GeneratedFiles
from aspenfs.vfs.kernel.guests import Guests
from aspenfs.vfs.paths.tracker import PathTracker
from aspenfs.vfs.permissions import check_owner
from aspenfs.vfs.requests.lookups import Lookups
from aspenfs.vfs.requests.namespace import NameChanges
from aspenfs.vfs.tree import Attr, Caller, SetAttr, Tree
from aspenfs.vfs.values.whole_values import WholeValues
from aspenfs.vfs.values.writer import WriterHandle


@dataclass(eq=False, repr=False)
class AttributeRequests:
    inodes: MountInodes
    paths: PathTracker
    values: WholeValues
    guests: Guests
    generated: GeneratedFiles
    lookups: Lookups
    namespace: NameChanges
    changes: MountChanges

    def __post_init__(self) -> None:
        self.coherence = self.inodes.coherence
        self._changed = self.inodes.coherence.inodes
        self.names = self.inodes.names
        self.handles = self.inodes.handles

    async def getattr(
        self, inode: int, caller: Caller | None = None, fh: int = 0
    ) -> tuple[CacheTimeouts, Attr]:
        """Answers a GETATTR. `fh` is given if the kernel itself needs the size of that open file."""
        if caller and self.paths.calls:
            await self.paths.walks.before_getattr(inode, caller.pid)
        began = self._changed.begin_getattr(inode)
        try:
            try:
                reply = await self._getattr(inode, caller, fh)
            except errors.NoQuorum:
                if not await self._is_saving(inode, caller):
                    raise
                # Node examines its standard output at its first line. After an error it would discard all
                # lines, and exit with 0.
                with Saving():
                    reply = await self._getattr(inode, caller, fh)
            if inode in self.generated.sizes:
                self.generated.before_getattr_reply(inode, reply[1], is_for_seek=bool(fh))
            return reply
        finally:
            self._changed.end_getattr(inode, began)

    async def _is_saving(self, inode: int, caller: Caller | None) -> bool:
        """Whether writes outlast an outage on this mount, and the caller may have the file open for them."""
        if caller is None or not SAVING.get().lasts():
            return False
        if not any(handle.inode == inode and handle.target.saves_data for handle in self.handles.values()):
            return False
        host = self.values.host
        if (process := host.callers.process(caller.pid)) is None:
            return True
        descriptors = await host.callers.writers(Search(inode, host.device(), (process.pid,), process.pid))
        return descriptors is None or bool(descriptors)

    async def _getattr(self, inode: int, caller: Caller | None, fh: int) -> tuple[CacheTimeouts, Attr]:
        """Reads the tree's attributes, and adapts those of a whole value to the caller.

        Most GETATTRs pass no barrier. Two kinds need one, which only the attributes reveal, so these are read
        again after it: the kernel may deny a call by the reply, or validate a cached listing.
        """
        tree, ino = self.inodes.locate(inode)
        if self.values.storing_late and tree.has_values:
            await self.values.wait_for_late()
        if self.inodes.doubtful:  # files that were looked up or taken over without a majority
            await self.lookups.confirm(inode)
        if tree.shows_store:  # other trees need no barrier, or pass their own
            await self.coherence.strict_barrier(tree, ino)
        # The kernel may deny a call by this reply, so `check_getattr` sees that it is current.
        # A request with a handle checks no permission, and `strict` has passed its barrier already.
        guards_denial = not fh and self.paths.covers(tree) and self.coherence.mode != STRICT
        may_lag = guards_denial and tree.may_lag(ino)
        try:
            attr = await tree.getattr_by(ino, caller)
            if caller and (may_lag or (self.names.outdated and guards_denial)):
                await self.paths.permissions.check_getattr(tree, attr, caller, may_lag=may_lag)
                attr = await tree.getattr_by(ino, caller)
        except errors.NotFound:
            if (last_attr := await self._attr_of_gone(tree, inode, caller)) is None:
                raise
            return UNCACHED, last_attr
        except errors.Stale:
            # After ESTALE the kernel may repeat the call, and a repetition must not be refused again.
            self._suspect_refusal(tree, caller, fh)
            raise
        timeouts = UNCACHED if self._changed.is_held(inode) else self.inodes.timeouts(tree, ino)
        if caller and (tree.has_values or inode in self.values.views):
            return await self._reply_for_value(tree, inode, timeouts, attr, caller, fh)
        return timeouts, attr

    async def _attr_of_gone(self, tree: Tree, inode: int, caller: Caller | None) -> Attr | None:
        """Returns attributes for an inode that its tree lacks, or None for ENOENT. May raise Stale."""
        left = self.values.of_removed(inode)
        if left is None and caller and self.paths.covers(tree):
            # A removed file is kept only for the connections and the daemon that knew it, and its path may
            # lead to another file by now (scenario `gone_file`).
            left = await self.paths.walks.check_deleted(inode, caller)
        if left is None and caller:
            self.repeat_if_creating(inode, caller)
        return left

    def repeat_if_creating(self, inode: int, caller: Caller, *, writes: bool = False) -> None:
        """Raises Stale if a secret has gone between the LOOKUP and the OPEN of a call that may create it.

        `echo x >> secret` must not fail with ENOENT beside `rm secret`, and the repeated call creates it. No
        request shows O_CREAT, so this goes by the caller's system call, or by an OPEN that `writes`.
        """
        tree, ino = self.inodes.locate(inode)
        if not tree.stands_for_path(ino):
            return
        if writes or (self.values.host.callers.wanted_access(caller.pid) or 0) & os.W_OK:
            raise errors.Stale("this secret was removed after its lookup")

    def _suspect_refusal(self, tree: Tree, caller: Caller | None, fh: int) -> None:
        """Records ESTALE for a GETATTR. The kernel repeats a call by path, but this may be fstat(2)."""
        if caller and not fh and self.paths.covers(tree):
            self.paths.refusals.suspect_refusal(caller)

    async def _reply_for_value(
        self, tree: Tree, inode: int, timeouts: CacheTimeouts, attr: Attr, caller: Caller, fh: int
    ) -> tuple[CacheTimeouts, Attr]:
        """Gives the caller the size of the value that it has open, and a guest its own mode and owner."""
        file = self.handles[fh].target if fh in self.handles else None
        users = tree.user_inodes
        if users and (reply := await self.guests.getattr(users, inode, attr, caller, file)):
            return reply
        return await self.values.for_caller(inode, timeouts, attr, caller.pid, file)

    async def setattr(
        self, inode: int, wanted: SetAttr, caller: Caller, *, by_path: bool = False, fh: int | None = None
    ) -> tuple[CacheTimeouts, Attr]:
        """Changes attributes and returns the new ones. `by_path` means that the request has no handle `fh`;
        only for a size change does that prove that the system call took a path.
        """
        if self.values.storing_late:
            await self.values.wait_for_late()
        tree, ino = self.inodes.locate(inode)
        await self.coherence.before_change()
        # The kernel adds a mode to a truncation or chown(2) by itself, in order to clear set-ID bits.
        is_chmod = wanted.mode is not None and {wanted.size, wanted.uid, wanted.gid} == {None}
        if is_chmod and caller.uid:
            await retry_refusal(self.coherence, partial(self._check_chmod, inode, caller))
        if not tree.has_values:
            await self.paths.permissions.check_touch(inode, wanted, caller)
        change = partial(tree.setattr, ino, wanted, caller)
        if inode in self.values.views:  # it is an open key or secret, whose draft may take the change
            file = None if fh is None else self.handles.file(fh)
            size = wanted.size
            if size is not None and isinstance(file, WriterHandle) and await file.truncate(size, caller):
                attr = await self._attr_of_open(inode, caller)
                return self.guests.for_kernel(inode, UNCACHED, attr._replace(size=size))
            if (at_once := await self.values.before_setattr(inode, wanted, caller)) is None:
                return self.lookups.for_kernel(tree, inode, UNCACHED, await self._attr_of_open(inode, caller))
            change = partial(tree.setattr, ino, at_once, caller)
        try:
            if by_path and wanted.size is not None:
                attr = await self.namespace.changing(
                    caller, partial(self._truncate, inode, caller, change), inode=inode
                )
            else:
                attr = await retry_refusal(self.coherence, change)
            return self.lookups.for_kernel(tree, inode, self.inodes.timeouts(tree, ino), attr)
        except errors.AspenError as error:
            is_gone = isinstance(error, errors.NotFound) and wanted.size is None
            if is_gone and (last_attr := self.values.of_removed(inode)):  # a secret stores no attributes
                return UNCACHED, last_attr
            self.coherence.inode_changed(inode, True)  # some of it may have happened
            raise
        finally:
            self.changes.announce_inode(
                inode, wanted.size is not None, permissions=wanted.changes_permissions
            )

    async def _check_chmod(self, inode: int, caller: Caller) -> None:
        """Raises NotPermitted for a former owner's chmod(2). The trees let anybody clear set-ID bits, because
        the kernel requests that for a write. Without a writer it cannot be such a request.
        """
        tree, ino = self.inodes.locate(inode)
        if tree.is_remote or not (self.paths.covers(tree) and self.inodes.view.shows_owners):
            return
        try:
            with suppress(errors.NotFound):  # the change reports it
                check_owner(await tree.getattr(ino), caller)
        except errors.NotPermitted:
            files = (handle.target for handle in self.handles.values() if handle.inode == inode)
            if not any(file.may_clear_set_ids() for file in files):
                raise

    async def _truncate(self, inode: int, caller: Caller, change: Callable[[], Awaitable[Attr]]) -> Attr:
        await self.paths.permissions.check_mode(inode, os.W_OK, caller)
        return await change()

    async def _attr_of_open(self, inode: int, caller: Caller) -> Attr:
        tree, ino = self.inodes.locate(inode)
        try:
            return await tree.getattr_by(ino, caller)
        except errors.NotFound:
            return (await self.getattr(inode, caller))[1]  # `getattr` also answers for a removed secret

    def has_default_acl(self, inode: int) -> bool:
        """Whether a directory has an access control list that new entries inherit."""
        tree, ino = self.inodes.locate(inode)
        return tree.has_default_acl(ino)

    async def _check_xattr(self, inode: int, name: bytes, access: int, caller: Caller | None) -> None:
        if caller is not None and name.startswith(b"user."):  # the mode does not govern the other namespaces
            await self.paths.permissions.check_mode(inode, access, caller)

    async def getxattr(self, inode: int, name: bytes, caller: Caller | None = None) -> bytes:
        tree, ino = self.inodes.locate(inode)
        if self.values.storing_late and tree.has_values:
            await self.values.wait_for_late()
        await self.lookups.confirm(inode)
        await self.coherence.strict_barrier(tree, ino)
        await self._check_xattr(inode, name, os.R_OK, caller)
        return await tree.getxattr(ino, name)

    async def listxattr(self, inode: int) -> Sequence[bytes]:
        tree, ino = self.inodes.locate(inode)
        await self.lookups.confirm(inode)
        await self.coherence.strict_barrier(tree, ino)
        return await tree.listxattr(ino)

    async def setxattr(self, inode: int, name: bytes, value: bytes, caller: Caller | None = None) -> None:
        tree, ino = self.inodes.locate(inode)
        await self.coherence.before_change()
        await self._check_xattr(inode, name, os.W_OK, caller)
        await retry_refusal(self.coherence, partial(tree.setxattr, ino, name, value, caller))
        self.changes.announce_inode(inode, False, permissions=name == acl.ACCESS)

    async def removexattr(self, inode: int, name: bytes, caller: Caller | None = None) -> None:
        tree, ino = self.inodes.locate(inode)
        await self.coherence.before_change()
        await self._check_xattr(inode, name, os.W_OK, caller)
        await retry_refusal(self.coherence, partial(tree.removexattr, ino, name, caller))
        self.changes.announce_inode(inode, False, permissions=name == acl.ACCESS)
