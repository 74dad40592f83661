"""Records the calls of clients and their results, as input for the consistency checks.

Histories can be saved and loaded. `linearizability.py` checks them against `models.py`, and `revisions.py`
checks results against the log.

A call ends in one of three ways. If it *returned*, it took effect between call and return. If it was
*refused*, it never took effect and never will. Otherwise its outcome is unknown: it may take effect at any
time after the call, or never.
"""

import json
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, TextIO

NEVER = float("inf")


class HistoryOperation(NamedTuple):
    """One call. `returned` is NEVER when the outcome is unknown, and `result` means nothing then."""

    process: int
    name: str
    arguments: tuple[Any, ...]
    result: Any
    called: float
    returned: float

    @property
    def known(self) -> bool:
        return self.returned != NEVER

    def __str__(self) -> str:
        arguments = ", ".join(map(_shown, self.arguments))
        ended = f"-> {_shown(self.result)} at {self.returned}" if self.known else "-> unknown"
        return f"[{self.called}] client {self.process}: {self.name}({arguments}) {ended}"


def _shown(value: Any) -> str:
    shown = repr(value)
    return shown if len(shown) <= 60 else f"{shown[:40]}…{shown[-15:]}"


class HistoryCall:
    """A mutable record of one call, created by `CallHistory.call` and completed by `returns` or `refused`."""

    __slots__ = ("arguments", "called", "name", "position", "process", "result", "returned", "taken_back")

    def __init__(
        self, process: int, name: str, arguments: tuple[Any, ...], called: float, position: int
    ) -> None:
        self.process = process
        self.name = name
        self.arguments = arguments
        self.called = called
        self.position = position
        self.result: Any = None
        self.returned = NEVER
        self.taken_back = False


class CallHistory:
    """A record of calls, in the order in which they were made.

    `clock` timestamps the events and must never go back. Without it they are numbered, which is exact if they
    are recorded in order. Events with the same timestamp count as overlapping.
    """

    def __init__(self, clock: Callable[[], float] | None = None) -> None:
        self._calls: list[HistoryCall] = []
        self._events = 0
        self._clock = clock

    def _now(self) -> float:
        self._events += 1
        return self._events if self._clock is None else self._clock()

    def __len__(self) -> int:
        return len(self._calls)

    def call(self, process: int, name: str, *arguments: Any) -> HistoryCall:
        call = HistoryCall(process, name, arguments, self._now(), len(self._calls))
        self._calls.append(call)
        return call

    def returns(self, call: HistoryCall, result: Any = None) -> None:
        assert not call.taken_back, "a call that was refused returned"
        assert call.returned == NEVER, "a call returned twice"
        call.returned = self._now()
        call.result = result

    def refused(self, call: HistoryCall) -> None:
        """Records that `call` had no effect and never will, which removes it from `operations`."""
        assert call.returned == NEVER, "a call that returned was refused"
        call.taken_back = True

    def has(self, call: HistoryCall) -> bool:
        return call.position < len(self._calls) and self._calls[call.position] is call

    def operations(self) -> list[HistoryOperation]:
        """Returns all calls that may have taken effect, in the order in which they were made."""
        return [
            HistoryOperation(call.process, call.name, call.arguments, call.result, call.called, call.returned)
            for call in self._calls
            if not call.taken_back
        ]


class UniqueValues:
    """Generates unique values for writes, so that a read's result identifies the write that it saw."""

    def __init__(self, prefix: bytes = b"v") -> None:
        self._prefix = prefix
        self._made = 0

    def __call__(self) -> bytes:
        self._made += 1
        return b"%b%d" % (self._prefix, self._made)


# --- files: one JSON array a line, bytes as {"b": latin-1 text} and tuples as arrays ---


def save(operations: Iterable[HistoryOperation], file: TextIO) -> None:
    """Writes operations as JSON lines, so that histories recorded by several real processes can be merged and
    checked.
    """
    for call in operations:
        returned = call.returned if call.known else None
        row = (call.process, call.name, call.arguments, call.result, call.called, returned)
        file.write(json.dumps(_to_json(row)) + "\n")


def load(lines: Iterable[str]) -> Iterator[HistoryOperation]:
    for line in lines:
        process, name, arguments, result, called, returned = _from_json(json.loads(line))
        yield HistoryOperation(
            process, name, arguments, result, called, NEVER if returned is None else returned
        )


def _to_json(value: Any) -> Any:
    if isinstance(value, bytes):
        return {"b": value.decode("latin-1")}
    if isinstance(value, list | tuple):
        return [_to_json(item) for item in value]
    assert value is None or isinstance(value, str | int | float), value
    return value


def _from_json(value: Any) -> Any:
    if isinstance(value, dict):
        return value["b"].encode("latin-1")
    if isinstance(value, list):
        return tuple(_from_json(item) for item in value)
    return value
