"""The state database of a simulated node. It gives the guarantees of `cluster/state/database.py`, and no
more.

A batch is written in one transaction with its applied index and metadata. A power failure may undo the latest
transaction as a whole, unless `sync` was called; the death of the process undoes nothing. A transferred state
replaces the old one in one durable step.
"""

import random
from collections.abc import Collection, Iterator, Mapping, Sequence

from aspenfs.cluster.consensus.driver import decode_configuration, encode_configuration
from aspenfs.cluster.raft.types import Configuration
from aspenfs.cluster.state.read_view import CONFIGURATION, TERM
from aspenfs.state_machine.apply import state_hash
from aspenfs.state_machine.memory_state import MemoryState
from aspenfs.state_machine.state import Effect
from aspenfs.state_machine.types import Record


class StateImage:
    """A frozen copy of a state, as a state transfer sends it to another node."""

    __slots__ = ("applied_index", "items", "meta")

    def __init__(
        self, items: Sequence[tuple[bytes, Record]], applied_index: int, meta: Mapping[str, bytes]
    ) -> None:
        self.items = items
        self.applied_index = applied_index
        self.meta = dict(meta)


class SimState:
    """An in-memory state database that outlives the simulated process which uses it."""

    def __init__(self) -> None:
        self._memory = MemoryState()
        self._meta: dict[str, bytes] = {}
        # While the latest transaction is not durable: the rows, the applied index and the metadata before it.
        self._undo: tuple[list[Effect], int, dict[str, bytes]] | None = None
        self.applied_index = 0
        self.durable_index = 0  # power loss does not go back behind it

    def get(self, key: bytes) -> Record | None:
        return self._memory.get(key)  # type: ignore[no-any-return]

    def items(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, Record]]:
        return self._memory.items(start, end, reverse=reverse)

    heads = items

    def keys(self, start: bytes, end: bytes, limit: int) -> tuple[Collection[bytes], bytes]:
        return self._memory.keys(start, end, limit)

    def meta(self, name: str) -> bytes | None:
        return self._meta.get(name)

    def apply(self, items: Sequence[Effect], applied_index: int, meta: Mapping[str, bytes]) -> None:
        assert applied_index >= self.applied_index
        before = [(key, self._memory.get(key)) for key, _ in items]
        self._undo = (before, self.applied_index, dict(self._meta))
        self.durable_index = self.applied_index  # the commit has synced the one before
        self._memory.apply(items)
        self._meta.update(meta)
        self.applied_index = applied_index

    def sync(self) -> int:
        self._undo = None
        self.durable_index = self.applied_index
        return self.durable_index

    def lose_power(self, rng: random.Random) -> None:
        if self._undo is not None and rng.random() < 0.5:
            before, self.applied_index, self._meta = self._undo
            self._memory.apply(before)
        self._undo = None
        self.durable_index = self.applied_index

    # --- state transfers ---

    def image(self) -> StateImage:
        return StateImage(list(self._memory.items(b"", b"")), self.applied_index, self._meta)

    def become(self, image: StateImage) -> None:
        """Replaces the whole state by `image`, atomically and durably."""
        self._memory = MemoryState()
        self._memory.apply(image.items)
        self._meta = dict(image.meta)
        self._undo = None
        self.applied_index = self.durable_index = image.applied_index

    def digest(self) -> bytes:
        return state_hash(self)


# --- its meta, as `cluster/consensus/driver.py` writes it ---


def meta_of(term: int, configuration: Configuration) -> dict[str, bytes]:
    return {TERM: term.to_bytes(8, "big"), CONFIGURATION: encode_configuration(configuration)}


def term_of(state: SimState) -> int:
    """Returns the term of the entry at the state's applied index."""
    return int.from_bytes(state.meta(TERM) or b"", "big")


def configuration_of(state: SimState) -> Configuration:
    packed = state.meta(CONFIGURATION)
    assert packed is not None
    return decode_configuration(packed)
