"""The receiving side of a state transfer: fetches a state into `state.new`, and installs it as `state`.

The rows arrive in blocks; the next is fetched while one is written. A broken connection costs one block: the
transfer resumes after the last key. If the sender has dropped the transfer, or is unreachable for
RESUME_SECONDS, it starts over with the current leader. A fetched state has no effect before `install`.

Belongs here: fetching, checking, installing. Not here: what the running node does with its applier, its
readers and the Raft core meanwhile (`cluster/store/replacement.py`), the steps of the swap
(`host/state_directory/state_swap.py`).
"""

import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio
from blake3 import blake3

from aspenfs.cluster.state import quarantine
from aspenfs.cluster.state.database import MAP_BYTES, StateDb
from aspenfs.cluster.transfer.blocks import finish_load
from aspenfs.cluster.transfer.server import DIGEST
from aspenfs.cluster.wal.log import Wal
from aspenfs.errors import AspenError, Corrupt, InvalidArgument
from aspenfs.host.disk import RealDisk
from aspenfs.host.state_directory import state_swap
from aspenfs.limits import TRANSFER_BLOCK_BYTES
from aspenfs.seams import PeerRequests
from aspenfs.state_machine import rows

logger = logging.getLogger(__name__)


RESUME_SECONDS: Final = 20.0  # a sender that does not answer for so long is given up
_REQUEST_SECONDS: Final = 15.0
PAUSE_SECONDS: Final = 0.5  # before asking again
_CLOSE_SECONDS: Final = 0.5
_DAMAGED_MAX: Final = 3  # fetches in a row whose digests did not match


class FetchedState(NamedTuple):
    """Describes a complete, durable state in `state.new`. `configuration` is None if its node was alone."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs
    term: int
    configuration: bytes | None
    digest: bytes
    rows: int
    bytes: int  # of rows


class StateTransferProgress(NamedTuple):
    """The progress of a state transfer from node `source`. The totals are estimates."""

    source: int
    index: int  # type: ignore[assignment]
    rows: int
    rows_total: int
    bytes: int
    bytes_total: int


class _Gone(Exception):
    """The state transfer cannot be continued, and must start over."""


class _Source(NamedTuple):
    """A transfer that a sender has opened, and the state that it offers."""

    node: int
    id: bytes  # names the transfer in later requests
    index: int  # type: ignore[assignment]
    term: int
    configuration: bytes | None
    rows: int
    bytes: int


class _Block(NamedTuple):
    rows: bytes  # packed
    last: bytes  # the key after which the next block begins
    digest: bytes  # of the rows of all blocks up to this one
    end: bool  # no block follows


_Outbox = trio.MemorySendChannel[_Block]


class StateTransferClient:
    """Fetches states for the node in `directory`. One fetch at a time."""

    def __init__(
        self,
        peers: PeerRequests,
        directory: Path,
        *,
        map_bytes: int = MAP_BYTES,
        block_bytes: int = TRANSFER_BLOCK_BYTES,
        resume_s: float = RESUME_SECONDS,
        pause_s: float = PAUSE_SECONDS,
        seals: Callable[[], bool] = lambda: True,
    ) -> None:
        """`seals()` returns whether the new state database stores checksums of its values."""
        self._peers = peers
        self._directory = directory
        self._map_bytes = map_bytes
        self._block_bytes = block_bytes
        self._resume_s = resume_s
        self._pause_s = pause_s
        self._path = directory / (state_swap.STATE_DIRECTORY + state_swap.NEW)
        self._seals = seals

    async def fetch(
        self,
        leader: Callable[[], int],
        min_index: int,
        progress: Callable[[StateTransferProgress], object] = lambda _: None,
    ) -> FetchedState:
        """Fetches a state of at least `min_index` from node `leader()`, which is 0 while none is known.

        Retries until it succeeds; a failure or cancellation leaves no files. Raises NoSpace or StorageError
        for the local disk, Corrupt if several attempts brought damaged data.
        """
        damaged = 0
        try:
            while True:
                try:
                    source = await self._open(leader, min_index)
                    return await self._pull(source, leader, progress)
                except _Gone as error:
                    logger.info("a state transfer was lost on its way: %s", error)
                except Corrupt as error:
                    damaged += 1
                    logger.warning("a state transfer was damaged in transit: %s", error)
                    if damaged == _DAMAGED_MAX:
                        raise
                await trio.sleep(self._pause_s)
        except BaseException:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(self.discard)
            raise

    def discard(self) -> None:
        """Deletes `state.new`. Blocks."""
        state_swap.remove_tree(RealDisk(self._directory), self._path.name)

    async def _open(self, leader: Callable[[], int], min_index: int) -> _Source:
        """Asks the current leader again and again, until it opens a transfer."""
        while True:
            node = leader()
            if node:
                try:
                    answer = await self._peers.request(
                        node, "snapshot.open", {"index": min_index}, timeout_s=_REQUEST_SECONDS
                    )
                except AspenError as error:
                    why = str(error)
                else:
                    why = _reason_in(answer, "refused")
                    if not why:
                        return _source(node, answer, min_index)
                logger.info("node=%d has no state transfer for us: %s", node, why)
            await trio.sleep(self._pause_s)

    async def _pull(
        self, source: _Source, leader: Callable[[], int], progress: Callable[[StateTransferProgress], object]
    ) -> FetchedState:
        """Loads all blocks of a transfer into `state.new`, verifies that state, and makes it durable."""
        state = await trio.to_thread.run_sync(self._create_empty_state)
        try:
            loader = _Loader(state)

            async def load(block: _Block) -> None:
                await trio.to_thread.run_sync(loader.add, block)
                progress(
                    StateTransferProgress(
                        source.node, source.index, loader.rows, source.rows, loader.bytes, source.bytes
                    )
                )

            await _run_pipeline(lambda outbox: self._read_all(source, leader, outbox), load)
            digest = loader.digest
            await trio.to_thread.run_sync(
                finish_load, state, source.index, source.term, source.configuration, digest
            )
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(state.close)
                await self._close(source)
        await trio.to_thread.run_sync(state_swap.sync_tree, RealDisk(self._directory), self._path.name)
        return FetchedState(
            source.index, source.term, source.configuration, digest, loader.rows, loader.bytes
        )

    def _create_empty_state(self) -> StateDb:
        self.discard()
        return StateDb(self._path, map_bytes=self._map_bytes, syncing=False, seals=self._seals())

    async def _read_all(self, source: _Source, leader: Callable[[], int], outbox: _Outbox) -> None:
        after = b""
        end = False
        while not end:
            block = await self._read(source, after, leader)
            await outbox.send(block)
            after = block.last
            end = block.end

    async def _read(self, source: _Source, after: bytes, leader: Callable[[], int]) -> _Block:
        """Requests the block after the key `after`, with retries. Raises _Gone if the transfer is lost."""
        body = {"id": source.id, "after": after, "max": self._block_bytes}
        deadline = trio.current_time() + self._resume_s
        while True:
            try:
                answer = await self._peers.request(
                    source.node, "snapshot.read", body, timeout_s=_REQUEST_SECONDS
                )
                break
            except AspenError as error:
                if trio.current_time() > deadline:
                    raise _Gone(str(error)) from error
                logger.info("node=%d state transfer interrupted: %s", source.node, error)
            await trio.sleep(self._pause_s)
        if why := _reason_in(answer, "gone"):
            raise _Gone(why)
        return _block(source.node, answer)

    async def _close(self, source: _Source) -> None:
        """Lets the sender release its read view. Best effort: the sender also drops an idle transfer."""
        with trio.move_on_after(_CLOSE_SECONDS):
            try:
                await self._peers.request(
                    source.node, "snapshot.close", {"id": source.id}, timeout_s=_CLOSE_SECONDS
                )
            except AspenError as error:
                logger.debug("node=%d was not told: %s", source.node, error)


async def _run_pipeline(
    produce: Callable[[_Outbox], Awaitable[None]], consume: Callable[[_Block], Awaitable[None]]
) -> None:
    """Produces the next block while one is consumed. Raises an error of either side, unwrapped."""
    failure: Exception | None = None
    outbox, inbox = trio.open_memory_channel[_Block](0)
    async with trio.open_nursery() as nursery:

        async def produce_all() -> None:
            nonlocal failure
            async with outbox:
                try:
                    await produce(outbox)
                except Exception as error:
                    failure = error

        nursery.start_soon(produce_all)
        try:
            async for block in inbox:
                await consume(block)
        except Exception as error:
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


class _Loader:
    """Verifies blocks and loads them into a state database. Only one thread at a time may call `add`."""

    def __init__(self, state: StateDb) -> None:
        self._state = state
        self._hasher = blake3()
        self.rows = self.bytes = 0

    @property
    def digest(self) -> bytes:
        return self._hasher.digest()

    def add(self, block: _Block) -> None:
        self._hasher.update(block.rows)
        if self._hasher.digest() != block.digest:
            raise self._corrupt("the transferred rows do not match the digest")
        try:
            self.rows += self._state.load(rows.unpack(block.rows))
        except InvalidArgument as error:
            raise self._corrupt(str(error)) from error
        self.bytes += len(block.rows)

    def _corrupt(self, cause: str) -> Corrupt:
        return Corrupt("an incoming state transfer", self.bytes, cause, "it will be fetched again")


def _reason_in(answer: Any, name: str) -> str:
    """Returns the reason in the field `name` of an answer, or "" if there is none."""
    return str(answer[name]) if isinstance(answer, dict) and name in answer else ""


def _source(node: int, answer: Any, min_index: int) -> _Source:
    match answer:
        case {
            "id": bytes(transfer_id),
            "index": int(index),
            "term": int(term),
            "digest": str(algorithm),
            "rows": int(count),
            "bytes": int(size),
            "configuration": bytes() | None as configuration,
        }:
            if algorithm != DIGEST:
                raise _bad_answer(
                    node, f"it uses the digest algorithm {algorithm}, but this release uses {DIGEST}"
                )
            if index < min_index:
                raise _bad_answer(
                    node,
                    f"it offers a state transfer of entry {index}, but at least entry {min_index} was "
                    "requested",
                )
            return _Source(node, transfer_id, index, term, configuration, count, size)
    raise _bad_answer(node, "malformed offer of a state transfer")


def _block(node: int, answer: Any) -> _Block:
    match answer:
        case {"rows": bytes(block), "last": bytes(last), "digest": bytes(digest), "end": bool(end)}:
            if not block and not end:
                raise _bad_answer(node, "only the last block of a state transfer may be empty")
            return _Block(block, last, digest, end)
    raise _bad_answer(node, "malformed block of a state transfer")


def _bad_answer(node: int, cause: str) -> Corrupt:
    return Corrupt(f"a state transfer from node {node}", 0, cause, "do all nodes run the same release?")


# --- installing ---


def install(directory: Path, wal: Wal, index: int, *, keeps_log: bool = False) -> None:
    """Replaces `state` with `state.new`, which is complete up to entry `index`, and resets the log. Blocks.

    With `keeps_log` the log already has that entry durably, and stays as it is. After a crash the next start
    completes the swap (`recover`, `reset_log`). Until this returns, nothing may be applied, and nothing
    appended to a log that is not kept.
    """
    disk = RealDisk(directory)
    reset_index = None if keeps_log else index
    swap = state_swap.Swap((state_swap.STATE_DIRECTORY,), (quarantine.FILE_NAME,), reset_index)
    state_swap.commit(disk, swap)
    state_swap.carry_out(disk)
    if keeps_log:
        state_swap.finish(disk)
    else:
        reset_log(directory, wal, index)


def reset_log(directory: Path, wal: Wal, index: int) -> None:
    """Empties the log up to `index`, keeping term and vote, and ends the swap. Blocks.

    This is the last step of `install`; a start after a crash repeats it.
    """
    wal.reset(index)
    wal.sync()
    state_swap.finish(RealDisk(directory))
