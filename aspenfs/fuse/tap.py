"""Raw FUSE requests: reading the one in hand, answering some here, changing words of libfuse's replies.

pyfuse3 carries neither every request nor every field of those that it carries. `tap.c` gives its session
documented custom I/O functions of libfuse, through which each request and reply passes. Import this module
before pyfuse3 (`aspenfs/fuse/__init__.py` does). docs/adr/0017 says why it is built so.

Layouts and opcodes are those of linux/fuse.h, in native byte order. All functions are called in the thread
that runs `pyfuse3.main`.
"""

import contextlib
import ctypes
import os
import select
import struct
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, Final, NamedTuple

from aspenfs import errors

_LIBRARY: Final = Path(__file__).with_name("libtap.so")
_HEADER: Final = struct.Struct("=IIQQIIIHH")
_OUT_HEADER: Final = struct.Struct("=IiQ")
_INVAL_INODE_OUT: Final = struct.Struct("=Qqq")  # inode, offset, length
_NOTIFY_INVAL_INODE: Final = 2
ARGUMENTS: Final = _HEADER.size  # where a request's arguments begin


class Header(NamedTuple):
    """struct fuse_in_header."""

    length: int
    opcode: int
    unique: int
    inode: int
    uid: int
    gid: int
    pid: int
    extensions: int
    padding: int


Taker = Callable[[Header, bytes], bool]  # of a request's header and arguments: whether it answers


class TapError(errors.AspenError):
    """The tap cannot be loaded, or pyfuse3 mounted without it."""

    errno = 5


def _load() -> ctypes.CDLL:
    try:
        return ctypes.CDLL(str(_LIBRARY), mode=ctypes.RTLD_GLOBAL)
    except OSError as error:
        raise ImportError(
            f"aspenfs is not installed whole, its compiled part does not load: {error}\n"
            "next step: in a checkout, run tools/up --install; elsewhere, install aspenfs again with pip"
        ) from error


_library: Final = _load()
_library.tap_patch.argtypes = ctypes.c_uint64, ctypes.c_uint32, ctypes.c_uint32, ctypes.c_uint32
_Function: Final = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t)
_library.tap_take.argtypes = _Function, ctypes.c_uint64
_library.tap_take.restype = None
_head: Final = memoryview((ctypes.c_ubyte * 128).in_dll(_library, "tap_head")).cast("B")
_unique: Final = ctypes.c_uint64.from_buffer(_head, 8)
_fd: Final = ctypes.c_int.in_dll(_library, "tap_fd")
_taker: Any = None  # the library keeps its address


# --- mounting ---


def reset() -> None:
    """Before `pyfuse3.init`."""
    _fd.value = -1


def check() -> None:
    """After `pyfuse3.init`: TapError unless requests pass through the tap."""
    if _fd.value < 0:
        raise TapError(
            "pyfuse3 mounted past aspenfs's tap, so locks and synced writes would not work: pyfuse3 was "
            "loaded before aspenfs.fuse, or links libfuse statically; install aspenfs again with pip"
        )


def is_connected() -> bool:
    """False once the kernel has ended the connection, as for `umount -f`."""
    device = select.poll()
    device.register(_fd.value, select.POLLERR)
    return not device.poll(0)


# --- the request in hand ---
# It is that of the handler which runs now, until the handler awaits something for the first time.


def header() -> Header:
    return Header._make(_HEADER.unpack_from(_head))


def unique() -> int:
    """The number by which its reply names the request."""
    return _unique.value


def arguments(layout: struct.Struct) -> tuple[Any, ...]:
    """The request's arguments, of which 88 bytes can be read."""
    return layout.unpack_from(_head, ARGUMENTS)


def patch(unique: int, offset: int, set_bits: int, clear_bits: int = 0) -> None:
    """Changes the 32-bit word at `offset` of the coming reply's payload, unless that is an error. Call it
    right before the reply, with no await in between."""
    if _library.tap_patch(unique, offset, set_bits, clear_bits):
        raise TapError("replies that were to be changed were never sent")


# --- requests that are answered here ---


def take(opcodes: Collection[int], function: Taker) -> None:
    """From now on `function` sees each request with one of `opcodes` first. It must not raise."""
    global _taker

    def taker(address: int, size: int) -> int:
        request = ctypes.string_at(address, size)
        return function(Header._make(_HEADER.unpack_from(request)), request[ARGUMENTS:])

    _taker = _Function(taker)
    _library.tap_take(_taker, sum(1 << opcode for opcode in set(opcodes)))


def reply(unique: int, payload: bytes = b"", error: int = 0) -> None:
    """Answers a request that was taken, with an errno if `error` is not 0. Nothing happens if its caller is
    gone."""
    with contextlib.suppress(FileNotFoundError):
        os.write(_fd.value, _OUT_HEADER.pack(_OUT_HEADER.size + len(payload), -error, unique) + payload)


# --- notifications ---


def drop_pages(inode: int, start: int, end: int) -> None:
    """Makes the kernel forget a file's attributes and its pages of [start, end). Pages that a mapping has
    written to come as WRITEs first, and this returns when they are answered: call it in a thread."""
    payload = _INVAL_INODE_OUT.pack(inode, start, end - start)
    header = _OUT_HEADER.pack(_OUT_HEADER.size + len(payload), _NOTIFY_INVAL_INODE, 0)
    with contextlib.suppress(FileNotFoundError):  # the kernel does not know the inode
        os.write(_fd.value, header + payload)
