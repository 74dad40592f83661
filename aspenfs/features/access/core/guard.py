"""Finds the directory of kv/ that `aspen secrets guard` names, and what its mode does not decide."""

import stat
from collections.abc import Callable, Iterator
from typing import NamedTuple

from aspenfs import errors
from aspenfs.host.local_user import Ownership
from aspenfs.limits import KEY_BYTES_MAX
from aspenfs.vfs.values.paths import levels, unescape


class KeyDirectories(NamedTuple):
    """A view of kv/. `uid` runs the daemon, and `ownership` is None for a prefix without a directory."""

    uid: int
    ownership: Callable[[bytes], Ownership | None]
    is_key: Callable[[bytes], bool]
    has_snapshots: bool


def guarded_prefix(keys: KeyDirectories, given: bytes) -> bytes:
    """Returns the directory that is given as the beginning of its keys, or as its path below kv/."""
    names = given.removesuffix(b"/").split(b"/") if given else []
    if b"." in names or b".." in names:
        raise errors.InvalidArgument(
            "a prefix cannot have . or .. as a segment: write %2E for such a dot in a key"
        )
    prefix = b"".join((name if (raw := unescape(name)) is None else raw) + b"/" for name in names)
    if len(prefix) > KEY_BYTES_MAX:
        raise errors.NameTooLong(f"the prefix is too long: the limit is {KEY_BYTES_MAX} bytes")
    if given == b"/":  # all keys, those that begin with a slash among them
        return b""
    if not keys.ownership(prefix):
        if keys.is_key(prefix[:-1]):
            raise errors.NotADirectory(
                f"{shown_path(prefix)[:-1]} is a key, not a directory: specify its directory, or use chmod"
            )
        plain = b"".join(name + b"/" for name in prefix.split(b"/") if name)
        if b"" in names and keys.ownership(plain):
            meant = " or ".join(
                shown_path(spelling).removeprefix("kv/") or "/" for spelling in (plain, prefix)
            )
            raise errors.InvalidArgument(
                f"no key has this prefix, but {shown_path(plain)} exists: write {meant}"
            )
    return prefix


def still_open(keys: KeyDirectories, prefix: bytes) -> Iterator[str]:
    """Yields the warnings for closing a directory."""
    former = keys.ownership(prefix)
    if former and former.uid != keys.uid:
        yield f"{shown_path(prefix)} no longer belongs to uid {former.uid}"
    for path, above in _parents(keys, prefix):
        if above.uid not in (0, keys.uid) or (above.mode & 0o022 and not above.mode & stat.S_ISVTX):
            yield f"others can write {path}, and so replace this directory: guard that too"
    if former and keys.has_snapshots:
        yield "earlier snapshots keep the former modes: change the values, or delete those snapshots"


def still_closed(keys: KeyDirectories, prefix: bytes) -> Iterator[str]:
    """Yields the warnings for opening a directory."""
    for path, above in _parents(keys, prefix):
        if not above.mode & stat.S_IXOTH:
            yield f"the parent directory {path} is still closed"


def _parents(keys: KeyDirectories, prefix: bytes) -> list[tuple[str, Ownership]]:
    return [
        (shown_path(level.parent), owner)
        for level in levels(prefix)
        if (owner := keys.ownership(level.parent))
    ]


def shown_path(prefix: bytes) -> str:
    return "kv/" + "".join(level.name.decode(errors="backslashreplace") + "/" for level in levels(prefix))
