"""The calls on the bytes of open files. Permissions were checked at the open, so a handle's mode decides.

For example, `write` goes on after `chmod 0`, and fails with EBADF on a handle that was opened for reading.
"""

import os
from collections.abc import Awaitable
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import FILES, KV, SECRETS
from aspenfs.features.client_mounts.service.member.calls import ClientCall
from aspenfs.features.client_mounts.service.member.handlers import attributes, effects, opens
from aspenfs.features.client_mounts.service.member.session import Opened
from aspenfs.features.files.api import allow_reserve
from aspenfs.features.secrets.api import DraftCopy, SecretWriter
from aspenfs.limits import FILE_BYTES_MAX, MIB, VALUE_BYTES_MAX
from aspenfs.vfs.tree import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, SetAttr
from aspenfs.vfs.values.draft_buffer import Span
from aspenfs.vfs.values.files import DraftFile, KeyChange, KeyFile, Value

# The modes of fallocate(2) that go with FALLOC_KEEP_SIZE.
_KEEPING_MODES: Final = (0, FALLOC_ZERO_RANGE, FALLOC_PUNCH_HOLE)
_ALLOCATE_MODES: Final = {0, FALLOC_ZERO_RANGE, *(mode | FALLOC_KEEP_SIZE for mode in _KEEPING_MODES)}
# One call copies at most this much, since it runs to its end even after a revocation.
_COPY_BYTES_MAX: Final = 64 * MIB


async def _change_data[T](call: ClientCall, opened: Opened, change: Awaitable[T]) -> T:
    """Awaits a change of a file's bytes, and announces it even if it fails. A key's is committed."""
    try:
        result = await change
    finally:
        effects.announce(call, opened.path.tree, opened.ino, data=True)
    if opened.path.tree == KV:
        if call.member.kv.is_removed(opened.ino):
            await call.cache.keep_unnamed(files=False)
        await effects.commit_alone(call)
    return result


async def read(call: ClientCall, handle: int, offset: int, size: int) -> bytes:
    opened = call.readable(handle)
    return await opened.target.read(offset, size) if size and offset < FILE_BYTES_MAX else b""


async def write(call: ClientCall, handle: int, offset: int, data: bytes, appends: bool) -> int:
    """Writes as an unprivileged process does, so that it clears set-ID bits."""
    opened = call.writable(handle, offset + len(data))
    if not data:
        return 0
    if isinstance(opened.target, DraftFile):
        try:
            await effects.check_store(call, SECRETS)
            await opened.target.check_write()
        except errors.AspenError as error:
            opened.target.buffer.refuse(error)
            raise
    opened.target.appends = appends
    if call.session.tag and opened.path.tree == FILES:
        allow_reserve(opened.target, call.member.reserve.take(call.session.key, offset, len(data)))
    try:
        return await _change_data(call, opened, opened.target.write(offset, data, False, True))
    finally:
        effects.report_quota_room(call, handle, opened)


async def resize_draft(call: ClientCall, handle: int, size: int) -> None:
    """Implements ftruncate(2) of a secret. By now its path may name another secret, or none."""
    opened = call.writable(handle, size)
    if not isinstance(opened.target, SecretWriter):
        raise errors.BadHandle("the handle does not refer to an open secret")
    await opened.target.check_write()
    await _change_data(call, opened, opened.target.truncate(size))


async def write_behind(call: ClientCall, handle: int, offset: int, data: bytes, appends: bool) -> None:
    """Writes bytes whose write(2) has returned."""
    with call.file(handle).running_behind():
        if await write(call, handle, offset, data, appends) < len(data):
            raise errors.TooLarge("the file has reached its maximum size")


async def wait_for_room(call: ClientCall) -> None:
    """Waits for the object store in place of `write_behind`, which would hold up all later calls."""
    await call.member.reserve.wait_for_room(call.session.key)


async def load(call: ClientCall, handle: int) -> Value:
    return await _key(call.readable(handle)).load()


async def check_write(call: ClientCall, handle: int) -> None:
    await effects.check_store(call, call.writable(handle, 0).path.tree)


async def store(
    call: ClientCall,
    handle: int,
    kept: int | None,
    spans: tuple[Span, ...],
    fields: Any,
    unless_since_ns: int | None,
) -> None:
    """Stores a key's draft; the arguments are those of `KeyChange`."""
    wanted = SetAttr(*fields)
    opened = call.writable(handle, 0)
    if max(kept or 0, wanted.size or 0, *(start + len(data) for start, data in spans)) > VALUE_BYTES_MAX:
        raise errors.TooLarge(f"the value is too large: the limit is {VALUE_BYTES_MAX} bytes")
    if wanted._replace(size=None) != SetAttr():
        wanted = (await attributes.check_attributes(call, handle, wanted))._replace(size=wanted.size)
    try:
        await _change_data(call, opened, _key(opened).store(KeyChange(kept, spans, wanted, unless_since_ns)))
    finally:
        if wanted.changes_permissions:
            effects.announce(call, opened.path.tree, opened.ino, data=False, permissions=True)
    await call.add_files_to_answer(opened)


async def allocate(call: ClientCall, handle: int, mode: int, offset: int, length: int) -> None:
    opened = call.writable(handle, offset + length)
    if mode not in _ALLOCATE_MODES or not length:
        raise errors.NotSupported("this mode of fallocate(2) is not supported")
    await _change_data(call, opened, opened.target.allocate(mode, offset, length, True))
    await effects.commit_file(call, opened)


async def seek(call: ClientCall, handle: int, offset: int, whence: int) -> int | None:
    if whence not in (os.SEEK_DATA, os.SEEK_HOLE):
        raise errors.InvalidArgument("whence must be SEEK_DATA or SEEK_HOLE")
    return await call.file(handle).target.seek(offset, whence)


async def copy(
    call: ClientCall, source_handle: int, offset: int, handle: int, target_offset: int, length: int
) -> int:
    source = call.readable(source_handle)
    target = call.writable(handle, target_offset)
    length = min(length, _COPY_BYTES_MAX, FILE_BYTES_MAX - max(offset, target_offset))
    if source.number == target.number and abs(offset - target_offset) < length:
        raise errors.InvalidArgument("the source and target ranges overlap")
    if length <= 0:
        return 0
    copy = source.target.copy(offset, target.target, target_offset, length, True)
    copied = await _change_data(call, target, copy)
    await effects.commit_file(call, target)
    return copied


async def flush(call: ClientCall, handle: int) -> None:
    opened = call.file(handle)
    await opened.target.flush(0)
    await effects.commit(call)
    await call.add_files_to_answer(opened)


async def fsync(call: ClientCall, handle: int, data_only: bool) -> DraftCopy | None:
    """Syncs an open file, and returns a secret's draft. A resumed file repeats its earlier failure."""
    opened = call.file(handle)
    failure = opened.sync_failure if opened.is_resumed else None
    try:
        await opened.target.sync(data_only)
    except errors.AspenError as error:
        failure = error
    is_loss = not isinstance(failure, errors.NoQuorum | errors.BucketError)
    opened.sync_failure = failure if is_loss else None
    opened.is_resumed = False
    if failure is not None:
        raise failure
    if call.session.tag:
        await call.add_files_to_answer(opened)  # the client may replay its next write onto this state
    return opens.draft_of(call, opened.target)


def _key(opened: Opened) -> KeyFile:
    if not isinstance(opened.target, KeyFile):
        raise errors.BadHandle("the handle does not refer to an open key")
    return opened.target
