"""The input and output of command evaluation: the `State` port and `Outcome`."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple, Protocol

from aspenfs.errors import AspenError
from aspenfs.state_machine.types import NO_ATTRIBUTES, Attributes, Event, Record, TxnResult

Effect = tuple[bytes, Record | None]  # None deletes the key


class Scannable(Protocol):
    """The read methods of a Store that consistency checks use."""

    def get(self, key: bytes) -> Record | None: ...
    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]: ...


class Unloaded(bytes):
    """Stands for a value of `size` bytes that `Listable.heads` has left in the database. It is empty."""

    size: int

    def __new__(cls, size: int) -> Unloaded:
        new = super().__new__(cls)
        new.size = size
        return new


def size_of(value: bytes) -> int:
    """Returns the size of a value that may be `Unloaded`."""
    return value.size if type(value) is Unloaded else len(value)


class State(Protocol):
    """An ordered map of keys to records, user keys and internal ones alike."""

    def get(self, key: bytes) -> Record | None: ...

    def items(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, Record]]:
        """Yields the items in [start, end) in byte order, descending with `reverse`. An empty `end` means no
        end.

        The iterator need not reflect changes made after it was created.
        """


class Listable(State, Protocol):
    """A state that can be listed without its values. Evaluation must not do that: nodes may differ in which
    values they leave out, and the checksum of such a row is not verified.
    """

    def heads(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, Record]]:
        """Iterates like `items`, but large values may be `Unloaded`. The state must not change meanwhile."""

    def keys(self, start: bytes, end: bytes, limit: int) -> tuple[Collection[bytes], bytes]:
        """Returns all keys of [start, stop), in any order, and `stop`. That is `end`, which is not empty,
        unless the range has about `limit` keys or more.
        """


def first_keys(keys: Iterable[bytes], end: bytes, limit: int) -> tuple[list[bytes], bytes]:
    """Returns the result of `Listable.keys` for the ascending `keys` of a range."""
    page = list(islice(keys, limit))
    return page, page[-1] + b"\0" if len(page) == limit else end


class Outcome(NamedTuple):
    """The evaluation of a command: its result, at most one effect per key, and the events of user keys.

    If `result` is an error, it is raised to the proposer and there are no effects. Effects on user keys come
    first, in the order of their events, followed by those on internal keys and on the journal.
    """

    result: TxnResult | int | AspenError | None
    effects: Sequence[Effect]
    events: Sequence[Event]


def internal(index: int, value: bytes, attributes: Attributes = NO_ATTRIBUTES) -> Record:
    """Returns the record for an internal key that entry `index` writes."""
    # Both revisions are `index`, the version is 1, and the lease and the ordinal are 0.
    return tuple.__new__(Record, (value, index, index, 1, 0, 0, attributes))


def first(state: State, start: bytes, end: bytes, *, reverse: bool = False) -> tuple[bytes, Record] | None:
    """Returns the first item in [start, end), or the last with `reverse`; None if the range is empty."""
    return next(state.items(start, end, reverse=reverse), None)


def nothing_changed(result: Any) -> Outcome:
    return Outcome(result, (), ())
