"""Reads the counts and durations that `tap.c` keeps of all FUSE requests, and observes single requests.

A request is timed from its read from the kernel until its reply. Layouts and opcodes are those of
linux/fuse.h.
"""

import ctypes
import struct
import time
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from aspenfs.fuse import tap
from aspenfs.monitoring.histogram import BOUNDS_NS, WORDS, Histogram, Timings
from aspenfs.vfs.inodes import INO_BITS, MountInodes

# These three must equal the sizes in tap.c.
_TREES = 32
_OPCODES = 64
_PENDING_MAX = 16_384
# These are the names of the operations, in the order of their opcodes.
_NAMES: Final = """other lookup forget getattr setattr readlink symlink other mknod mkdir unlink rmdir rename
    link open read write statfs release other fsync setxattr getxattr listxattr removexattr flush init opendir
    readdir releasedir fsyncdir getlk setlk setlkw access create interrupt bmap destroy ioctl poll other
    forget fallocate readdir rename lseek copy_file_range other other syncfs tmpfile statx copy_file_range"""
OPERATIONS: Final = (*_NAMES.split(), *["other"] * _OPCODES)[:_OPCODES]
_PENDING: Final = struct.Struct("=QqIIHH4x")  # struct pending: unique, began_ns, thread, uid, tree, opcode

_OnRequest: Final = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_uint32)
_OnReply: Final = ctypes.CFUNCTYPE(
    None, ctypes.c_uint64, ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_uint32, ctypes.c_uint64
)


class _Counts(ctypes.Structure):
    _fields_ = (
        ("on_request", _OnRequest),
        ("on_reply", _OnReply),
        ("bounds_ns", ctypes.c_int64 * len(BOUNDS_NS)),
        ("words", ctypes.c_uint64 * WORDS * _OPCODES * _TREES),
        ("pending_count", ctypes.c_uint64),
        ("pending", ctypes.c_ubyte * (_PENDING.size * _PENDING_MAX)),
        ("tree_of", ctypes.c_ubyte * (1 << 64 - INO_BITS)),
    )


_counts: Final = tap.variable(_Counts, "tap_counts")


def _pending() -> Iterator[tuple[int, ...]]:
    entries = memoryview(_counts.pending).cast("B")
    return _PENDING.iter_unpack(entries[: _counts.pending_count * _PENDING.size])


def unanswered_threads() -> set[int]:
    """Returns the callers of the requests that are read, and not answered yet."""
    return {thread for _, _, thread, *_ in _pending()}


class UnansweredRequest(NamedTuple):
    tree: str
    operation: str
    thread: int
    uid: int
    age_ns: int


class RequestCounts:
    """The counts of this process's mount. The root directory counts as the tree "/"."""

    def __init__(self, inodes: MountInodes) -> None:
        """Call it when the mount has its trees and its root, and before its first request."""
        trees = inodes.trees[:_TREES]
        self._trees = ["/", *(tree.name for tree in trees[1:])]
        _counts.bounds_ns[:] = BOUNDS_NS
        for row, tree in enumerate(trees):
            _counts.tree_of[inodes.numbers[id(tree)] >> INO_BITS] = row
            if tree is inodes.root[0]:
                _counts.tree_of[0] = row  # the mount's root is inode 1, whatever its tree

    def tree_of(self, inode: int) -> str:
        return self._trees[int(_counts.tree_of[inode >> INO_BITS])]

    def timings(self) -> Timings:
        """Returns a histogram for each tree and operation that has had a request."""
        timings: Timings = {}
        for tree, rows in zip(self._trees, _counts.words, strict=False):
            for operation, words in zip(OPERATIONS, rows, strict=True):
                if words[1]:  # the sum of the durations, as in `Histogram`
                    key = "fuse", tree, operation
                    timings[key] = timings.get(key, Histogram()) + Histogram(words[:])
        return timings

    def unanswered(self) -> list[UnansweredRequest]:
        now_ns = time.monotonic_ns()
        return [
            UnansweredRequest(self._trees[tree], OPERATIONS[opcode], thread, uid, now_ns - began_ns)
            for _, began_ns, thread, uid, tree, opcode in _pending()
        ]

    def observe(
        self, on_request: Callable[[bytes], None], on_reply: Callable[[int, int, int, int, int, int], None]
    ) -> None:
        """Reports each request that takes a reply, until `stop_observing`. The callbacks run in the midst
        of other code, so they must not raise, and may only take notes.

        `on_request` gets the request's first bytes. `on_reply` gets its id, the errno, whether that counts
        as an error, the duration in nanoseconds, and the payload's size and first word.
        """
        _counts.on_request = _OnRequest(lambda address, size: on_request(ctypes.string_at(address, size)))
        _counts.on_reply = _OnReply(on_reply)

    def stop_observing(self) -> None:
        _counts.on_request, _counts.on_reply = _OnRequest(), _OnReply()
