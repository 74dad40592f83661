"""Measures the steps of the daemon's event loop, and logs the request behind a long one.

A step is the time between two polls, during which no new request is read. It is elapsed time, so it includes
waits for the disk and for a CPU. The loop keeps postponing a timer. If that expires, a thread samples the
stack.

The servers do not record which request they are serving, since every request would pay for that. So
`_request_of` reads it from the sampled stack, by the names of their functions and local variables. If one of
those is renamed, the log line lacks the request; `tests/mount/daemon/test_slow_steps.py` checks those lines.
"""

import logging
import math
import sys
import threading
import traceback
from time import monotonic
from types import FrameType
from typing import Final, NamedTuple

import trio

from aspenfs.control.protocol import ControlRequest
from aspenfs.fuse import tap, waiting
from aspenfs.host.loop.kernel_timer import KernelTimer
from aspenfs.host.loop.polling import current_poller
from aspenfs.web.connection import HttpConnection

log = logging.getLogger(__name__)

LONG_S: Final = 0.05  # such steps are counted
_SAMPLE_S: Final = 0.25  # from the last postponement of the timer to the sample
_POSTPONE_S: Final = 0.15  # the shared timer wakes the loop again before _SAMPLE_S are over
LOGGED_S: Final = LONG_S + _SAMPLE_S  # such a step has been sampled; an election can begin at 0.7 s
_LOG_PAUSE_S: Final = 10.0  # between two lines of the log, unless a step is the longest so far
_FUNCTIONS_MAX: Final = 12  # in one line of the log
# The modules whose frames may hold a request.
_SERVERS: Final = "aspenfs.fuse.", "aspenfs.control.server", "aspenfs.web.worker"
# A worker of the mount runs these between two requests, so its last request must not be blamed for them.
_BETWEEN_REQUESTS: Final = "Poller.dispatch", "WorkerTurns._visit", "Bursts._end", "Bursts._audit"
_WAITING: Final = "dispatch", "readable"  # in these functions the loop waits for work, which is no step
_FUSE_FIELDS: Final = "opcode={} inode={} uid={} pid={} "


class _Sample(NamedTuple):
    began_s: float  # the beginning of the step, which identifies it
    text: str  # its request and its functions


class LoopSteps:
    """Counts the long steps of one event loop. `note_wait` runs in the loop, and `_watch` in a thread."""

    def __init__(self) -> None:
        self._began_s = math.inf  # of the present step
        self._longest_s = 0.0
        self._long_count = 0
        self._logged_at_s = -math.inf
        self._sample = _Sample(math.nan, "")  # the latest
        self._timer: KernelTimer | None = None  # None ends the sampling thread
        self._postponed_s = -math.inf

    def figures(self) -> dict[str, float]:
        return {
            "loop_longest_step_seconds": round(self._longest_s, 4),
            "loop_long_steps_total": self._long_count,
        }

    async def run(self) -> None:
        """Measures the running loop until cancelled."""
        if (poller := current_poller()) is None:
            return
        timer = KernelTimer()
        poller.on_wait = self.note_wait
        self._timer = timer
        arguments = threading.get_ident(), timer
        sampler = threading.Thread(target=self._watch, args=arguments, name="loop-steps", daemon=True)
        sampler.start()
        try:
            await trio.sleep_forever()
        finally:
            self._timer = None
            timer.set(0)  # wakes the thread
            sampler.join()
            timer.close()

    def note_wait(self, from_s: float, until_s: float) -> None:
        """Notes a wait of the loop. The last step has ended at `from_s`, and the next begins at `until_s`."""
        began_s = self._began_s
        self._began_s = until_s
        if until_s - self._postponed_s > _POSTPONE_S and self._timer is not None:
            self._postponed_s = until_s
            self._timer.set(_SAMPLE_S)
        step_s = from_s - began_s
        if step_s > LONG_S:
            self._long_count += 1
            may_log = step_s > self._longest_s or from_s - self._logged_at_s > _LOG_PAUSE_S
            if step_s > LOGGED_S and may_log:
                self._logged_at_s = from_s
                sampled_step_s, text = self._sample
                if sampled_step_s != began_s:
                    text = "no sample: the process may not have been running"
                log.info("slow step of the event loop: duration_ms=%d %s", step_s * 1000, text)
        if step_s > self._longest_s:
            self._longest_s = step_s

    def _watch(self, thread: int, timer: KernelTimer) -> None:
        """Samples the stack of the loop's `thread` when the timer expires, once in each long step."""
        while self._timer is timer:
            timer.wait()
            began_s = self._began_s
            if monotonic() - began_s > LONG_S and self._sample.began_s != began_s:
                frame = sys._current_frames().get(thread)  # noqa: SLF001 – documented
                if frame is not None and frame.f_code.co_name not in _WAITING:
                    self._sample = _Sample(began_s, _describe(frame))
                del frame  # or its locals would stay alive until the next sample


def _describe(innermost: FrameType) -> str:
    """Returns the request and the functions of a stack. It shows no argument, since any may be secret."""
    request = None
    functions = []
    for frame, line in traceback.walk_stack(innermost):
        module = frame.f_globals.get("__name__", "")
        name = frame.f_code.co_qualname
        if frame is innermost or module.startswith("aspenfs."):
            functions.append(f"{name}:{line}")
        if request is None:
            request = _request_of(frame, module, name)
    if len(functions) > _FUNCTIONS_MAX:
        functions[_FUNCTIONS_MAX // 2 : -_FUNCTIONS_MAX // 2] = ["..."]
    return f"{request or ''}in {' > '.join(reversed(functions))}"


def _request_of(frame: FrameType, module: str, name: str) -> str | None:
    """Describes the request that a frame serves, from the frame's local variables.

    Returns "" if the stack serves no request, and None if the search has to go on with the calling frame.
    """
    if name in _BETWEEN_REQUESTS:
        return ""
    if not module.startswith(_SERVERS):
        return None
    match name, frame.f_locals:
        # A FUSE request in a worker. The tap has its header, unless the request was suspended before.
        case "WorkerTurns._steps", {"worker": worker}:
            header = waiting.Request(waiting.suspended.get(worker.task) or tap.head()).header
            return _FUSE_FIELDS.format(header.opcode, header.inode, header.uid, header.pid)
        # A FUSE request that is answered without pyfuse3.
        case ("RawCalls._take", {"header": raw}) | ("RawCalls._serve", {"request": raw}):
            return _FUSE_FIELDS.format(raw.opcode, raw.inode, raw.uid, raw.pid)
        case "Bursts._decide", {"opcode": opcode, "inode": inode, "uid": uid, "thread": pid}:
            return _FUSE_FIELDS.format(opcode, inode, uid, pid)
        # These two are recognized by their locals alone, in any function of the servers.
        case _, {"request": ControlRequest(method=method), "uid": uid, "pid": pid}:
            return f"method={method} uid={uid} pid={pid} "
        case _, {"client": HttpConnection(peer=peer)}:
            return f"http remote={peer.remote} " if peer.remote else f"http uid={peer.uid} pid={peer.pid} "
    return None
