"""Translates between keys and paths below `kv/`. Pure: it does not read the store.

A key is split at "/" into components; each component is a name, escaped where necessary. A directory is
identified by its *prefix*, the bytes that all keys below it begin with: b"" for the root, b"a/b/" for a/b. A
component that is too long for one name is split into pieces, each a *continuation* directory, whose prefix
has no final slash (b"a/xxxx…").

    component                   name
    "%", NUL inside             %25, %00
    "", ".", ".."               %empty, %2E, %2E%2E
    longer than 255 (escaped)   <251 to 253 bytes>%+ / <the rest>, again if the rest is too long
    a key that is a directory   %value inside that directory

Every other name that contains "%" is invalid.
"""

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from aspenfs import errors
from aspenfs.limits import KEY_BYTES_MAX, NAME_BYTES_MAX

VALUE_NAME = b"%value"
EMPTY_NAME = b"%empty"
CONTINUED = b"%+"
# A piece is the shortest beginning of a component whose escaped form has this many bytes. It must
# depend on nothing that follows, or two keys with the same beginning could disagree about the name
# of the directory that they share; an escape of three bytes may carry it two bytes further.
PIECE_BYTES = NAME_BYTES_MAX - len(CONTINUED) - 2
PIECE_RAW_BYTES_MIN = -(-PIECE_BYTES // 3)  # shorter components are never near the limit

# Maps each component that cannot be a file's name to the name that stands for it.
_WHOLE = {b"": EMPTY_NAME, b".": b"%2E", b"..": b"%2E%2E"}
_WHOLE_NAMES = {name: component for component, name in _WHOLE.items()}
_ESCAPED = re.compile(rb"(?:[^%/\x00]|%25|%00)+", re.DOTALL)


class ChildTarget(NamedTuple):
    """The key and the directory prefix that a name can stand for. Either is None if the name cannot be of
    that kind.
    """

    key: bytes | None
    directory: bytes | None  # its prefix


class PathLevel(NamedTuple):
    """One step of a path: `name` in the directory with the prefix `parent` leads to the prefix
    `directory`.
    """

    parent: bytes
    name: bytes
    directory: bytes


def escape(component: bytes) -> bytes:
    """Returns the file name for a key component, without splitting a long one."""
    if b"%" in component or b"\0" in component:
        return component.replace(b"%", b"%25").replace(b"\0", b"%00")
    return _WHOLE.get(component, component)


def unescape(name: bytes) -> bytes | None:
    """Returns the key component for a file name, or None if the name is not a valid escaped form."""
    if b"%" in name:
        component = _WHOLE_NAMES.get(name)
        if component is not None:
            return component
        if _ESCAPED.fullmatch(name) is None:
            return None
        return name.replace(b"%00", b"\0").replace(b"%25", b"%")
    return None if name in _WHOLE or b"\0" in name or b"/" in name else name


def escaped_bytes(raw: bytes) -> int:
    """Returns the length of `raw` with "%" and NUL escaped. It ignores the special names for "", "." and
    "..".
    """
    return len(raw) + 2 * (raw.count(b"%") + raw.count(b"\0"))


def first_piece(component: bytes) -> bytes:
    """Returns the shortest beginning of a component that fills the name of a continuation, or all of a
    shorter component.
    """
    room = PIECE_BYTES
    for length, byte in enumerate(component, 1):
        room -= 3 if byte == 0x25 or byte == 0 else 1  # "%" and NUL are escaped
        if room <= 0:
            return component[:length]
    return component


def is_continuation(prefix: bytes) -> bool:
    return prefix != b"" and not prefix.endswith(b"/")


def name_bytes_min(prefix: bytes) -> int:
    """Returns the least escaped length of a name in the directory `prefix`.

    It is 0 except in a continuation, where a shorter rest would have fitted into one name in the directory
    above.
    """
    if not is_continuation(prefix):
        return 0
    piece = rest = prefix[prefix.rfind(b"/") + 1 :]
    while rest:
        piece = first_piece(rest)
        rest = rest[len(piece) :]
    return NAME_BYTES_MAX + 1 - escaped_bytes(piece)


def child(prefix: bytes, name: bytes) -> ChildTarget | None:
    """Returns the key and prefix that `name` stands for in the directory `prefix`, or None if it is invalid
    there. Raises NameTooLong.
    """
    if len(name) > NAME_BYTES_MAX:
        raise errors.NameTooLong(name)
    if b"%" in name:
        if name == VALUE_NAME:
            # The root has no key, and a continuation is not a whole component.
            key_above = prefix[:-1]
            return ChildTarget(key_above, None) if key_above and prefix.endswith(b"/") else None
        if name.endswith(CONTINUED):
            return _continuation(prefix, name)
    raw = unescape(name)
    if raw is None or len(name) < name_bytes_min(prefix):
        return None
    key = prefix + raw
    size = len(key)
    if size > KEY_BYTES_MAX:
        raise errors.NameTooLong(key)
    # A directory with a prefix of the longest key holds at most the key that ends in its slash.
    return ChildTarget(key if key else None, key + b"/" if size < KEY_BYTES_MAX else None)


def _continuation(prefix: bytes, name: bytes) -> ChildTarget | None:
    """Like `child`, for a name that ends in "%+". It is valid only if it holds exactly one full piece."""
    raw = unescape(name[: -len(CONTINUED)])
    if raw is None or first_piece(raw) != raw or escaped_bytes(raw) < PIECE_BYTES:
        return None
    directory = prefix + raw
    if len(directory) >= KEY_BYTES_MAX:
        raise errors.NameTooLong(directory)
    return ChildTarget(None, directory)


def levels(prefix: bytes) -> Iterator[PathLevel]:
    """Yields the steps from the root down to the directory `prefix`, inclusive."""
    start = 0
    parent = b""
    while start < len(prefix):
        slash = prefix.find(b"/", start)
        component = prefix[start:] if slash < 0 else prefix[start:slash]
        at = start
        while slash < 0 or len(escape(prefix[at:slash])) > NAME_BYTES_MAX:
            piece = first_piece(component)
            if not piece:
                return
            at += len(piece)
            component = component[len(piece) :]
            yield PathLevel(parent, escape(piece) + CONTINUED, prefix[:at])
            parent = prefix[:at]
        start = slash + 1
        yield PathLevel(parent, escape(component), prefix[:start])
        parent = prefix[:start]


def place_of(key: bytes) -> tuple[bytes, bytes]:
    """Returns the prefix of the directory that contains a key, and the key's name in it, assuming that the
    key is no directory.
    """
    start = key.rfind(b"/") + 1
    component = key[start:]
    while len(name := escape(component)) > NAME_BYTES_MAX:
        piece = first_piece(component)
        start += len(piece)
        component = component[len(piece) :]
    return key[:start], name


def path_of(key: bytes, *, is_directory: bool = False) -> list[bytes]:
    """Returns the names on the path to a key. With `is_directory` (there are keys below `key + b"/"`) the
    last is `%value`.
    """
    parent, name = place_of(key)
    names = [level.name for level in levels(parent)]
    names.append(name)
    if is_directory:
        names.append(VALUE_NAME)
    return names


def key_of(names: Sequence[bytes]) -> bytes | None:
    """Returns the key that a path of names stands for, or None if it cannot stand for one."""
    prefix = b""
    for name in names[:-1]:
        target = child(prefix, name)
        if target is None or target.directory is None:
            return None
        prefix = target.directory
    target = child(prefix, names[-1]) if names else None
    return target.key if target is not None else None
