"""Bounds what the clients of the users' socket hold of the node: each uid by itself, and all together.

Not here: leases, which are in the replicated state (`features/kv/service/user_leases.py`).
"""

from collections import Counter
from typing import Final

import trio

from aspenfs import errors
from aspenfs.limits import KIB, MIB, TXN_BYTES_MAX

CONNECTIONS_MAX: Final = 1_024  # of all users
USER_CONNECTIONS_MAX: Final = 64
REQUESTS_MAX: Final = 16  # under way on one connection, watches among them
REQUEST_BYTES_MAX: Final = 64 * MIB  # of the requests of all users that are being read or run
USER_REQUEST_BYTES_MAX: Final = 16 * MIB
FRAME_BYTES_MAX: Final = TXN_BYTES_MAX + 64 * KIB  # the largest transaction, with the names of its fields
FRAME_ITEMS_MAX: Final = 65_536  # of all arrays and maps in a frame; a full batch of messages has fewer
ITEM_BYTES: Final = 100  # of memory for one decoded item, about


class Allowance:
    """Counts one resource by uid. `what` names it in the refusal."""

    def __init__(self, what: str, user_max: int, total_max: int) -> None:
        self._what = what
        self._user_max = user_max
        self._total_max = total_max
        self.held = Counter[int]()
        self.total = self.refused_count = 0

    def take(self, uid: int, amount: int) -> None:
        """Adds to what a user holds. Raises Overloaded if that would pass a bound."""
        if self.held[uid] + amount > self._user_max:
            cause = f"uid {uid} cannot have more than {self._user_max} {self._what} on this node"
        elif self.total + amount > self._total_max:
            cause = f"all users together cannot have more than {self._total_max} {self._what} on this node"
        else:
            self.held[uid] += amount
            self.total += amount
            return
        self.refused_count += 1
        raise errors.Overloaded(cause)

    def give_back(self, uid: int, amount: int) -> None:
        self.held[uid] -= amount
        self.total -= amount
        if not self.held[uid]:
            del self.held[uid]


class UserShares:
    """What all connections of the users' socket share. A user gets at most a quarter of `connections_max`."""

    def __init__(self, connections_max: int) -> None:
        user_max = min(USER_CONNECTIONS_MAX, max(1, connections_max // 4))
        self.connections = Allowance("connections", user_max, connections_max)
        self.memory = Allowance("bytes of requests", USER_REQUEST_BYTES_MAX, REQUEST_BYTES_MAX)
        self._queues: dict[int, trio.StrictFIFOLock] = {}
        self._turn = trio.StrictFIFOLock()

    async def wait_turn(self, uid: int) -> None:
        """Returns to one caller in each pass of the event loop, and to the users in rotation.

        Raft runs in the same loop, so the work of thousands of requests must not fall into one pass.
        """
        queue = self._queues.setdefault(uid, trio.StrictFIFOLock())
        try:
            async with queue, self._turn:
                pass
        finally:
            if not queue.locked():
                self._queues.pop(uid, None)


class ConnectionShare:
    """The part of one connection in its user's allowance of memory."""

    def __init__(self, shares: UserShares, uid: int) -> None:
        self._shares = shares
        self._uid = uid
        self._held = 0

    def hold(self, size: int) -> None:
        """Counts `size` bytes until `release` or `close`. Raises Overloaded."""
        self._shares.memory.take(self._uid, size)
        self._held += size

    def release(self, size: int) -> None:
        self._shares.memory.give_back(self._uid, size)
        self._held -= size

    def close(self) -> None:
        self.release(self._held)

    async def wait_turn(self) -> None:
        await self._shares.wait_turn(self._uid)
