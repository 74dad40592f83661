"""File systems for tests, whose whole values have tasks and timers as in a daemon."""

from collections.abc import Awaitable, Callable
from typing import Any

import trio

from aspenfs.daemon.tasks import BackgroundTasks
from aspenfs.host.system import SystemClock
from aspenfs.vfs.filesystem import FileSystem
from aspenfs.vfs.values.host import ValueHost


class _LoopTasks(BackgroundTasks):
    """Its tasks last until `trio.run` ends, and their errors fail the test."""

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        trio.lowlevel.spawn_system_task(work)


class _LoopClock(SystemClock):
    def monotonic_ns(self) -> int:
        return int(trio.current_time() * 1e9)


def trio_host() -> ValueHost:
    return ValueHost(_LoopTasks(), _LoopClock(), None, lambda: False, lambda: None, True)


def file_system(*arguments: Any, **options: Any) -> FileSystem:
    """Takes the arguments of `FileSystem`."""
    return FileSystem(*arguments, **options, value_host=trio_host())
