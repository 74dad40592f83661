"""Handles the requests that other nodes send to the holder of a delegation (`recalls.py`).

A reply waits only for accepted changes, never for a call that is itself waiting for another node. So two
nodes that recall from each other do not deadlock. Each request runs in a task of its own, and the reply is
BUSY if that takes long, so that the requester can distinguish a slow holder from a hung one.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

from aspenfs import errors, limits
from aspenfs.features.files.core.delegations import grants
from aspenfs.features.files.core.delegations.grants import OwnGrants
from aspenfs.features.files.core.delegations.policy import DelegationPolicy
from aspenfs.features.files.core.delegations.recalls import COMMIT, LEAVE, RECALL, SENDING
from aspenfs.features.files.core.ports import VolumePort
from aspenfs.file_locks.ports import BUSY, DONE, FAILED, LIST_LOCKS, RECALL_LOCKS
from aspenfs.seams import PeerRequests

_TURN_S: Final = 0.02  # an inode that was taken after conflicts is kept so long, for the change
_COUNTED_INODES_MAX: Final = 10_000  # for which reads by other nodes are counted; then all counts start anew


class DelegationsPort(Protocol):
    """The part of `Delegations` that `RecallHandler` uses."""

    own: OwnGrants
    policy: DelegationPolicy

    def holds(self, ino: int) -> bool: ...
    def is_under_way(self, ino: int) -> bool: ...
    async def wait_committed(self) -> None: ...
    async def wait_all_committed(self, inodes: Iterable[int]) -> None: ...
    async def release(self, number: int, inodes: Sequence[int]) -> None: ...
    async def end_closed(self) -> None: ...


class LocksPort(Protocol):
    """The part of `Locks` that `RecallHandler` uses."""

    async def give_back(self, ino: int) -> None: ...
    def delegated_rows(self) -> list[tuple[int, bytes]]: ...


class RecallHandler:
    """Serves the requests of other nodes that `recalls.py` names. `recalls` counts the recalls received."""

    def __init__(self, volume: VolumePort, delegations: DelegationsPort) -> None:
        self._volume = volume
        self._store = volume.store
        self._delegations = delegations
        self._own = delegations.own
        self._policy = delegations.policy
        self._reads: dict[int, int] = {}  # inode -> COMMIT requests in a row that found nothing to commit
        self._peers: PeerRequests | None = None
        self.recalls = 0

    def register(self, peers: PeerRequests) -> None:
        peers.handle(RECALL, self.answer_recall)
        peers.handle(COMMIT, self.answer_commit)
        peers.handle(LEAVE, self.answer_leave)
        peers.handle(SENDING, self.answer_sending)
        self._peers = peers

    def serve_locks(self, locks: LocksPort) -> None:
        """Serves the requests about lock delegations too, if this node has peers."""

        async def recall(sender: int, ino: Any) -> int:
            if type(ino) is not int or not 0 < ino < 1 << 63:
                raise errors.InvalidArgument("a lock recall must name a file")
            self.recalls += 1
            return await self._in_time(partial(locks.give_back, ino))

        async def list_locks(sender: int, body: Any) -> list[tuple[int, bytes]]:
            return locks.delegated_rows()

        if self._peers is not None:
            self._peers.handle(RECALL_LOCKS, recall)
            self._peers.handle(LIST_LOCKS, list_locks)

    async def answer_recall(self, sender: int, body: Any) -> int:
        """Releases the requested inodes. Replies DONE once that is committed, after all their changes."""
        number, inodes = _parse(body)
        if not self._has(number):
            return FAILED
        self.recalls += 1
        self._policy.note_recalled(inodes)
        use = self._own.open.get(number)
        if use is not None:
            use.recalled.update(inodes[:1])  # a request counts once, however many inodes it names
            if len(use.recalled) >= limits.GRANT_RECALLS_MAX:
                self._own.close(number)
                self._policy.back_off()
        return await self._in_time(partial(self._release, number, inodes))

    async def answer_commit(self, sender: int, body: Any) -> int:
        """Commits the changes accepted on the requested inodes, or on all for none, and then replies DONE."""
        number, inodes = _parse(body)
        if not self._has(number):
            return FAILED
        delegations = self._delegations
        use = self._own.open.get(number)
        if not inodes:
            return await self._in_time(delegations.wait_committed)
        if any(map(delegations.is_under_way, inodes)):
            for ino in inodes:
                self._reads.pop(ino, None)
            return await self._in_time(partial(delegations.wait_all_committed, inodes))
        if use is not None:
            # Nothing was to commit. If that happens often, the delegation only slows other nodes' reads.
            use.reads += 1
            if use.reads >= limits.GRANT_READS_MAX:
                self._own.close(number)
                self.spawn(delegations.end_closed)
            elif popular := self._count_reads(inodes):
                self.spawn(partial(self._release, number, popular))
        return DONE

    async def answer_leave(self, sender: int, body: Any) -> int:
        """Prepares this node's removal: commits its changes while it can, and accepts no more early."""
        self._policy.pause(limits.GRANT_IDLE_MS)
        self._own.close_all()
        await self._delegations.wait_committed()
        return DONE

    async def answer_sending(self, sender: int, body: Any) -> int:
        """Replies BUSY while accepted changes are on their way, which postpones a revocation by force."""
        return BUSY if self._store.ahead.is_sending else DONE

    def _has(self, number: int) -> bool:
        grant = grants.read(self._store, number)
        return grant is not None and self._own.is_own(grant)

    def _count_reads(self, inodes: Sequence[int]) -> list[int]:
        """Counts a read of each inode; returns those that are read often enough to be released."""
        if len(self._reads) > _COUNTED_INODES_MAX:
            self._reads = {}
        reads = self._reads
        for ino in inodes:
            reads[ino] = reads.get(ino, 0) + 1
        return [ino for ino in inodes if reads[ino] % limits.GRANT_READS_MAX == 0]

    async def _release(self, number: int, inodes: Sequence[int]) -> None:
        """Gives up these inodes of a grant, or the whole grant if they are many or the disk is full."""
        tasks = self._volume.tasks
        if tasks is not None and any(map(self._policy.is_losing, inodes)):
            await self._store.barrier(inodes)
            await tasks.wait(tasks.event(), _TURN_S)
        if number in self._own.open and len(inodes) <= limits.NEIGHBOURS_MAX:
            with suppress(errors.NoSpace):  # a full disk still allows deletions, such as that of the grant
                await self._delegations.release(number, inodes)
                return
        self._own.close(number)
        await self._delegations.end_closed()

    async def _in_time(self, work: Callable[[], Awaitable[None]]) -> int:
        """Starts `work` in a task, and returns DONE, FAILED or BUSY before the request times out.

        A node without uncommitted changes replies FAILED instead of BUSY, since a revocation loses nothing.
        """
        tasks = self._volume.tasks
        assert tasks is not None  # a volume with peers has tasks
        answer = BUSY
        ended = tasks.event()

        async def run() -> None:
            nonlocal answer
            try:
                await work()
                answer = DONE
            except errors.AspenError:
                answer = FAILED
            ended.set()

        tasks.spawn(run)
        await tasks.wait(ended, limits.RECALL_REQUEST_MS / 2000)  # half of it, in seconds
        ahead = self._store.ahead
        return FAILED if answer == BUSY and ahead.settled == ahead.position else answer

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        """Runs `work` in the background and ignores its errors; a later round or request repeats it."""

        async def run() -> None:
            with suppress(errors.AspenError):
                await work()

        assert self._volume.tasks is not None  # a volume with peers has tasks
        self._volume.tasks.spawn(run)


def _parse(body: Any) -> tuple[int, Sequence[int]]:
    """Returns the delegation id and the inodes in a request's body. Raises InvalidArgument."""
    match body:
        case (number, [*inodes]) if all(type(n) is int and 0 < n < 1 << 48 for n in (number, *inodes)):
            return number, inodes
    raise errors.InvalidArgument("a delegation request must name a grant and a list of inodes")
