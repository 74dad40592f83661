"""What a process of the lock tests does, on a host of its own: `python locking.py WHAT PATH ...`.

count KIND PATH TIMES     adds 1 to the number in a file, so often, each time under a lock of that kind
hold KIND PATH            locks, says `locked`, writes each line that it reads (0: cuts the file to
                          nothing), says what came of it
sqlite PATH TIMES         the same as count, in a database
keep PATH                 locks and unlocks until its host keeps the lock, says `kept`, and goes on with
                          that; takes (`lock`) and releases (`unlock`) a flock meanwhile, and says `done`
circle FIRST SECOND       locks one file, says so, reads a line, and locks the other one
"""

import errno
import fcntl
import os
import select
import sqlite3
import struct
import sys
from contextlib import closing

F_OFD_SETLKW = 38
KINDS = ("flock", "fcntl", "ofd")


def lock(kind: str, file: int, operation: int) -> None:
    if kind == "flock":
        fcntl.flock(file, operation)
    elif kind == "fcntl":
        fcntl.lockf(file, operation)
    else:
        wanted = fcntl.F_UNLCK if operation == fcntl.LOCK_UN else fcntl.F_WRLCK
        fcntl.fcntl(file, F_OFD_SETLKW, struct.pack("hhqqi", wanted, os.SEEK_SET, 0, 0, 0))


def count(kind: str, path: str, times: str) -> None:
    file = os.open(path, os.O_RDWR)
    for _ in range(int(times)):
        lock(kind, file, fcntl.LOCK_EX)
        number = int(os.pread(file, 100, 0)) + 1
        os.pwrite(file, b"%d" % number, 0)
        lock(kind, file, fcntl.LOCK_UN)
    os.close(file)


def hold(kind: str, path: str) -> None:
    file = os.open(path, os.O_RDWR)
    lock(kind, file, fcntl.LOCK_EX)
    print("locked", flush=True)
    for line in sys.stdin:
        try:
            if line == "0\n":
                os.ftruncate(file, 0)
            else:
                os.pwrite(file, line.encode(), 0)
            os.fsync(file)
            print("written", flush=True)
        except OSError as error:
            print(errno.errorcode[error.errno or 0], flush=True)


def keep(path: str) -> None:
    file = os.open(path, os.O_RDWR)

    def lock_often(times: int) -> None:
        for _ in range(times):
            fcntl.lockf(file, fcntl.LOCK_EX)
            fcntl.lockf(file, fcntl.LOCK_UN)

    lock_often(200)
    print("kept", flush=True)
    while True:
        if select.select([sys.stdin], [], [], 0.2)[0]:
            lock_often(10)
            fcntl.flock(file, fcntl.LOCK_EX if sys.stdin.readline() == "lock\n" else fcntl.LOCK_UN)
            print("done", flush=True)
        lock_often(1)


def sqlite(path: str, times: str) -> None:
    with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as database:
        for _ in range(int(times)):
            database.execute("begin immediate")
            database.execute("update counter set n = n + 1")
            database.execute("insert into log values (hex(randomblob(100)))")
            database.execute("commit")


def circle(first: str, second: str) -> None:
    files = [os.open(path, os.O_RDWR) for path in (first, second)]
    fcntl.lockf(files[0], fcntl.LOCK_EX)
    print("locked", flush=True)
    sys.stdin.readline()
    try:
        fcntl.lockf(files[1], fcntl.LOCK_EX)
        print("both", flush=True)
    except OSError as error:
        print(errno.errorcode[error.errno or 0], flush=True)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
