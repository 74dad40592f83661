"""Runs threads and coroutines deterministically, in virtual time.

A sync of the log runs in its own thread, as in the daemon, because the code under test blocks in it while the
loop keeps writing. That thread runs only while the simulation waits for it, so there are no races.

`SimTask` drives the coroutines of the code under test, which may await only a `SimSignal`.
"""

import contextvars
import threading
from collections.abc import Callable, Coroutine
from typing import Any


class SyncThread:
    """A worker thread that runs only during `begin` and `go_on`, and is otherwise idle or blocked
    in `gate`.
    """

    def __init__(self) -> None:
        self._turn = threading.Lock()
        self._back = threading.Lock()
        self._turn.acquire()
        self._back.acquire()
        self._work: Callable[[], int] | None = None
        self._thread: threading.Thread | None = None
        self._result = 0
        self._error: BaseException | None = None
        self.busy = False

    def begin(self, work: Callable[[], int]) -> None:
        """Runs `work` until it first calls `gate`, or ends. `busy` stays true until it has ended."""
        assert not self.busy
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="sim-sync", daemon=True)
            self._thread.start()
        self._work = work
        self.busy = True
        self._error = None
        self.go_on()

    def go_on(self) -> None:
        """Resumes the work, and blocks until it reaches its next `gate` or ends."""
        self._turn.release()
        self._back.acquire()

    def result(self) -> int:
        """Returns the result of the finished work, or raises its exception."""
        assert not self.busy
        error, self._error = self._error, None
        if error is not None:
            raise error
        return self._result

    def gate(self) -> None:
        """Suspends the work until `go_on`, to simulate a wait for the disk. Does nothing in any
        other thread.
        """
        if threading.current_thread() is self._thread:
            self._back.release()
            self._turn.acquire()

    def close(self) -> None:
        """Ends the thread, which must not be busy."""
        assert not self.busy
        if self._thread is not None:
            self._work = None
            self._turn.release()
            self._thread.join()
            self._thread = None

    def _run(self) -> None:
        while True:
            self._turn.acquire()
            if self._work is None:
                return
            try:
                self._result = self._work()
            except BaseException as error:
                self._error = error
            self.busy = False
            self._back.release()


class SimSignal:
    """A one-shot event that a `SimTask` can await. It implements the event protocol of
    `state_machine/watch.py`.
    """

    __slots__ = ("_followers", "_is_set", "_waiting")

    def __init__(self) -> None:
        self._is_set = False
        self._waiting: list[SimTask] = []
        self._followers: list[SimSignal] = []

    def set(self) -> None:
        self._is_set = True
        waiting, self._waiting = self._waiting, []
        for task in waiting:
            task.wake()
        while self._followers:
            self._followers.pop(0).set()

    def follower(self) -> SimSignal:
        """Returns a signal that is set with this one, and can also be set alone."""
        if self._is_set:
            return self
        self._followers.append(signal := SimSignal())
        return signal

    def is_set(self) -> bool:
        return self._is_set

    async def wait(self) -> None:
        if not self._is_set:
            await _Wait(self)

    def add(self, task: SimTask) -> None:
        self._waiting.append(task)


class _Wait:
    __slots__ = ("_signal",)

    def __init__(self, signal: SimSignal) -> None:
        self._signal = signal

    def __await__(self) -> Any:
        yield self._signal


class SimTask:
    """Drives a coroutine that awaits only signals. `soon` schedules each step; `ended` gets its exception, or
    None.
    """

    def __init__(
        self,
        coroutine: Coroutine[SimSignal, None, None],
        soon: Callable[[Callable[[], object]], object],
        ended: Callable[[Exception | None], object],
    ) -> None:
        self._coroutine = coroutine
        self._context = contextvars.copy_context()  # as in trio
        self._soon = soon
        self._ended = ended
        self._over = False
        self.wake()

    def wake(self) -> None:
        self._soon(self._step)

    def cancel(self) -> None:
        """Closes the coroutine without calling `ended`, for example because its process has died."""
        self._over = True
        self._context.run(self._coroutine.close)

    def _step(self) -> None:
        if self._over:
            return
        try:
            signal = self._context.run(self._coroutine.send, None)
        except StopIteration:
            self._over = True
            self._ended(None)
        except Exception as error:
            self._over = True
            self._ended(error)
        else:
            signal.add(self)
