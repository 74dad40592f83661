"""Describes a WRITE for the trees and the mount: how the kernel splits it, and its bytes until the commit."""

from collections.abc import Callable
from typing import Final, NamedTuple, Self

from aspenfs.vfs.locks.check import LockCheck

PAGE_BYTES: Final = 4096


def may_be_split(offset: int, size: int) -> bool:
    """Whether a WRITE from the page cache may be the first part of a larger write(2)."""
    return offset % PAGE_BYTES != 0 and (offset + size) % PAGE_BYTES == 0


class UnsavedWrite(NamedTuple):
    """Written bytes that are not stored. `read` returns them, or fewer if this node does not have them."""

    check: LockCheck  # the check of its call, which also names the open file
    offset: int | None  # None for an append
    length: int
    read: Callable[[], bytes]
    is_whole: bool = False  # they are a key's draft that replaces its whole value

    @classmethod
    def of(cls, check: LockCheck, offset: int | None, data: bytes, *, is_whole: bool = False) -> Self:
        return cls(check, offset, len(data), lambda: data, is_whole)
