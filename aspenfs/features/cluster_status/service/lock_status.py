"""Builds the content of `cluster/locks`: the held file locks and the waiting requests."""

from collections.abc import Callable, Mapping
from typing import Any

from aspenfs.file_locks.delegations import is_delegation
from aspenfs.file_locks.manager import Locks
from aspenfs.formats.display import utc
from aspenfs.vfs.inodes import INO_BITS
from aspenfs.vfs.locks.table import END_MAX, Lock, Table


class LockStatus:
    """The rows of `cluster/locks`, with what the holders of lock delegations answered at the last `fetch`."""

    def __init__(
        self, locks: Locks, inode_of: Callable[[int], int], names: Callable[[], Mapping[int, str]]
    ) -> None:
        self._locks = locks
        self._inode_of = inode_of
        self._names = names
        self._answers: Mapping[tuple[int, int], Table] = {}
        self._numbers: dict[int, int] = {}  # the inode numbers of locked keys

    async def fetch(self) -> None:
        self._answers = await self._locks.ask_holders()
        locked = {ino for ino, _ in self._locks.all(self._answers) if ino >> INO_BITS}
        numbers = {ino: self._numbers.get(ino, ino) for ino in locked}
        for numberer in self._locks.numberers:
            numbers |= await numberer(locked - self._numbers.keys())
        self._numbers = numbers

    def rows(self) -> list[Mapping[str, Any]]:
        rows = lock_status_rows(self._locks, self._inode_of, self._names(), self._answers)
        return [{**row, "inode": self._numbers.get(row["inode"], row["inode"])} for row in rows]


def lock_status_rows(
    locks: Locks,
    inode_of: Callable[[int], int],
    names: Mapping[int, str],
    answers: Mapping[tuple[int, int], Table] | None = None,
) -> list[Mapping[str, Any]]:
    """Returns one row per lock or waiting request, ordered by file.

    `inode_of` converts an inode of files/ to the number that `ls -i` shows, and `names` maps node ids to
    names. `answers` are those of `Locks.ask_holders`.
    """
    rows: list[Mapping[str, Any]] = []
    for ino, lock in locks.all(answers):
        if is_delegation(lock):
            state = "kept"
            kind = "any"
        else:
            state = "waits" if lock.turn else "held"
            kind = "flock" if lock.is_flock else "fcntl"
        unnamed_host = f"node {lock.host}" if lock.host else "client"
        rows.append(
            {
                "inode": ino if ino >> INO_BITS else inode_of(ino),  # those of keys are whole already
                "host": names.get(lock.host, unnamed_host),
                "pid": lock.pid,
                "state": state,
                "kind": kind,
                "mode": "exclusive" if lock.is_exclusive else "shared",
                "bytes": _range(lock),
                "since": utc(lock.since),
            }
        )
    return rows


def _range(lock: Lock) -> str:
    if lock.end == END_MAX:
        return f"{lock.start}-" if lock.start else "all"
    return f"{lock.start}-{lock.end}"
