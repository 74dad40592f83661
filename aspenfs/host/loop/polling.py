"""Runs callbacks for readable file descriptors in the event loop, without a task switch.

`Poller` replaces trio's epoll object for this. This module and `fuse/idle.py`, which waits for /dev/fuse, are
the only users of trio's private API (decision 22 in docs/dev/decisions.md).

A callback runs between the steps of tasks, so it is atomic for them. It has no current task: it may set
events and start tasks, but not acquire a lock.
"""

import select
from collections.abc import Callable
from time import monotonic
from typing import Any, Final

import trio

Callback = Callable[[], object]  # a true result ends the calls

_EVENTS_MAX: Final = 256  # of one poll; the kernel reports the others first next time
_poller: Final = trio.lowlevel.RunVar["Poller | None"]("poller")


async def serve(fd: int, callback: Callback) -> None:
    """Calls `callback` whenever `fd` is readable, until it returns a true value. Raises what it raises.

    `fd` must stay open meanwhile, and have no other reader. A cancellation takes effect between two calls.
    """
    poller = current_poller()
    if poller is not None:
        await poller.serve(fd, callback)
        return
    while True:  # the slower way, by trio's public API
        await trio.lowlevel.wait_readable(fd)
        if callback():
            return


async def wait_idle() -> None:
    """Waits until the loop would sleep: no task is runnable, no deadline is due, and nothing can be read.

    Only one task may wait at a time. Without a poller it lets the other tasks run once.
    """
    poller = current_poller()
    if poller is None:
        await trio.lowlevel.checkpoint()
    else:
        await poller.wait_idle()


def current_poller() -> Poller | None:
    """Returns the running loop's poller, which the first call installs.

    Returns None if this loop lacks the internals that a poller needs.
    """
    try:
        return _poller.get()
    except LookupError:
        poller = None if private_parts_missing() else Poller(_runner())
        _poller.set(poller)
        return poller


class _Reader:
    """A callback, and the task that waits in `Poller.serve` until its calls end."""

    __slots__ = ("callback", "errors", "task")

    def __init__(self, callback: Callback) -> None:
        self.callback = callback
        self.task = trio.lowlevel.current_task()
        # What the callback has raised. `serve` pops it, since its traceback refers back to this object.
        self.errors: list[BaseException] = []


class Poller:
    """Replaces trio's epoll object: polls the descriptors with callbacks as well as trio's own epoll.

    It has an outer epoll, which contains those descriptors and trio's own, inner epoll. trio calls `poll` and
    `close` here, and its registrations go straight to the inner one.
    """

    def __init__(self, runner: Any) -> None:
        self._inner: select.epoll = runner.io_manager._epoll  # noqa: SLF001 – of trio
        self._inner_fd = self._inner.fileno()
        self._epoll = select.epoll()
        self._epoll.register(self._inner_fd, select.EPOLLIN)
        self._readers: dict[int, _Reader] = {}  # by descriptor, while `serve` waits
        self._runner = runner
        self.idle_task: trio.lowlevel.Task | None = None  # it waits in `wait_idle`
        self.on_wait: Callable[[float, float], None] = lambda from_s, until_s: None  # after each poll
        self.fileno = self._epoll.fileno
        self.register = self._inner.register
        self.modify = self._inner.modify
        self.unregister = self._inner.unregister
        runner.io_manager._epoll = self  # noqa: SLF001 – of trio

    def close(self) -> None:
        self._epoll.close()
        self._inner.close()

    async def serve(self, fd: int, callback: Callback) -> None:
        self._epoll.register(fd, select.EPOLLIN)
        self._readers[fd] = reader = _Reader(callback)

        def abort(_: object) -> trio.lowlevel.Abort:
            self._remove(fd)
            return trio.lowlevel.Abort.SUCCEEDED

        try:
            await trio.lowlevel.wait_task_rescheduled(abort)
        finally:
            if reader.errors:  # even if the callback has cancelled its own task before it raised
                raise reader.errors.pop()

    async def wait_idle(self) -> None:
        assert self.idle_task is None, "another task waits for an idle loop"
        self.idle_task = trio.lowlevel.current_task()

        def abort(_: object) -> trio.lowlevel.Abort:
            self.idle_task = None
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)

    def wake_idle_task(self) -> None:
        """Ends `wait_idle`. Whoever would sleep in the loop's place calls this instead."""
        task = self.idle_task
        assert task is not None
        self.idle_task = None
        trio.lowlevel.reschedule(task)

    def _remove(self, fd: int) -> None:
        del self._readers[fd]
        self._epoll.unregister(fd)

    def dispatch(self, timeout_s: float) -> bool:
        """Polls once, and runs the callbacks of the readable descriptors.

        Returns whether trio's own epoll has events.
        """
        has_events = False
        readers = self._readers
        from_s = monotonic()
        ready = self._epoll.poll(timeout_s, _EVENTS_MAX)
        self.on_wait(from_s, monotonic() if timeout_s else from_s)
        for fd, _ in ready:
            reader = readers.get(fd)
            if reader is None:  # trio's epoll, or an earlier callback has cancelled this reader
                has_events |= fd == self._inner_fd
                continue
            try:
                if not reader.callback():
                    continue
            except BaseException as error:
                reader.errors.append(error)
            if fd in readers:  # else the callback has cancelled its own task, which `abort` has handled
                self._remove(fd)
                trio.lowlevel.reschedule(reader.task)
        return has_events

    def sleep_s(self) -> float:
        """Returns the seconds until trio's next deadline."""
        runner = self._runner
        seconds: float = runner.clock.deadline_to_sleep_time(runner.deadlines.next_deadline())
        return seconds

    def poll(self, timeout_s: float, events_max: int) -> list[tuple[int, int]]:
        """Waits like `epoll.poll`, and runs the callback of each served descriptor that is readable.

        Returns trio's own I/O events. It returns none when `timeout_s` has passed, or earlier if a callback
        has made a task runnable or set an earlier deadline.
        """
        end_s = monotonic() + timeout_s
        while not self.dispatch(timeout_s if self.idle_task is None else 0):
            # `runq` has trio's runnable tasks.
            if self._runner.runq or (timeout_s := min(end_s - monotonic(), self.sleep_s())) <= 0:
                return []
            if self.idle_task is not None:
                self.wake_idle_task()
                return []
        return self._inner.poll(0, events_max)


def _runner() -> Any:
    return getattr(trio.lowlevel.current_task(), "_runner", None)


def private_parts_missing() -> str | None:
    """Checks the running loop for the trio internals that `Poller` uses. Returns what is missing, or None."""
    runner = _runner()
    if getattr(runner, "is_guest", None) is not False or not hasattr(runner, "runq"):
        return "trio runs in guest mode"
    if not isinstance(getattr(getattr(runner, "io_manager", None), "_epoll", None), select.epoll | Poller):
        return "trio does not use epoll"
    clock = getattr(runner, "clock", None)
    if type(clock).__name__ != "SystemClock" or not hasattr(clock, "deadline_to_sleep_time"):
        return "trio does not run on the system clock"
    if not callable(getattr(getattr(runner, "deadlines", None), "next_deadline", None)):
        return "this version of trio stores its deadlines differently"
    return None
