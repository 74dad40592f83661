"""The calls that open and close files. The client chooses each handle, so that it outlasts a member.

For example, a program has a log open as handle 7 when its member dies. `reopen` makes that file handle 7 at
the next member, without creating or truncating it again.
"""

import os
from contextlib import suppress
from functools import partial
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.client_mounts.core import protocol
from aspenfs.features.client_mounts.core.export import FILES, KV, SECRETS
from aspenfs.features.client_mounts.core.protocol import Reference
from aspenfs.features.client_mounts.service.member.calls import ClientCall, check_regular
from aspenfs.features.client_mounts.service.member.client_cache import Known
from aspenfs.features.client_mounts.service.member.handlers import effects, names
from aspenfs.features.client_mounts.service.member.handlers.paths import check_path
from aspenfs.features.client_mounts.service.member.permissions import READ, WRITE, access_of
from aspenfs.features.client_mounts.service.member.session import Opened
from aspenfs.features.files.api import has_lost_change
from aspenfs.features.secrets.api import DraftCopy, SecretsScope, SecretWriter
from aspenfs.vfs.kernel.coherence import retry_refusal
from aspenfs.vfs.permissions import O_EXEC
from aspenfs.vfs.tree import OpenFile, must_append_whole
from aspenfs.vfs.values.files import O_DRAFT, O_RESUMED, KeyFile

# The answer to an open has the file's `direct_io`, `keep_cache` and `needs_flush`. Its last item is a small
# file's whole content, a secret's draft, or None.
OpenResult = tuple[bool, bool, bool, bytes | DraftCopy | None]
OPEN_FLAGS: Final = os.O_ACCMODE | os.O_APPEND | os.O_TRUNC | os.O_EXCL | os.O_SYNC | O_DRAFT


async def open(
    call: ClientCall, reference: Reference, handle: int, flags: int, wants_content: bool
) -> OpenResult:
    """Opens an existing file. The answer has the content of a small one, which saves the client a read."""
    flags &= OPEN_FLAGS & ~os.O_EXCL | O_EXEC
    known = await call.find(reference, changes=bool(access_of(flags) & WRITE))
    await check_path(call, known)
    await effects.check_store(call, known.path.tree, flags)
    target = await open_known(call, known, handle, flags)
    changes = known.changes  # if this count rises before the answer, the client gets another notice
    content = None
    with suppress(errors.AspenError):  # the file is open, and a read reports the error
        attr = await call.attr(known)
        sends_content = flags & os.O_ACCMODE == os.O_RDONLY and (wants_content or target.direct_io)
        if sends_content and isinstance(target, KeyFile):
            # The client takes the mtime for the content's origin.
            sends_content = (await target.load()).origin == attr.mtime_ns
        if sends_content and attr.size <= protocol.CONTENT_BYTES_MAX:
            content = await target.read(0, protocol.CONTENT_BYTES_MAX + 1)
            if len(content) > protocol.CONTENT_BYTES_MAX:  # it has grown since `attr`
                content = None
        call.entries.append((known, changes, attr))
    return target.direct_io, target.keep_cache, target.needs_flush, draft_of(call, target) or content


def draft_of(call: ClientCall, target: OpenFile) -> DraftCopy | None:
    """Returns a copy of an open secret's draft, which the client keeps for its next member."""
    if isinstance(target, SecretWriter):
        return target.for_client()
    return None


async def open_known(
    call: ClientCall, known: Known, handle: int, flags: int, *, is_again: bool = False
) -> OpenFile:
    """Checks the caller's rights on a regular file, opens it, and adds it to the session as `handle`.

    `is_again` means that the client has had it open at an earlier member.
    """
    tree = known.scope.tree
    await call.coherence.before_read(tree, known.ino)
    attr = await call.existing(known)
    check_regular(attr)
    if known.has_left:  # it is refused even if another handle has it open
        raise errors.Stale("this key is no longer inside the export")
    # An owner's file may be open with more rights than its mode gives, as after a creation with mode 0444.
    if not (is_again and call.user.owns(attr)):
        try:
            await call.check(known, attr, access_of(flags))
        except errors.AccessDenied:
            if not (call.export.trust and flags & O_EXEC and access_of(flags) == READ):
                raise
            await call.check(known, attr, os.X_OK)  # as in NFS, a kernel reads what it may execute
    if call.export.is_personal and flags & O_EXEC and not is_again:  # its kernel accepts anybody's x bit
        await call.check(known, attr, os.X_OK)
    flags &= ~O_EXEC
    resumed = O_RESUMED if is_again and tree.has_keys else 0
    with call.session.opening():
        if is_again and known.path.tree == FILES:
            await call.member.files.tree.orphans.hold_anew(known.ino)
        try:
            target = await tree.open(known.ino, flags | resumed, call.user)
        finally:
            if flags & os.O_TRUNC and not (flags & O_DRAFT and tree.has_keys):
                effects.announce(call, known.path.tree, known.ino, data=True)
    await _add(call, known, handle, flags, target, is_changed=bool(flags & os.O_TRUNC))
    return target


async def _add(
    call: ClientCall, known: Known, handle: int, flags: int, target: OpenFile, *, is_changed: bool
) -> None:
    """Adds an open file to the session. With `is_changed` the open has created or truncated it, and this
    waits for that commit wherever the client could not make up for its loss.
    """
    target.direct_io = target.direct_io or must_append_whole(flags, alone=False)
    call.cache.keep(known.path, known.ino)  # it may have been dropped while the call waited
    opened = Opened(known.path, known.number, flags, target, is_changed=is_changed)
    await call.session.add(handle, opened)
    effects.report_quota_room(call, handle, opened)
    if is_changed and not flags & os.O_ACCMODE:  # no FLUSH follows
        await effects.commit(call)
    elif is_changed and call.session.tag and known.path.tree == FILES:
        try:  # a client can replay its writes, but not a creation or truncation before them
            await call.member.files.tree.volume.delegations.wait_committed(known.ino)
            await effects.commit_alone(call)
            if has_lost_change(target):
                raise errors.Lost("the file was not created or truncated")
        except errors.AspenError:
            await call.session.release(handle, stores=False)
            raise
    elif is_changed and known.path.tree == KV and not flags & O_DRAFT:
        await effects.commit_alone(call)


async def reopen(call: ClientCall, reference: Reference, handle: int, flags: int) -> tuple[int, bytes] | None:
    """Opens a file again that the client has opened in an earlier connection, perhaps to another member.

    If the session has kept it, the result is its inode's number and ticket, which a rename may have changed.
    A secret is never read twice for one open file.
    """
    if (opened := call.session.handles.get(handle)) is not None:
        opened.is_resumed = True
        effects.report_quota_room(call, handle, opened)
        cached = call.cache.keep(opened.path, opened.ino)
        return cached.number, cached.ticket
    # A file from O_TMPFILE can get a name later, unless O_EXCL has forbidden that.
    is_unnamed = flags & (os.O_TMPFILE | os.O_EXCL) == os.O_TMPFILE and flags & os.O_ACCMODE
    flags &= OPEN_FLAGS & ~(os.O_EXCL | os.O_TRUNC) | O_EXEC
    known = await call.find(reference, changes=bool(flags & os.O_ACCMODE))
    if known.path.tree == SECRETS:
        await _reopen_secret(call, known, handle, flags)
        return None
    await open_known(call, known, handle, flags, is_again=True)
    if is_unnamed and known.path.tree == FILES:  # `link` checks who may name it
        call.member.files.tree.open_files.allow_first_link(known.ino)
    return None


async def _reopen_secret(call: ClientCall, known: Known, handle: int, flags: int) -> None:
    """Gives an open secret a handle without a value, through which the client reclaims its locks."""
    if not (isinstance(known.scope, SecretsScope) and known.is_inside()):
        raise errors.Lost("cannot reopen the secret: its open handle was lost with the previous daemon")
    with call.session.opening():
        target = await known.scope.tree.files.open_for_locks(known.ino, flags)
    await _add(call, known, handle, flags, target, is_changed=False)


async def restore_draft(call: ClientCall, reference: Reference, handle: int, flags: int, copy: Any) -> None:
    """Reopens a secret for writing, with the client's `copy` of its draft. It stores nothing."""
    known = await call.find(reference, changes=True)
    if not (isinstance(known.scope, SecretsScope) and known.is_inside()):
        raise errors.Stale("the file is not a secret in this export")
    is_removed = flags & os.O_TMPFILE == os.O_TMPFILE  # so the client marks a secret that has lost its name
    with call.session.opening():
        target = await known.scope.tree.files.restore_draft(
            known.ino, DraftCopy(*copy), is_removed=is_removed
        )
    flags &= ~os.O_TMPFILE
    await _add(call, known, handle, flags & OPEN_FLAGS, target, is_changed=False)
    if flags & os.O_EXCL and (tag := call.session.tag):
        assert isinstance(target, SecretWriter)
        known.scope.tree.files.set_client_id(tag, tag)
        try:
            await known.scope.tree.files.reserve_again(target)
        except errors.AspenError:
            await call.session.release(handle, stores=False)
            raise


async def create(
    call: ClientCall, reference: Reference, name: bytes | None, handle: int, mode: int, flags: int
) -> OpenResult:
    """Creates and opens a file; without a `name` for O_TMPFILE."""
    flags &= OPEN_FLAGS
    parent, tree, _ = await names.writable_directory(call, reference)
    mode = names.new_mode(call, parent, mode)
    await effects.check_store(call, parent.path.tree, flags)
    if isinstance(parent.scope, SecretsScope):
        parent.scope.tree.files.set_client_id(call.session.tag or call.session.owner_of(0), call.session.tag)
    with call.session.opening():
        if name is None:
            make = partial(tree.make_unnamed, parent.ino, mode, flags, call.user)
            attr, target = await retry_refusal(call.coherence, make)
        else:
            create = partial(tree.create, parent.ino, name, mode, flags, call.user)
            attr, target = await effects.change_names(call, create, (parent, name))
    await _add(call, call.add_to_answer(parent, attr), handle, flags, target, is_changed=True)
    if flags & os.O_TRUNC:  # the file may have existed
        effects.announce(call, parent.path.tree, attr.ino, data=True)
    if flags & os.O_EXCL:
        await effects.commit(call)
    await call.add_changed_to_answer(parent)
    return target.direct_io, target.keep_cache, target.needs_flush, draft_of(call, target)


async def release(call: ClientCall, handle: int) -> None:
    await call.session.release(handle, stores=True)


async def discard(call: ClientCall, handle: int) -> None:
    """Releases a file that no program has closed, so a secret that is open for writing is not stored."""
    await call.session.release(handle, stores=False)
