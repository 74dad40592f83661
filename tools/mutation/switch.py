"""Turns one fault on in the rewritten files, and records the faults that a test reaches.

This module is copied to the root of the project's copy. Its state is in a mapped file beside it, so the
daemons and commands that a test starts have the same fault, and their conditions count as reached too.
"""

import mmap
import operator
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

NO_FAULT: Final = 0  # faults are numbered from 1
REACHED: Final = 1  # the condition was evaluated, or the guard was called
DIFFERS: Final = 2  # and the fault would have changed its result at least once

with Path(__file__).with_suffix(".state").open("r+b") as _file:
    # Element 0 is the number of the fault that is on. Element n is the mark of fault n.
    _state: Final = memoryview(mmap.mmap(_file.fileno(), 0)).cast("I")


def turn_on(number: int) -> None:
    _state[0] = number


def take_marks() -> list[tuple[int, int]]:
    """Returns the number and mark of each fault that was reached since the last call."""
    marks = [(number, mark) for number, mark in enumerate(_state) if number and mark]
    for number, _ in marks:
        _state[number] = 0
    return marks


def _mark(number: int, differs: bool) -> None:
    if differs:
        _state[number] = DIFFERS
    elif not _state[number]:
        _state[number] = REACHED


def _choose(number: int, right: Any, wrong: bool) -> Any:
    _mark(number, bool(right) != wrong)
    return wrong if _state[0] == number else right


def condition(value: Any, negated: int, always_true: int, always_false: int) -> Any:
    """Returns the value of a condition. The other arguments are the numbers of its faults, or NO_FAULT."""
    value = _choose(negated, value, not value)
    if always_true:
        value = _choose(always_true, value, True)
    if always_false:
        value = _choose(always_false, value, False)
    return value


@contextmanager
def refusing_guard(number: int) -> Iterator[bool]:
    """Yields whether to call a guard. Dropping the call makes a difference where the guard raises."""
    _mark(number, differs=False)
    try:
        yield _state[0] != number
    except Exception:
        _mark(number, differs=True)
        raise


@contextmanager
def entered_guard(guard: Callable[[], AbstractContextManager[object]], number: int) -> Iterator[None]:
    """Stands for a guard in a `with`. Any error of the block may be that guard's."""
    with refusing_guard(number) as is_called, guard() if is_called else nullcontext():
        yield


def clock_guard(guard: Callable[..., Any], number: int) -> Callable[..., Any]:
    """Wraps a function of `cluster_time.py`, which trusts any clock that is not of that module's classes."""

    def call(clock: Any, *arguments: Any) -> Any:
        _mark(number, differs=type(clock).__module__ == guard.__module__)
        if _state[0] == number:
            clock = SimpleNamespace(time_ns=clock.time_ns, monotonic_ns=clock.monotonic_ns)
        return guard(clock, *arguments)

    return call


class Operand:
    """An operand of <, <=, > or >=. `number` is the fault that moves the boundary of the operator after it.

    Wrapping the operands keeps the order of evaluation in a chain such as `0 <= low < high()`.
    """

    def __init__(self, value: Any, number: int) -> None:
        self._value = value
        self._number = number

    def _compare(self, other: Operand, right: Callable[..., Any], wrong: Callable[..., Any]) -> Any:
        operands = self._value, other._value
        return _choose(self._number, right(*operands), bool(wrong(*operands)))

    def __lt__(self, other: Operand) -> Any:
        return self._compare(other, operator.lt, operator.le)

    def __le__(self, other: Operand) -> Any:
        return self._compare(other, operator.le, operator.lt)

    def __gt__(self, other: Operand) -> Any:
        return self._compare(other, operator.gt, operator.ge)

    def __ge__(self, other: Operand) -> Any:
        return self._compare(other, operator.ge, operator.gt)
