"""Commits the number of a client's call together with its change, so that the call happens exactly once.

`dedup.py` does that for a client with one transaction in flight. A mounted client has many calls under way,
a call may plan several transactions, and those may be committed in groups. So it has a table of *slots*, as
in NFSv4.1's reply cache (RFC 8881, section 2.10.6). They are ordinary rows. All members have them,
since a client may go on at any member.

    f/m TABLE         the head: the client's name. Each connection writes it anew
    f/y TABLE SLOT    msgpack (the call's number, its name, its result)

While a call runs, `CURRENT` has its slot. Each of its transactions compares the head (`fence`), so none lands
after the next connection has read the table. The one that completes the change also writes the slot
(`outcome`). `features/client_mounts/service/member/slot_table.py` assigns the slots.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import EQUAL, Compare, Operation, compare_mod_revision, put

HEAD_PREFIX: Final = b"f/m"
SLOT_PREFIX: Final = b"f/y"


class Head(NamedTuple):
    """The head of a table as one connection has written it. All rows of the table are attached to `lease`."""

    store: Store
    key: bytes
    revision: int
    lease: int

    @property
    def is_current(self) -> bool:
        row = self.store.get(self.key)
        return row is not None and row.mod_revision == self.revision

    def fence(self) -> tuple[Compare, ...]:
        """Returns the compare that the connection is still the last one. Raises OutcomeUnknown if not."""
        if not self.is_current:
            raise errors.OutcomeUnknown("the client of this call has moved to another connection")
        return (compare_mod_revision(self.key, EQUAL, self.revision),)


@dataclass(slots=True)
class Slot:
    """A call that is running. Without a `key` its outcome is not recorded. `result` must be no secret."""

    head: Head
    key: bytes
    number: int
    name: str
    result: Any = 0
    is_completing: bool = False  # see `completing`

    @property
    def is_of_handle(self) -> bool:
        """Whether the call is a write to files/. Those share their handle's slot, and so must run in turn."""
        return type(self.result) is tuple


CURRENT: Final[ContextVar[Slot | None]] = ContextVar("slot", default=None)


def fence() -> tuple[Compare, ...]:
    """Returns the compares for any transaction of the current call."""
    return () if (slot := CURRENT.get()) is None else slot.head.fence()


def outcome(made: int = 0) -> tuple[Operation, ...]:
    """Returns the operations for the transaction that completes the current call's change. `made` is the
    inode that its answer has, in files/.
    """
    if (slot := CURRENT.get()) is None or not slot.key:
        return ()
    return (put(slot.key, msgpack.packb((slot.number, slot.name, made or slot.result)), slot.head.lease),)


def set_result(result: int) -> None:
    """Sets what a repetition of the current call needs for its answer. Call it before `outcome`."""
    if (slot := CURRENT.get()) is not None:
        slot.result = result


@contextmanager
def using(slot: Slot | None) -> Iterator[None]:
    token = CURRENT.set(slot)
    try:
        yield
    finally:
        CURRENT.reset(token)


@contextmanager
def completing(result: int = 0) -> Iterator[None]:
    """Encloses the commit of sealed rows that completes the current call. Others, such as the use of a token,
    are not part of its change.
    """
    with using((slot := CURRENT.get()) and replace(slot, result=result, is_completing=True)):
        yield


@contextmanager
def preparing() -> Iterator[None]:
    """Encloses changes that the current call makes on its way, and that do not complete it."""
    with using((slot := CURRENT.get()) and replace(slot, key=b"")):
        yield
