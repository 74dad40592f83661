"""The calls that make, remove and move names. The trees leave their checks to a kernel, so they are here.

For example, `unlink` needs a writable exported path, and the right to write and search the directory.
If that is sticky, the user must also own it or the file.

A `Known` is an inode that the client has been given. Its `path` is the *exported path* that it lies below: in
an export of files/team, the directory files/team/a/b has the `path` files/team.
"""

import stat
from contextlib import suppress
from functools import partial

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import KV
from aspenfs.features.client_mounts.core.protocol import Reference
from aspenfs.features.client_mounts.service.member import makers
from aspenfs.features.client_mounts.service.member.calls import ClientCall, check_regular
from aspenfs.features.client_mounts.service.member.client_cache import Known
from aspenfs.features.client_mounts.service.member.handlers import effects
from aspenfs.features.client_mounts.service.member.handlers.paths import check_path
from aspenfs.features.client_mounts.service.member.permissions import READ, SEARCH, WRITE, check_mode
from aspenfs.features.secrets.api import SecretsTree
from aspenfs.vfs.locks.check import LockCheck, run_guarded
from aspenfs.vfs.rename_flags import RENAME_EXCHANGE, RENAME_NOREPLACE
from aspenfs.vfs.tree import Attr, Tree


async def writable_directory(call: ClientCall, reference: Reference) -> tuple[Known, Tree, Attr]:
    """Checks that the call may change names in a directory. Returns it, its tree and its attributes."""
    parent = await call.find(reference, changes=True)
    await check_path(call, parent)
    attr = await call.directory(parent, WRITE | SEARCH)
    exported_path = parent.path
    if exported_path.tree == KV:
        await call.member.kv.make_if_empty(exported_path, parent.ino)
    if call.wire.user and call.wire.user.uid and not call.user.is_trusted:
        record = makers.record_for(call.session, call.wire.user, exported_path.tree, attr)
        call.user = call.user._replace(maker=record)
    return parent, parent.scope.tree, attr


def new_mode(call: ClientCall, parent: Known, mode: int) -> int:
    """Returns the mode for a new inode. A default ACL takes the place of the umask (acl(5))."""
    user = call.wire.user
    if user and user.masked and parent.scope.tree.has_default_acl(parent.ino):
        mode |= user.masked if call.member.files.enforces_acls else 0
    check_mode(mode & call.user.refused_set_ids(mode))
    return mode


async def _child(call: ClientCall, parent: Known, name: bytes) -> Attr | None:
    """Returns the attributes of an entry for a check of permissions, or None if it is absent."""
    await call.coherence.before_lookup(parent.scope.tree, parent.ino, name)
    with suppress(errors.NotFound):
        attr = await parent.scope.tree.lookup(parent.ino, name)
        call.cache.drop_if_unused(parent.path, attr.ino)
        return attr
    return None


async def _check_sticky(call: ClientCall, parent: Known, directory: Attr, name: bytes) -> None:
    if directory.mode & stat.S_ISVTX and (child := await _child(call, parent, name)) is not None:
        call.user.check_removal(directory, child)


def _guard(call: ClientCall) -> LockCheck:
    """Returns the check for the transaction of a rename or removal."""
    check_locks = call.member.files.tree.locks.check_of_client(call.session.lock_handles)
    return lambda: (*call.precondition(), *check_locks())


async def _commit_new_entry(call: ClientCall, parent: Known, attr: Attr) -> None:
    """Commits a new entry of `parent`, and adds the attributes of both to the answer."""
    call.add_to_answer(parent, attr)
    await effects.commit(call)
    await call.add_changed_to_answer(parent)


async def mknod(call: ClientCall, reference: Reference, name: bytes, mode: int) -> None:
    if stat.S_IFMT(mode) not in (stat.S_IFREG, stat.S_IFIFO, stat.S_IFSOCK):
        raise errors.NotPermitted("a client cannot create devices")
    parent, tree, _ = await writable_directory(call, reference)
    make = partial(tree.mknod, parent.ino, name, new_mode(call, parent, mode), 0, call.user)
    await _commit_new_entry(call, parent, await effects.change_names(call, make, (parent, name)))


async def mkdir(call: ClientCall, reference: Reference, name: bytes, mode: int) -> None:
    parent, tree, _ = await writable_directory(call, reference)
    make = partial(tree.mkdir, parent.ino, name, new_mode(call, parent, mode & 0o1777), call.user)
    await _commit_new_entry(call, parent, await effects.change_names(call, make, (parent, name)))


async def symlink(call: ClientCall, reference: Reference, name: bytes, target: bytes) -> None:
    parent, tree, _ = await writable_directory(call, reference)
    make = partial(tree.symlink, parent.ino, name, target, call.user)
    await _commit_new_entry(call, parent, await effects.change_names(call, make, (parent, name)))


async def link(call: ClientCall, source: Reference, reference: Reference, name: bytes) -> None:
    linked = await call.find(source)
    parent, tree, _ = await writable_directory(call, reference)
    _check_same_exported_path(linked, parent)

    async def link() -> Attr:
        attr = await call.existing(linked)
        if stat.S_ISDIR(attr.mode):
            raise errors.NotPermitted("cannot create a hard link to a directory")
        if not call.user.owns(attr):  # the rule of fs.protected_hardlinks also guards the copy of a key
            try:
                check_regular(attr)
                check_mode(attr.mode & call.user.refused_set_ids(attr.mode))
                await call.user.check(tree, attr, READ | WRITE)
            except errors.AspenError:
                raise errors.NotPermitted("only the file's owner may create a hard link to it") from None
        return await tree.link_by(linked.ino, parent.ino, name, call.user)

    attr = await effects.change_names(call, link, (parent, name))
    effects.announce(call, linked.path.tree, linked.ino, data=False)
    await _commit_new_entry(call, parent, attr)


async def unlink(call: ClientCall, reference: Reference, name: bytes) -> None:
    await _remove(call, reference, name, is_directory=False)


async def rmdir(call: ClientCall, reference: Reference, name: bytes) -> None:
    await _remove(call, reference, name, is_directory=True)


async def _remove(call: ClientCall, reference: Reference, name: bytes, *, is_directory: bool) -> None:
    check = _guard(call)
    parent, tree, directory = await writable_directory(call, reference)
    await _check_sticky(call, parent, directory, name)
    user = call.user._replace(remover=call.wire.remover)
    remove = partial(tree.rmdir_by if is_directory else tree.unlink_by, parent.ino, name, user)
    await effects.change_names(call, partial(run_guarded, check, remove), (parent, name))
    await effects.commit(call)
    await call.add_changed_to_answer(parent)


async def rename(
    call: ClientCall, source: Reference, name: bytes, target: Reference, new_name: bytes, flags: int
) -> None:
    if flags not in (0, RENAME_NOREPLACE, RENAME_EXCHANGE):
        raise errors.NotPermitted("a client cannot create a whiteout, which is a device")
    check = _guard(call)
    new_parent = await call.find(target)
    parent, tree, directory = await writable_directory(call, source)
    if parent.path != new_parent.path:
        await tree.expect_departure(parent.ino, name, new_parent.scope.tree, new_parent.ino)
    _check_same_exported_path(parent, new_parent)
    new_directory = await call.directory(new_parent, WRITE | SEARCH)
    await _check_sticky(call, parent, directory, name)
    await _check_sticky(call, new_parent, new_directory, new_name)
    if parent.ino != new_parent.ino and call.user.uid:  # the `..` of a directory changes
        moved_entries = [(parent, name)]
        if flags == RENAME_EXCHANGE:
            moved_entries.append((new_parent, new_name))
        for moved in moved_entries:
            if (child := await _child(call, *moved)) is not None and stat.S_ISDIR(child.mode):
                await call.check(parent, child, WRITE)
    if isinstance(tree, SecretsTree):
        tree.move_inodes(call.cache.secret_moved)
    rename = partial(tree.rename, parent.ino, name, new_parent.ino, new_name, flags, call.user)
    await effects.change_names(
        call, partial(run_guarded, check, rename), (parent, name), (new_parent, new_name)
    )
    await effects.commit(call)
    await call.add_changed_to_answer(parent, new_parent)


def _check_same_exported_path(one: Known, other: Known) -> None:
    if one.path != other.path:
        raise errors.CrossTree("cannot rename or link across exported paths")
