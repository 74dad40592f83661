"""The calls on modes, owners, times, sizes and extended attributes, by which a client could gain rights.

For example, `chmod u+s` on a program is refused, though the client's kernel has allowed it to its root.
"""

import stat
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import FILES, KV, SECRETS
from aspenfs.features.client_mounts.core.protocol import XATTR_PREFIX, Reference
from aspenfs.features.client_mounts.service.member import makers
from aspenfs.features.client_mounts.service.member.calls import ClientCall, check_end, check_regular
from aspenfs.features.client_mounts.service.member.client_cache import Known
from aspenfs.features.client_mounts.service.member.handlers import effects, share_modes
from aspenfs.features.client_mounts.service.member.handlers.paths import check_path
from aspenfs.features.client_mounts.service.member.permissions import READ, WRITE, ExportUser
from aspenfs.features.files.api import check_earlier_writes
from aspenfs.stored.hidden_attributes import OWNERS_XATTR, StoredOwners
from aspenfs.vfs import acl
from aspenfs.vfs.kernel.coherence import retry_refusal
from aspenfs.vfs.permissions import check_owner
from aspenfs.vfs.tree import Attr, Caller, SetAttr

_SOURCES_MAX: Final = 256  # the source of a copy is among this many files that its client has opened last


async def setattr(call: ClientCall, reference: Reference, fields: tuple[int | None, ...]) -> None:
    known = await call.find(reference, changes=True)
    wanted = SetAttr(*fields)
    if call.wire.path or call.wire.notices is not None:
        await check_path(call, known)
    await _check_and_set(call, known, wanted, known.scope.tree.setattr)
    await effects.commit(call)


async def setattr_behind(call: ClientCall, handle: int, fields: tuple[int | None, ...]) -> None:
    """Changes the mode, the owner or the times of an open file, after the system call has returned.

    It has the checks of `setattr`. As for a write, only `flush` waits for the commit.
    """
    opened = call.writable(handle, 0)
    wanted = SetAttr(*fields)
    if opened.path.tree != FILES or wanted.size is not None:
        raise errors.InvalidArgument("only the mode, the owner and the times in files/ can be set behind")
    call.choose_user(FILES)
    known = call.cache.keep(opened.path, opened.ino)
    with opened.running_behind():
        await check_earlier_writes(opened.target)  # its slot would show a failed one as landed
        await _check_and_set(call, known, wanted, partial(call.member.files.tree.setattr, by_writer=True))


async def _check_and_set(
    call: ClientCall, known: Known, wanted: SetAttr, apply: Callable[[int, SetAttr, Caller], Awaitable[Attr]]
) -> None:
    """Makes the part of a change that the user may make, by `apply`, and announces it."""
    tree = known.scope.tree
    ino = known.ino

    async def change() -> Attr:
        attr = await call.existing(known)
        allowed = makers.without_maker(call.session, known.path.tree, attr, wanted)
        if call.export.is_share:
            allowed = share_modes.allowed_change(call, known, attr, allowed)
        if known.path.tree != SECRETS:  # a secret stores no mode or owner
            user = await _with_group_of_source(call, attr, allowed.gid)
            allowed = await user.check_setattr(tree, attr, allowed, call.member.clock.time_ns())
        if wanted.size is not None:
            check_regular(attr)
            check_end(wanted.size)
            if not call.session.has_open_for_writing(known.number):
                await call.check(known, attr, WRITE)
        if known.path.tree == KV:
            await call.member.kv.make_if_empty(known.path, ino)
        return await apply(ino, allowed, call.user)

    try:
        call.add_to_answer(known, await retry_refusal(call.coherence, change))
    finally:
        permissions = wanted.changes_permissions
        effects.announce(call, known.path.tree, ino, data=wanted.size is not None, permissions=permissions)
    if call.export.is_share:
        share_modes.note_change(call, known, wanted)


async def _with_group_of_source(call: ClientCall, attr: Attr, gid: int | None) -> ExportUser:
    """Returns the call's user, with the group `gid` if it has a file of its own open that has this group.

    `sed -i` and `cp -p` give a copy the group of its source, and the export's user has no other groups than
    its own. It gains no right by this, since it could put any content into that source.
    """
    user = call.user
    if gid is None or gid in (attr.gid, user.gid) or user.is_trusted:
        return user
    for opened in list(islice(reversed(call.session.handles.values()), _SOURCES_MAX)):
        with suppress(errors.NotFound, errors.Stale):  # another host has removed it
            source = await call.session.scopes[opened.path.tree].tree.getattr(opened.ino)
            if source.gid == gid and user.owns(source):
                return user._replace(groups=(gid,))
    return user


async def check_attributes(call: ClientCall, handle: int, fields: tuple[int | None, ...]) -> SetAttr:
    """Returns the change that the user may store with a key's draft."""
    opened = call.writable(handle, 0)
    tree = call.session.scopes[opened.path.tree].tree
    wanted = SetAttr(*fields)._replace(size=None)
    call.choose_user(opened.path.tree)
    attr = await tree.getattr(opened.ino)
    wanted = makers.without_maker(call.session, opened.path.tree, attr, wanted)
    user = await _with_group_of_source(call, attr, wanted.gid)
    return await user.check_setattr(tree, attr, wanted, call.member.clock.time_ns())


async def _attributed(call: ClientCall, reference: Reference, name: bytes, access: int) -> tuple[Known, Attr]:
    """Returns the inode of a call on an extended attribute, with the checks of xattr(7)."""
    known = await call.find(reference, changes=access == WRITE)
    await call.coherence.before_read(known.scope.tree, known.ino)
    attr = await call.existing(known)
    is_user_xattr = name.startswith(XATTR_PREFIX)
    takes_user_xattrs = stat.S_ISREG(attr.mode) or stat.S_ISDIR(attr.mode)
    if not call.carries(name) or (is_user_xattr and not takes_user_xattrs):
        if access == WRITE:
            raise errors.NotPermitted("a client of this export cannot set this attribute")
        raise errors.NoAttribute("a client of this export cannot read this attribute")
    if is_user_xattr:
        if access == WRITE and stat.S_ISDIR(attr.mode):
            call.user.check_removal(attr, attr)  # on a sticky directory, only its owner may write them
        await call.check(known, attr, access)
    elif access == WRITE:  # the other namespaces are root's, and so are left to the client's kernel
        check_owner(attr, call.user)
        if name in acl.NAMES and (stat.S_ISLNK(attr.mode) or not call.member.files.enforces_acls):
            raise errors.NotSupported(
                "ACLs require a cluster with -o acl, and are not supported on symbolic links"
            )
    return known, attr


async def getxattr(call: ClientCall, reference: Reference, name: bytes) -> bytes:
    known, attr = await _attributed(call, reference, name, READ)
    if name == OWNERS_XATTR and not call.export.trust:
        return StoredOwners(call.user.owns(attr), attr.gid).packed
    return await known.scope.tree.getxattr(known.ino, name)


async def listxattr(call: ClientCall, reference: Reference) -> Sequence[bytes]:
    known = await call.find(reference)
    await call.coherence.before_read(known.scope.tree, known.ino)
    await call.existing(known)
    return list(filter(call.carries, await known.scope.tree.listxattr(known.ino)))


async def setxattr(call: ClientCall, reference: Reference, name: bytes, value: bytes) -> None:
    known, attr = await _attributed(call, reference, name, WRITE)
    user = call.user
    if call.export.is_share and name in acl.NAMES:
        if share_modes.is_top(call, known):
            return
        if name == acl.ACCESS:
            as_chmod = SetAttr(mode=acl.mode_bits(acl.parse(value)))
            share_modes.allowed_change(call, known, attr, as_chmod)
            share_modes.note_change(call, known, as_chmod)
    if name == acl.DEFAULT and not user.is_trusted:  # it would override the umask of other users too
        if value != call.member.files.xattr_of(known.ino, name):  # `cp -a` sets the inherited one again
            raise errors.NotSupported("setting a default ACL needs an export with --trust")
        return
    if name == acl.ACCESS and not stat.S_ISDIR(attr.mode):  # it changes the mode
        user = user._replace(clears=user.refused_set_ids(acl.mode_bits(acl.parse(value))))
    await _change_xattr(call, known, name, partial(known.scope.tree.setxattr, known.ino, name, value, user))


async def removexattr(call: ClientCall, reference: Reference, name: bytes) -> None:
    known, _ = await _attributed(call, reference, name, WRITE)
    if call.export.is_share and name in acl.NAMES and share_modes.is_top(call, known):
        return
    await _change_xattr(call, known, name, partial(known.scope.tree.removexattr, known.ino, name, call.user))


async def _change_xattr(
    call: ClientCall, known: Known, name: bytes, operation: Callable[[], Awaitable[None]]
) -> None:
    await retry_refusal(call.coherence, operation)
    effects.announce(call, known.path.tree, known.ino, data=False, permissions=name == acl.ACCESS)
    await effects.commit(call)
