"""Blocking reads and poll(2) for streaming files, which behave like pipes (`OpenFile.endless`).

A read that has nothing to return must end when its caller gets a signal; the kernel would otherwise keep even
a killed process waiting. It must also end with the session, and leave workers for other requests.
"""

import contextlib
import logging
import select
import struct
from typing import Final

import pyfuse3
import trio

from aspenfs import errors
from aspenfs.fuse import tap, waiting
from aspenfs.limits import REQUESTS_IN_FLIGHT_MAX
from aspenfs.vfs.tree import OpenFile

log = logging.getLogger(__name__)

WAITING_READS_MAX: Final = REQUESTS_IN_FLIGHT_MAX // 2
_POLL_IN: Final = struct.Struct("=QQ")  # the handle, and the kernel's number for waking its pollers
_NOTIFY_POLL: Final = 1
_LOOK_S: Final = 1.0
_READABLE: Final = select.POLLIN | select.POLLRDNORM
_ALWAYS_READY: Final = _READABLE | select.POLLOUT | select.POLLWRNORM


class StreamingFiles:
    def __init__(self, polled: dict[int, int] | None = None) -> None:
        """`polled` is a table of the ledger: by handle, the kernel's number for waking its pollers."""
        # An entry comes and goes with that of `_handles`. `wake_inherited` removes those of the previous
        # daemon.
        self._polled = {} if polled is None else polled
        # Maps the id of a READ to the scope that interrupts it, while it runs.
        self._reads: dict[int, trio.CancelScope] = {}
        # Maps a file to the handle that wakes its pollers, from the first poll that brings one until its
        # release.
        self._handles: dict[OpenFile, pyfuse3.PollHandle] = {}
        # Maps a polled file to the scope of the task that waits for its data, while that task runs.
        self._armed: dict[OpenFile, trio.CancelScope] = {}
        self._nursery: trio.Nursery | None = None
        self._has_waited = trio.Event()
        self._hands_over = False
        self.reads_left = 0  # this many reads stay in their slots for the successor

    def start(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        nursery.start_soon(self._stop_when_aborted)

    async def _stop_when_aborted(self) -> None:
        """Cancels the waiting reads when the FUSE connection is aborted. The kernel then sends no interrupts,
        and pyfuse3 would wait for the reads for ever.
        """
        await self._has_waited.wait()
        while tap.is_connected():  # noqa: ASYNC110 – only one task may wait for the device
            await trio.sleep(_LOOK_S)
        self.stop()

    def wake_inherited(self) -> None:
        """Makes the processes poll again that waited for a file of the previous daemon."""
        for number in self._polled.values():
            with contextlib.suppress(OSError):  # the mount is gone
                tap.send(tap.device(), 0, _NOTIFY_POLL, struct.pack("=Q", number))
        self._polled.clear()

    def stop(self, *, hands_over: bool = False) -> None:
        """Cancels all waiting reads, at the end of the FUSE session. A successor repeats them."""
        self._nursery = None
        self._hands_over = hands_over
        for scope in self._reads.values():
            scope.cancel()

    def interrupt(self, request: int) -> bool:
        """Ends a waiting read with EINTR. Returns False if `request` is not such a read."""
        scope = self._reads.get(request)
        if scope is not None:
            scope.cancel()
        return scope is not None

    async def read(
        self, request: int, file: OpenFile, offset: int, size: int, *, waits: bool
    ) -> bytes | None:
        """Reads from a streaming file, waiting for data if `waits`. Returns None if it was interrupted.
        Raises WouldBlock if there is no data and it may not wait.
        """
        waiting.stream_reads.add(request)
        try:
            with trio.CancelScope() as self._reads[request]:
                if waits and self._nursery is not None and len(self._reads) <= WAITING_READS_MAX:
                    self._has_waited.set()
                    await file.wait_readable()
                elif self._hands_over:
                    await self._leave_read()
                elif not await file.prepare_read():
                    raise errors.WouldBlock("nothing to read yet")
                return await file.read(offset, size)
        finally:
            del self._reads[request]
            waiting.stream_reads.discard(request)
            self._arm(file)  # edge-triggered epoll(7) does not poll again before it is notified
        if self._hands_over:
            await self._leave_read()
        return None

    async def _leave_read(self) -> None:
        """Leaves a read unanswered until the session is cancelled, so that the successor repeats it."""
        self.reads_left += 1
        try:
            await trio.sleep_forever()
        finally:
            self.reads_left -= 1

    async def poll(self, file: OpenFile, handle: pyfuse3.PollHandle | None) -> int:
        """Returns the file's current poll(2) events. `handle` is notified when the file becomes readable."""
        if not file.endless:
            return _ALWAYS_READY
        if handle is not None:
            if file not in self._handles:
                _, wake_number = tap.arguments(_POLL_IN)
                self._polled[file.handle] = wake_number
            self._handles[file] = handle
        if await file.prepare_read():
            return _READABLE
        self._arm(file)
        return 0

    def release(self, file: OpenFile) -> None:
        self._handles.pop(file, None)
        self._polled.pop(file.handle, None)
        if file in self._armed:
            self._armed[file].cancel()

    def _arm(self, file: OpenFile) -> None:
        """Starts a task that wakes a polled file's pollers when it has data, unless one is running."""
        if file in self._handles and file not in self._armed and self._nursery is not None:
            self._armed[file] = trio.CancelScope()
            self._nursery.start_soon(self._notify, file)

    async def _notify(self, file: OpenFile) -> None:
        try:
            with self._armed[file], contextlib.suppress(errors.AspenError):  # the next poll reports it
                await file.wait_readable()
        except Exception:
            log.exception("unexpected error in poll")
        del self._armed[file]
        if file in self._handles:  # the kernel's handle stays the same as long as the file is open
            with contextlib.suppress(OSError):  # the mount is gone
                self._handles[file].notify()
