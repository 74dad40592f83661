"""Recognises the requests of an echo process without root, which cannot take the reserved group.

Such a request differs from a program's only by its pid, and must never be carried out. So the pid is in the
ledger from before a call begins, and stays there until the process can have no request left. A successor then
also recognises those that a crash has left in a slot or in the kernel's queue.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from aspenfs.fuse import tap
from aspenfs.host.processes import descendants


class EchoPids:
    """The echo processes that may have a request. While there is any, the tap shows Python all requests.

    `table` is the ledger's, and maps the pid of each to its start time, since a pid is used again.
    """

    def __init__(self, table: dict[int, int | None]) -> None:
        self._table = table
        self._caller: int | None = None  # the pid of the present call
        self.drop_ended()

    def __contains__(self, pid: object) -> bool:
        return pid in self._table

    @contextmanager
    def calling(self, pid: int) -> Iterator[None]:
        """Lists a process while it makes a call.

        If the block raises, the call may still be under way, so the process stays until `drop_ended`.
        """
        self._table[pid] = descendants.start_time(pid)
        self._caller = pid
        tap.take_all(True)
        try:
            yield
        finally:
            self._caller = None
        del self._table[pid]
        tap.take_all(bool(self._table))

    def drop_ended(self) -> None:
        """Drops the processes that have ended. Even a killed one lasts until its request is answered."""
        for pid, start_time in list(self._table.items()):
            has_ended = start_time is None or descendants.start_time(pid) != start_time
            if has_ended and pid != self._caller:
                del self._table[pid]
        tap.take_all(bool(self._table))
