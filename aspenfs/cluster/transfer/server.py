"""The sending side of a state transfer: serves a pinned read view block by block, read in threads.

A pinned read view keeps every page that was freed since, so the state's file, which never shrinks, grows by
what is written meanwhile. Hence there are at most TRANSFERS_MAX transfers, one for each node, bounded in age,
idle time, file growth and free disk space.

    snapshot.open   {index}               -> {id, index, term, configuration, digest: "blake3", rows, bytes},
                                             the last two estimated; or {refused: why}: try again later
    snapshot.read   {id, after: key, max} -> {rows, last: key, digest, end}
                                             or {gone: why}: open another one
    snapshot.close  {id}                  -> {}
    state.digest    {}                    -> {index, digest, rows}

`digest` covers all rows up to `last`, however they were cut into blocks; with `end` it is the state's digest.
A block can be requested again after a failure: `after` may be the latest `last`, or the one before it.

Not here: fetching (`client.py`), connections (`cluster/peers/network.py`).
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Any, Final

import trio
from blake3 import blake3

from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.transfer.blocks import RowBlock, StateDigest, digest_of, next_block
from aspenfs.errors import AspenError, ProtocolError
from aspenfs.host.loop.shared_timer import poll
from aspenfs.limits import (
    TRANSFER_AGE_MAX_S,
    TRANSFER_BLOCK_BYTES,
    TRANSFER_FREE_BYTES_MIN,
    TRANSFER_GROWTH_BYTES_MAX,
    TRANSFER_IDLE_S_MAX,
    TRANSFERS_MAX,
)
from aspenfs.seams import Entropy, PeerRequests

logger = logging.getLogger(__name__)

DIGEST: Final = "blake3"
_LOOK_SECONDS: Final = 1.0
_ID_BYTES: Final = 8

Answer = dict[str, Any]
Handler = Callable[[int, Any], Awaitable[Answer]]


class _Transfer:
    """One state transfer and its read view. `hashers` has the running digest for each key to resume after."""

    def __init__(self, node: int, state: StateDb) -> None:
        self.node = node
        self._stack = ExitStack()
        self.read_view = self._stack.enter_context(state.read_view())
        self.index = self.read_view.applied_index
        self.opened_s = self.read_s = trio.current_time()
        self.file_bytes = state.size_bytes()
        self.hashers = {b"": blake3()}
        self.lock = trio.Lock()  # held while a thread reads
        self.ended = ""  # why the transfer has ended; "" while it runs

    def read(self, after: bytes, bytes_max: int) -> tuple[RowBlock, bytes]:
        """Returns the block after the key `after`, and the digest up to its end. Runs in a thread."""
        block = next_block(self.read_view, after, bytes_max)
        hasher = self.hashers[after].copy()
        hasher.update(block.rows)
        self.hashers = {after: self.hashers[after], block.last: hasher}
        return block, hasher.digest()

    def end(self, why: str) -> None:
        """Ends the transfer and closes its read view; if a thread is reading, the next call closes it."""
        self.ended = self.ended or why
        if not self.lock.locked():
            self._stack.close()


class StateTransferServer:
    """Serves this node's state, and its digest, to other nodes. All methods belong to the loop's thread."""

    def __init__(
        self,
        state: StateDb,
        entropy: Entropy,
        free_bytes: Callable[[], int],
        refusal: Callable[[], AspenError | None] = lambda: None,
    ) -> None:
        """`refusal()` returns the reason why this node's state must not be served, or None."""
        self._state = state
        self._entropy = entropy
        self._free_bytes = free_bytes
        self._refusal = refusal
        self._pins: dict[bytes, _Transfer] = {}  # the open transfers, by their random id
        self.sent: dict[int, int] = {}  # by node: the index of the last state that it read to the end
        self._digesting = trio.Lock()

    def register(self, peers: PeerRequests) -> None:
        peers.handle("snapshot.open", self.open)
        peers.handle("snapshot.read", self.read)
        peers.handle("snapshot.close", self.end)
        peers.handle("state.digest", self.digest)

    async def run(self) -> None:
        """Calls `expire` periodically. When cancelled, it ends all transfers."""
        try:
            while True:
                await poll(_LOOK_SECONDS)
                self.expire()
        finally:
            for number in list(self._pins):
                self._end(number, "the node is stopping")

    def expire(self) -> None:
        """Ends the transfers that are too old, idle or costly in disk space; all, if the state is refused."""
        now = trio.current_time()
        refusal = self._refusal()
        for number, pin in list(self._pins.items()):
            why = ""
            if refusal is not None:
                why = str(refusal)
            elif now - pin.opened_s > TRANSFER_AGE_MAX_S:
                why = f"older than {TRANSFER_AGE_MAX_S} s"
            elif now - pin.read_s > TRANSFER_IDLE_S_MAX:
                why = f"not read for {TRANSFER_IDLE_S_MAX} s"
            elif self._state.size_bytes() - pin.file_bytes > TRANSFER_GROWTH_BYTES_MAX:
                why = f"the state grew by {TRANSFER_GROWTH_BYTES_MAX} bytes meanwhile"
            elif self._free_bytes() < TRANSFER_FREE_BYTES_MIN:
                why = "the disk of the sender is nearly full"
            if why:
                self._end(number, why)

    @property
    def pinned(self) -> int:
        return len(self._pins)

    def _end(self, number: bytes, why: str) -> None:
        pin = self._pins.pop(number)
        pin.end(why)
        logger.info("state transfer ended to=%d index=%d: %s", pin.node, pin.index, why)

    # --- requests ---

    async def open(self, node: int, body: Any) -> Answer:
        """Answers `snapshot.open`: starts a transfer of at least `index`, and ends the node's
        previous one.
        """
        wanted = _natural(body, "index")
        for number, pin in list(self._pins.items()):
            if pin.node == node:
                self._end(number, "a newer transfer was requested")
        if (refusal := self._refusal()) is not None:
            return {"refused": str(refusal)}
        if len(self._pins) >= TRANSFERS_MAX:
            return {"refused": f"{TRANSFERS_MAX} other nodes are being sent a state transfer"}
        if self._free_bytes() < TRANSFER_FREE_BYTES_MIN:
            return {"refused": "the disk of the sender is nearly full"}
        pin = _Transfer(node, self._state)
        if pin.index < wanted:
            pin.end("too old")
            return {
                "refused": f"entry {wanted} has not been applied on the sender yet; its newest is {pin.index}"
            }
        number = self._entropy.random_bytes(_ID_BYTES)
        self._pins[number] = pin
        rows, size = pin.read_view.size()
        logger.info("state transfer begins to=%d index=%d rows=%d bytes=%d", node, pin.index, rows, size)
        return {
            "id": number,
            "index": pin.index,
            "term": pin.read_view.term,
            "digest": DIGEST,
            "rows": rows,
            "bytes": size,
            "configuration": pin.read_view.meta("configuration"),
        }

    async def read(self, node: int, body: Any) -> Answer:
        """Answers `snapshot.read` with the rows after the key `after`: at most `max` bytes, or a
        single row.
        """
        after = _bytes(body, "after")
        most = _natural(body, "max")
        pin = self._pin(node, body)
        if pin is None:
            return {"gone": "the state transfer no longer exists"}
        async with pin.lock:
            if not pin.ended and after in pin.hashers:
                most = min(most, TRANSFER_BLOCK_BYTES)
                block, digest = await trio.to_thread.run_sync(pin.read, after, most)
                pin.read_s = trio.current_time()
        if pin.ended:
            pin.end(pin.ended)  # closes the read view, if the transfer ended while the thread was reading
            return {"gone": pin.ended}
        if after not in pin.hashers:
            return {"gone": "a transfer can only continue from its last block, or the one before"}
        if block.end:
            self.sent[node] = pin.index
        return {"rows": block.rows, "last": block.last, "digest": digest, "end": block.end}

    async def end(self, node: int, body: Any) -> Answer:
        """Answers `snapshot.close`: ends the transfer."""
        if self._pin(node, body) is not None:
            self._end(_bytes(body, "id"), "read")
        return {}

    async def digest(self, node: int, body: Any) -> Answer:
        """Answers `state.digest` with the digest of the applied state. Computes one at a time."""
        if (refusal := self._refusal()) is not None:
            raise refusal
        async with self._digesting:
            return (await digest_of_state(self._state))._asdict()

    def _pin(self, node: int, body: Any) -> _Transfer | None:
        pin = self._pins.get(_bytes(body, "id"))
        return pin if pin is not None and pin.node == node else None


async def digest_of_state(state: StateDb) -> StateDigest:
    """Computes the digest of the applied state, in a thread."""

    def walk() -> StateDigest:
        with state.read_view() as read_view:
            return digest_of(read_view)

    return await trio.to_thread.run_sync(walk)


def _natural(body: Any, name: str) -> int:
    value = body.get(name) if isinstance(body, dict) else None
    if type(value) is not int or value < 0:
        raise ProtocolError(f"{name} must be a non-negative integer")
    return value


def _bytes(body: Any, name: str) -> bytes:
    value = body.get(name) if isinstance(body, dict) else None
    if type(value) is not bytes:
        raise ProtocolError(f"{name} must be bytes")
    return value
