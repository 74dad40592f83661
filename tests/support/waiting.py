"""All waiting in real time: `wait_for` and `until` poll a condition, `pause` and `trio_pause` let time pass.

A deadline only ends a test that hangs, so it is far longer than any machine needs. To show that something
happens without waiting for a timeout, set that timeout to `NEVER_S`, or check the cause that is reported.
"""

import time
from collections.abc import Callable

import trio

DEADLINE_S = 60.0  # enough for a busy machine; only a failing test waits it out
NEVER_S = 1_000_000  # for a timeout that must not be what ends a wait


def wait_for(condition: Callable[[], object], seconds: float = DEADLINE_S) -> bool:
    """Polls until `condition` holds; False if a poll that begins after `seconds` fails too."""
    begun = time.monotonic()
    while True:
        waited_s = time.monotonic() - begun
        if condition():
            return True
        if waited_s >= seconds:
            return False
        time.sleep(min(max(0.02, waited_s / 5), 0.2))  # many polls cost a request to each daemon


async def until(
    condition: Callable[[], object], seconds: float = DEADLINE_S, *, pause_max_s: float = 0.01, what: str = ""
) -> None:
    """Polls until `condition` holds, and fails the test after `seconds` of trio's clock, real or virtual.

    The pause between polls grows from 1 ms. A test of a race bounds it, to act before the next message.
    """
    begun = trio.current_time()
    while not condition():
        waited_s = trio.current_time() - begun
        assert waited_s < seconds, f"timed out after {seconds} s: {what or condition}"
        await trio.sleep(min(max(0.001, waited_s / 10), pause_max_s))


def pause(seconds: float) -> None:
    """Lets at least `seconds` pass, where the time itself is the stimulus.

    That is the pace of a writer, a load or a poll, the expiry of a cache, or a period in which nothing may
    happen. The test must still pass if the pause lasts much longer. To let something finish, use `wait_for`.
    """
    time.sleep(seconds)


async def trio_pause(seconds: float) -> None:
    """Pauses a task in real time, under the rule of `pause`: a much longer pause must not fail the test.

    To let something finish, use `until`. Under virtual time, `trio.sleep` is exact and needs no such rule.
    """
    await trio.sleep(seconds)
