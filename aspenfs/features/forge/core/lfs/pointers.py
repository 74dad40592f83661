"""The pointer that git stores in place of a large file (git-lfs, spec.md), and how to find pointers in
the output of `git cat-file`.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.limits import GIB

OBJECT_BYTES_MAX: Final = 64 * GIB  # as for any file that is written into a bare repository
POINTER_BYTES: Final = range(100, 1024)  # git-lfs takes no larger blob for a pointer
PLAIN_POINTER_BYTES: Final = range(120, 150)  # without an extension, whose object is not the file's content
OID: Final = re.compile("[0-9a-f]{64}")
# The arguments of `git cat-file` whose output `candidates` reads.
LIST_BLOBS: Final = ("--buffer", "--batch-check=%(objecttype) %(objectsize) %(objectname)")
_POINTER: Final = re.compile(
    rb"\s*version (?:https://(?:git-lfs|hawser)\.github\.com/spec/v1|http://git-media\.io/v/2)[\r\n]+"
    rb"(?:ext-[^\n]+\n[\r\n]*)*oid sha256:([0-9a-f]{64})[\r\n]+size (\d{1,19})\s*"
)
_BLOB: Final = re.compile(rb"^blob (\d{3,4}) (\w+\n)", re.MULTILINE)
_HEADER: Final = re.compile(rb"\w+ blob (\d+)\n")


class Pointer(NamedTuple):
    """The name of an LFS object: the SHA-256 of its content in hex, and its size."""

    oid: str
    size: int

    @property
    def path(self) -> str:
        """The object's file in a git directory."""
        return f"lfs/objects/{self.oid[:2]}/{self.oid[2:4]}/{self.oid}"

    @property
    def text(self) -> bytes:
        return (
            f"version https://git-lfs.github.com/spec/v1\noid sha256:{self.oid}\nsize {self.size}\n".encode()
        )


def read_pointer(blob: bytes) -> Pointer | None:
    """Returns the pointer that a blob is, or None."""
    matched = _POINTER.fullmatch(blob)
    return Pointer(matched[1].decode(), int(matched[2])) if matched else None


def check_pointer(oid: object, size: object) -> Pointer:
    """Returns a pointer from a client's values. Raises InvalidArgument or TooLarge."""
    if not isinstance(oid, str) or not OID.fullmatch(oid):
        raise errors.InvalidArgument("oid: must be a SHA-256 hash of 64 lowercase hex digits")
    if type(size) is not int or size < 0:
        raise errors.InvalidArgument("size: must be a number of bytes")
    if size > OBJECT_BYTES_MAX:
        raise errors.TooLarge(f"an LFS object cannot be larger than {OBJECT_BYTES_MAX // GIB} GiB")
    return Pointer(oid, size)


def candidates(listing: bytes) -> list[bytes]:
    """Returns the ids of the blobs that have a pointer's size, as lines for `git cat-file --batch`."""
    return [blob[2] for blob in _BLOB.finditer(listing) if int(blob[1]) in POINTER_BYTES]


def pointers_in(batch: bytes) -> Iterator[Pointer]:
    """Yields the pointers among the blobs that `git cat-file --batch` has printed. An empty file needs no
    object.
    """
    at = 0
    while header := _HEADER.match(batch, at):
        at = header.end() + int(header[1]) + 1
        if (pointer := read_pointer(batch[header.end() : at - 1])) and pointer.size:
            yield pointer
