"""The names that O_EXCL has *reserved*, since a new secret is stored only at its close.

A reservation is an flock(2) lock of the creator's open file, under a number that no program can lock. So it
lasts as those do: the daemon's successor keeps it, and a client reclaims it at its next member. A file that
has lost its reservation stores nothing, because another creator may have come and gone.
"""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from aspenfs import errors
from aspenfs.file_locks.manager import Locks
from aspenfs.file_locks.parking import with_tag
from aspenfs.vfs.locks.table import END_MAX, Lock


class Reservation(NamedTuple):
    """`times_lost` is the lock manager's count at the grant."""

    number: int
    owner: int
    times_lost: int


def decode_reservation(fields: Iterable[Any]) -> Reservation:
    return Reservation(*fields)


class Reservations:
    """The reservations of one tree. `held` has them by handle."""

    client_id = tag = 0  # of a client's tree: the same at each member

    def __init__(self, manager: Locks, held: dict[int, Reservation], new_handle: Callable[[], int]) -> None:
        self._manager = manager
        self.held = held
        self._new_handle = new_handle

    def for_client(self) -> Reservations:
        return Reservations(self._manager, {}, self._new_handle)

    def _lock(self, handle: int, pid: int = 0) -> Lock:
        return with_tag(Lock(0, self.client_id or handle, True, True, 0, END_MAX, handle, pid, 0), self.tag)

    def _keep(self, number: int, lock: Lock) -> None:
        for former in [handle for handle, held in self.held.items() if held[:2] == (number, lock.owner)]:
            del self.held[former]  # a client has repeated its call
        self.held[lock.handle] = Reservation(number, lock.owner, self._manager.host.times_lost)

    async def reserve(self, number: int, pid: int) -> int:
        """Reserves a name, and returns the handle that the new file must have. Raises AlreadyExists. Returns
        0 if this mount has no locks, or if a client repeats a call of its former member.
        """
        wanted = self._lock(self._new_handle(), pid)
        try:
            await self._manager.lock(number, wanted, waits=False, readable=_at_once)
        except errors.WouldBlock:
            holder = self._manager.blocking_lock(number, wanted)
            if self.client_id and holder and holder.owner == self.client_id:
                return 0
            raise errors.AlreadyExists(
                "the secret is already being created through another open file"
            ) from None
        except errors.NoLocks:
            return 0
        self._keep(number, wanted)
        return wanted.handle

    async def reclaim(self, number: int, handle: int) -> None:
        """Gives a client's reservation to its restored file. Raises LockLost if it has ended meanwhile."""
        if handle not in self.held:
            wanted = self._lock(handle)
            if await self._manager.reclaim(number, self.tag, [(wanted,)]) is None:
                raise errors.LockLost("another host may have created this secret meanwhile")
            self._keep(number, wanted)

    def check(self, handle: int) -> None:
        """Raises LockLost if an open file has lost its reservation."""
        if (held := self.held.get(handle)) and self._manager.host.has_lost_since(
            held.number, held.times_lost
        ):
            raise errors.LockLost("another host may have created this secret while this one was cut off")

    async def free(self, handle: int) -> None:
        """Ends the reservation of an open file, and leaves its other locks."""
        if held := self.held.pop(handle, None):
            await self._manager.unlock(held.number, self._lock(handle)._replace(owner=held.owner))

    def released(self, handle: int) -> None:
        """Ends the reservation of a file whose draft a crash has lost, at its RELEASE."""
        if held := self.held.pop(handle, None):
            self._manager.released(held.number, handle)


async def _at_once() -> None:
    """Needs no barrier: the former holder has stored its secret before the lock was granted."""
