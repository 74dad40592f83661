"""The daemon's pool of processes that render pages.

A thread would not do: one regular expression of a lexer can hold the GIL for minutes, and the daemon's event
loop also runs Raft. A request is a pickle; the response is bytes that the daemon does not interpret.
"""

import logging
import pickle
import struct
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.host.processes import children, python_child

log = logging.getLogger(__name__)

PROCESSES_MAX: Final = 2  # so that one slow page does not hold up all others
RENDER_S: Final = 60  # for a turn and the work, on a host that is very busy
_HEAD: Final = struct.Struct(">?I")  # as in process.py: succeeded, bytes that follow


class RendererPool:
    """A pool of rendering processes. Each of `packages` has a directory `templates` and a module `filters`.

    A process starts on demand, and exits when it has been idle for a while or its pipe is closed.
    """

    def __init__(self, packages: Sequence[str]) -> None:
        self._packages = packages
        self._turns = trio.Semaphore(PROCESSES_MAX)
        self._idle: list[trio.Process] = []

    async def render(self, template: str, values: Mapping[str, Any]) -> bytes:
        """Renders a template to HTML. Raises Overloaded on a timeout, and Unavailable if rendering fails."""
        request = pickle.dumps((template, values))
        with trio.move_on_after(RENDER_S):
            async with self._turns:
                while True:
                    is_new = not self._idle
                    try:
                        return await self._ask(await self._start() if is_new else self._idle.pop(), request)
                    except (trio.BrokenResourceError, trio.ClosedResourceError, OSError, EOFError) as error:
                        if is_new:  # an idle one may just have ended
                            raise _failure(repr(error)) from error
        raise errors.Overloaded("this host is too busy to render the page: try again, or use another host")

    async def _start(self) -> trio.Process:
        child = python_child.prepare(f"{__package__}.process", *self._packages)
        process = await children.start(**child, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        trio.lowlevel.spawn_system_task(_reap, process)
        return process

    async def _ask(self, process: trio.Process, request: bytes) -> bytes:
        assert process.stdio is not None
        try:
            await process.stdio.send_all(request)
            succeeded, size = _HEAD.unpack(await children.receive(process.stdio, _HEAD.size))
            answer = await children.receive(process.stdio, size)
        except BaseException:
            process.kill()  # else the next visitor would get the rest of this answer
            raise
        self._idle.append(process)
        if not succeeded:
            raise _failure(answer.decode(errors="replace"))
        return answer


def _failure(cause: str) -> errors.Unavailable:
    log.error("pages: rendering failed: %s", cause)
    return errors.Unavailable("the page cannot be rendered; the daemon's log has the cause")


async def _reap(process: trio.Process) -> None:
    """Waits for a rendering process so that it leaves no zombie, and kills it when the daemon stops."""
    try:
        await process.wait()
    finally:
        await children.end(process)
