"""A daemon's tasks: the wait for signals, and a volume's work that continues after its call has returned."""

import logging
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from aspenfs.state_machine import slots
from aspenfs.state_machine.history.attribution import CURRENT_WRITER
from aspenfs.state_machine.patience import IS_REPEATING
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.locks.check import LOCK_CHECK

log = logging.getLogger(__name__)

MOMENT_S: Final = 0.001


async def pause() -> None:
    """Sleeps for about as long as the kernel needs to process an invalidation, or to send its next
    request.
    """
    await trio.sleep(MOMENT_S)


async def stop_at_signals(stop: Callable[[], None]) -> None:
    """Calls `stop` for the first SIGTERM or SIGINT. Once it is cancelled, the daemon is exiting and ignores
    both: Ctrl-C and Podman signal each process, and the keeper's copy of the signal can come late.
    """
    numbers = (signal.SIGTERM, signal.SIGINT)
    token = trio.lowlevel.current_trio_token()
    is_stopping = False

    def begin(number: int) -> None:
        nonlocal is_stopping
        if not is_stopping:
            is_stopping = True
            log.info("stopping signal=%s", signal.Signals(number).name)
            stop()

    for number in numbers:
        signal.signal(number, lambda received, _: token.run_sync_soon(begin, received))
    try:
        await trio.sleep_forever()
    finally:
        for number in numbers:
            signal.signal(number, signal.SIG_IGN)


class BackgroundTasks:
    """The trio implementation of the `BackgroundTasks` port that a volume uses. Spawned tasks are cancelled
    when `run` ends.
    """

    def __init__(self) -> None:
        self._nursery: trio.Nursery | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Hosts the spawned tasks until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def event(self) -> trio.Event:
        return trio.Event()

    async def pause(self) -> None:
        await pause()

    async def wait(self, signal: Signal, timeout_s: float) -> None:
        with trio.move_on_after(timeout_s):
            await signal.wait()

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        """Starts `work` in the background, and logs any exception from it.

        Does nothing after `run` has ended, because a stopping node still calls the callbacks of its requests.
        """
        assert self._nursery is not None, "run comes first"
        with suppress(RuntimeError):  # trio's error for a nursery that is closed
            self._nursery.start_soon(self._run, work)

    @staticmethod
    async def _run(work: Callable[[], Awaitable[None]]) -> None:
        # The task is no part of the call that has spawned it, so it drops what that call has set.
        slots.CURRENT.set(None)
        LOCK_CHECK.set(tuple)
        IS_REPEATING.set(False)
        CURRENT_WRITER.set(None)
        try:
            await work()
        except Exception:
            log.exception("a background task failed")
