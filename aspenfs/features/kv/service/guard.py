"""The method `kv.guard`, which closes a directory of kv/ to all but the daemon's user, or opens it."""

import os
import stat
from collections.abc import Iterator, Mapping
from typing import Any

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.kv.service.rpc import param
from aspenfs.features.kv.tree.attributes import CTIME, DIRECTORY_MODE, MODE, MTIME, UID, directory_ownership
from aspenfs.features.kv.tree.key_space import MARKERS, KeySpace
from aspenfs.host.local_user import Ownership
from aspenfs.limits import KEY_BYTES_MAX
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.snapshots import NAMED
from aspenfs.state_machine.types import NO_ATTRIBUTES, prefix_end, update
from aspenfs.vfs.values.paths import levels, unescape


async def guard(space: KeySpace, call: Call) -> Mapping[str, Any]:
    """Closes the directory `prefix`, or with `remove` opens it. Returns its `path` in a mount, and `warnings`
    about what its mode does not decide.
    """
    store, opens = space.store, param(call.params, "remove", bool, False)
    await store.barrier()
    prefix = _prefix(space, param(call.params, "prefix", bytes))
    warnings = list(_still_closed(space, prefix) if opens else _still_open(space, prefix))
    changes = {MODE: DIRECTORY_MODE} if opens else {MODE: stat.S_IRWXU, UID: space.uid}
    changes[CTIME if space.marker(prefix) else MTIME] = space.clock.time_ns()
    result = await store.txn([], [update(MARKERS + prefix, b"", 0, changes)])
    await store.committed(result.revision)
    return {"path": _path(prefix), "warnings": warnings}


def _prefix(space: KeySpace, given: bytes) -> bytes:
    """Returns the directory that is given as the beginning of its keys, or as its path below kv/."""
    names = given.removesuffix(b"/").split(b"/") if given else []
    if b"." in names or b".." in names:
        raise errors.InvalidArgument("a prefix has no . or ..: write %2E for such a dot in a key")
    prefix = b"".join((name if (raw := unescape(name)) is None else raw) + b"/" for name in names)
    if len(prefix) > KEY_BYTES_MAX:
        raise errors.NameTooLong(f"a prefix has {KEY_BYTES_MAX} bytes at most")
    if given == b"/":  # all keys, those that begin with a slash among them
        return b""
    if not space.is_directory(prefix):
        if space.store.get(KEYS + prefix[:-1]) is not None:
            raise errors.NotADirectory(f"{_path(prefix)[:-1]} is a key: name its directory, or use chmod")
        plain = b"".join(name + b"/" for name in prefix.split(b"/") if name)
        if b"" in names and space.is_directory(plain):
            meant = " or ".join(_path(one).removeprefix("kv/") or "/" for one in (plain, prefix))
            raise errors.InvalidArgument(f"no key has this prefix, but {_path(plain)} exists: write {meant}")
    return prefix


def _still_open(space: KeySpace, prefix: bytes) -> Iterator[str]:
    former = _ownership(space, prefix)
    if former.uid != space.uid:
        yield f"{_path(prefix)} no longer belongs to uid {former.uid}"
    for level in levels(prefix):
        above = _ownership(space, level.parent)
        if above.uid not in (0, space.uid) or (above.mode & 0o022 and not above.mode & stat.S_ISVTX):
            yield f"others can write {_path(level.parent)}, and so replace this directory: guard that too"
    if space.is_directory(prefix) and space.store.range(NAMED, prefix_end(NAMED), limit=1):
        yield "earlier snapshots keep the former modes: change the values, or delete those snapshots"


def _still_closed(space: KeySpace, prefix: bytes) -> Iterator[str]:
    for level in levels(prefix):
        if not _ownership(space, level.parent).mode & os.X_OK:
            yield f"{_path(level.parent)} above it is still closed"


def _ownership(space: KeySpace, prefix: bytes) -> Ownership:
    marker = space.marker(prefix)
    return directory_ownership(marker.attributes if marker else NO_ATTRIBUTES, space.uid, space.gid)


def _path(prefix: bytes) -> str:
    return "kv/" + "".join(level.name.decode(errors="backslashreplace") + "/" for level in levels(prefix))
