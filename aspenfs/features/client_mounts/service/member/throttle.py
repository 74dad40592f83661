"""Slows down a client whose calls stop the member's loop for long, such as those in a very deep directory."""

import time
import types
from collections.abc import Awaitable, Callable, Generator
from typing import Any, Final

_FREE_S: Final = 0.005  # a call may take this much processor time between two awaits; ordinary ones take less
_REST_FACTOR: Final = 4  # a throttled client thus gets a fifth of the loop
_REST_S_MAX: Final = 1.0


class Throttle:
    """`rest_s` is how long a connection must wait before it begins its next call."""

    def __init__(self, processor_s: Callable[[], float] = time.thread_time) -> None:
        self._processor_s = processor_s
        self.rest_s = 0.0

    @types.coroutine
    def run(self, call: Awaitable[Any]) -> Generator[Any, Any, Any]:
        """Awaits a call, and adds to `rest_s` for each long step. trio only sends into its coroutines."""
        step = call.__await__().send
        argument = None
        while True:
            began_s = self._processor_s()
            try:
                trap = step(argument)
            except StopIteration as end:
                return end.value
            finally:
                if (taken_s := self._processor_s() - began_s) > _FREE_S:
                    self.rest_s = min(self.rest_s + _REST_FACTOR * taken_s, _REST_S_MAX)
            argument = yield trap
