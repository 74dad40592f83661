"""The per-repository row that coordinates repacking and garbage collection with pushes and ref updates.

Every transaction that stores objects, points a ref at an object or retires packs compares this row
(docs/dev/design/forge.md).
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields, replace
from typing import Final

import msgpack

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import EQUAL, Compare, Event, Operation, compare_mod_revision, exists, put

SECOND_NS: Final = 1_000_000_000
GRACE_NS: Final = 3600 * SECOND_NS  # a push may rely for that long on an object that it has seen


@dataclass(frozen=True, slots=True)
class GcState:
    turn: int = 0  # counts the runs; only the latest one may change anything
    began_ns: int = 0  # of that run; 0 once it has succeeded
    collected_ns: int = 0  # when the latest complete collection began
    pruned_ns: int = 0  # when objects were last dropped
    leaving: tuple[bytes, ...] = ()  # packs that are about to be retired with objects that no other pack has
    left: tuple[bytes, ...] = ()  # the packs that were retired at `pruned_ns`

    def is_pruning(self, now_ns: int) -> bool:
        """Returns whether a running push may have seen objects that have been dropped or are about to be."""
        return bool(self.leaving or (self.pruned_ns and now_ns < self.pruned_ns + GRACE_NS))


def has_pruned(event: Event) -> bool:
    """Whether a change of the row is the one that drops objects."""
    old, new = (row and msgpack.unpackb(row.value).get("pruned_ns") for row in (event.previous, event.record))
    return bool(new) and new != old


class GcCoordinator:
    def __init__(self, store: Store, repository: bytes) -> None:
        self._store = store
        self._key = rows.COLLECTION + repository
        self._alive = exists(rows.SETTINGS + repository)

    def read(self) -> tuple[GcState, Compare]:
        """Returns the gc state, and a compare that holds while it is unchanged."""
        record = self._store.get(self._key)
        if record is None:
            return GcState(), compare_mod_revision(self._key, EQUAL, 0)
        values = msgpack.unpackb(record.value, use_list=False)
        state = GcState(
            **{field.name: values[field.name] for field in fields(GcState) if field.name in values}
        )
        return state, compare_mod_revision(self._key, EQUAL, record.mod_revision)

    async def write(
        self, state: GcState, compares: Sequence[Compare], more: Sequence[Operation] = ()
    ) -> bool:
        """Writes the gc state and the operations `more` in one transaction. Returns whether the compares
        held.
        """
        row = put(self._key, msgpack.packb(asdict(state)))
        return (await self._store.txn([self._alive, *compares], [row, *more])).succeeded

    async def begin(self, now_ns: int) -> GcRun:
        """Starts a gc run, which supersedes any earlier run, even one that is still working.

        Raises Conflict if another run started at the same moment, or if the repository was deleted.
        """
        state, same = self.read()
        if not await self.write(replace(state, turn=state.turn + 1, began_ns=now_ns, leaving=()), [same]):
            raise errors.Conflict(
                "another gc of this repository has just begun, or the repository was deleted"
            )
        return GcRun(self, state.turn + 1)


class GcRun:
    """One run of repacking or garbage collection. Its methods raise Conflict once a later run has started."""

    def __init__(self, collection: GcCoordinator, number: int) -> None:
        self._collection = collection
        self._number = number

    def read(self) -> tuple[GcState, Compare]:
        state, same = self._collection.read()
        if state.turn != self._number:
            raise errors.Conflict("a later gc of this repository has taken over, or it was deleted")
        return state, same

    async def guard(self) -> Compare:
        """Returns a compare that holds while the gc state is unchanged, and so this run is the latest."""
        return self.read()[1]

    async def end(self, collected_ns: int = 0) -> None:
        state, same = self.read()
        ended = replace(state, began_ns=0, leaving=(), collected_ns=collected_ns or state.collected_ns)
        await self._collection.write(ended, [same])  # if it fails, the next run merely comes at another time
