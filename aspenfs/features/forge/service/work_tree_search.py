"""A child process that looks for files of git in a caller's work tree, with the caller's rights.

The daemon cannot do that itself, since the work tree may be on its own mount.
"""

import hashlib
import marshal
import os
import stat
import sys
from collections.abc import Collection
from typing import Final

from aspenfs.host.callers import enter_directory_of

_COMPARED_BYTES_MAX: Final = 64 << 20  # of a larger file, the name is evidence enough
_POINTER: Final = b"version https://git-lfs.github.com/spec/v1\noid sha256:%b\nsize %d\n"


def _is_checked_out(path: bytes, blobs: Collection[bytes]) -> bool:
    """Whether the file is one of these blobs, also with CRLF or as the content of an LFS pointer."""
    try:
        found = os.lstat(path)
        if stat.S_ISLNK(found.st_mode):
            content = os.readlink(path)
        elif stat.S_ISREG(found.st_mode) and found.st_size <= _COMPARED_BYTES_MAX:
            with open(path, "rb") as file:
                content = file.read(found.st_size)
        else:
            return stat.S_ISREG(found.st_mode)
    except OSError:
        return os.path.lexists(path)
    pointer = _POINTER % (hashlib.sha256(content).hexdigest().encode(), len(content))
    return any(
        hashlib.sha1(b"blob %d\0%b" % (len(one), one), usedforsecurity=False).hexdigest().encode() in blobs
        for one in (content, content.replace(b"\r\n", b"\n"), pointer)
    )


def main() -> None:
    """Reads the blobs by path, and prints the paths that it finds. Git runs in the top of its work tree."""
    files = marshal.load(sys.stdin.buffer)
    if not enter_directory_of(*map(int, sys.argv[1:])):
        sys.exit(1)
    sys.stdout.buffer.writelines(path + b"\0" for path in sorted(files) if _is_checked_out(path, files[path]))
