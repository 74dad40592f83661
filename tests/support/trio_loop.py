"""Runs an async test in a trio loop of its own, in real time and with a deadline."""

from collections.abc import Awaitable, Callable
from functools import wraps

import trio

from tests.support.waiting import DEADLINE_S

TEST_DEADLINE_S = 4 * DEADLINE_S  # longer than a single wait, whose failure says more about the cause


def in_trio[**P](test: Callable[P, Awaitable[None]]) -> Callable[P, None]:
    """Makes an async test one that pytest can call. It fails if it runs longer than `TEST_DEADLINE_S`."""

    @wraps(test)
    def run(*arguments: P.args, **named: P.kwargs) -> None:
        async def main() -> None:
            with trio.fail_after(TEST_DEADLINE_S):
                await test(*arguments, **named)

        trio.run(main)

    return run
