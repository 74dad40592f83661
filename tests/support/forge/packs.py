"""Packs and objects made byte by byte, also such as git would never write."""

import hashlib
import struct
import zlib

from aspenfs.features.forge.core.objects.pack_format import BLOB, COMMIT, TREE, TYPE_NAMES, GitObject, name_of


def entry(kind: int, data: bytes, base: bytes = b"", size: int | None = None) -> bytes:
    """`size`: what the entry states."""
    size = len(data) if size is None else size
    first = kind << 4 | size & 15
    head = bytes([first | 0x80]) + number(size >> 4) if size >> 4 else bytes([first])
    return head + base + zlib.compress(data)


def number(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + number(value >> 7)


def with_checksum(body: bytes) -> bytes:
    return body + hashlib.sha1(body).digest()


def pack_of(*items: bytes | GitObject) -> bytes:
    entries = [item if isinstance(item, bytes) else entry(*item) for item in items]
    return with_checksum(b"PACK" + struct.pack(">II", 2, len(entries)) + b"".join(entries))


def loose_of(found: GitObject) -> bytes:
    return zlib.compress(b"%b %d\0%b" % (TYPE_NAMES[found.type], len(found.content), found.content))


def hex_of(found: GitObject) -> bytes:
    return name_of(found).hex().encode()


def commit_of(content: bytes, parent: GitObject | None = None, name: bytes = b"f") -> list[GitObject]:
    """A commit with one file: the commit, its tree, the blob."""
    blob = GitObject(BLOB, content)
    tree = GitObject(TREE, b"100644 %b\0%b" % (name, name_of(blob)))
    head = b"tree %b\n" % hex_of(tree) + (b"parent %b\n" % hex_of(parent) if parent else b"")
    people = b"author A <a@b> 1 +0000\ncommitter A <a@b> 1 +0000\n"
    return [GitObject(COMMIT, head + people + b"\nm\n"), tree, blob]
