"""The processes that make a sequence's calls. This file is their program, and imports nothing of the project.

Each process has a socket, on which it gets a call with its directory, and returns the result or the errno.
Descriptors have the numbers of the sequence, once for each directory.
"""

import ctypes
import errno
import fcntl
import marshal
import os
import sys

MESSAGE_BYTES_MAX = 1 << 16
_AT_FDCWD = -100
_libc = ctypes.CDLL(None, use_errno=True)


def _rename(source, target, flags):
    if _libc.renameat2(_AT_FDCWD, source.encode(), _AT_FDCWD, target.encode(), flags):
        raise OSError(ctypes.get_errno(), "renameat2")


def _cat(path):
    with open(path, "rb") as file:
        return file.read()


def _stat(file):
    found = os.stat(file)
    return found.st_size, found.st_mode & 0o777


ON_PATHS = {
    "cat": _cat,
    "stat": _stat,
    "truncate": os.truncate,
    "chmod": os.chmod,
    "unlink": os.unlink,
    "link": os.link,
    "rename": _rename,
    "list": lambda path: sorted(os.listdir(path)),
}
ON_DESCRIPTORS = {
    "write": os.write,
    "pwrite": os.pwrite,
    "ftruncate": os.ftruncate,
    "fchmod": os.chmod,
    "futimens": os.utime,
    "read": lambda descriptor: os.pread(descriptor, MESSAGE_BYTES_MAX // 2, 0),
    "fstat": _stat,
    "seek_end": lambda descriptor: os.lseek(descriptor, 0, os.SEEK_END),
    "flock": lambda descriptor, kind: fcntl.flock(descriptor, kind | fcntl.LOCK_NB),
    "lockf": lambda descriptor, kind, count: fcntl.lockf(
        descriptor, kind if kind == fcntl.LOCK_UN else kind | fcntl.LOCK_NB, count
    ),
    "fsync": os.fsync,
    "fdatasync": os.fdatasync,
}


def _call(descriptors, top, kind, first, *rest):
    if kind == "enter":  # a walk of the whole path would be most of each call's cost
        descriptors[top, "."] = os.open(top, os.O_PATH)
        return None
    if kind == "open" or kind in ON_PATHS:
        os.fchdir(descriptors[top, "."])
    if kind in ON_PATHS:
        return ON_PATHS[kind](first, *rest)
    if kind in ON_DESCRIPTORS:
        return ON_DESCRIPTORS[kind](descriptors[top, first], *rest)
    if kind == "open":
        flags, mode, number = rest
        descriptors[top, number] = os.open(first, flags, mode)
        os.set_inheritable(descriptors[top, number], not flags & os.O_CLOEXEC)
    elif kind == "dup":
        descriptors[top, rest[0]] = fcntl.fcntl(descriptors[top, first], fcntl.F_DUPFD, 0)
    else:
        os.close(descriptors.pop((top, first), -1))
    return None


def main(sockets):
    own, descriptors, children = sockets[0], {}, {}
    os.umask(0)
    while message := os.read(own, MESSAGE_BYTES_MAX):
        top, kind, *arguments = marshal.loads(message)
        result = None
        if kind == "exit":
            break
        if kind == "fork":
            children[arguments[0]] = os.fork()
            if not children[arguments[0]]:
                own = sockets[arguments[0]]
                continue
        elif kind == "wait":
            os.waitpid(children.pop(arguments[0]), 0)
        else:
            try:
                result = _call(descriptors, top, kind, *arguments)
            except OSError as error:
                result = errno.errorcode[error.errno]
        os.write(own, marshal.dumps(result))
    os._exit(0)


if __name__ == "__main__":
    main([int(number) for number in sys.argv[1:]])
