"""Measures the steps of the daemon's event loop, and logs the request behind a long one.

A step is the time between two polls, during which no new request is read. It is elapsed time, so it includes
waits for the disk and for a CPU. The loop keeps postponing a timer. If that expires, a thread samples the
stack.
"""

import logging
import math
import sys
import threading
import traceback
from time import monotonic
from types import FrameType
from typing import Final

import trio

from aspenfs.control.protocol import ControlRequest
from aspenfs.fuse import tap, waiting
from aspenfs.host.kernel_timer import KernelTimer
from aspenfs.host.polling import current_poller
from aspenfs.web.connection import HttpConnection

log = logging.getLogger(__name__)

LONG_S: Final = 0.05  # such steps are counted
_SAMPLE_S: Final = 0.25
_POSTPONE_S: Final = 0.15  # the shared timer wakes the loop again before _SAMPLE_S are over
LOGGED_S: Final = LONG_S + _SAMPLE_S  # such a step has been sampled; an election can begin at 0.7 s
_LOG_PAUSE_S: Final = 10.0  # unless a step is the longest so far
_FUNCTIONS_MAX: Final = 12  # in one line of the log
_SERVERS: Final = "aspenfs.fuse.", "aspenfs.control.server", "aspenfs.web.worker"
# These run in a worker of the mount, whose last request has nothing to do with them.
_BETWEEN_REQUESTS: Final = "Poller.dispatch", "WorkerTurns._visit", "Bursts._end", "Bursts._audit"
_FUSE_FIELDS: Final = "opcode={} inode={} uid={} pid={} "


class LoopSteps:
    def __init__(self) -> None:
        self._began_s = math.inf
        self._longest_s = 0.0
        self._long = 0
        self._logged_at_s = -math.inf
        self._sample = math.nan, ""  # the beginning of a step, and what it was doing
        self._timer: KernelTimer | None = None
        self._postponed_s = -math.inf

    def figures(self) -> dict[str, float]:
        return {"loop_longest_step_seconds": round(self._longest_s, 4), "loop_long_steps_total": self._long}

    async def run(self) -> None:
        """Measures the running loop until cancelled."""
        if (poller := current_poller()) is None:
            return
        poller.on_wait, self._timer = self.note_wait, (timer := KernelTimer())
        arguments = threading.get_ident(), timer
        sampler = threading.Thread(target=self._watch, args=arguments, name="loop-steps", daemon=True)
        sampler.start()
        try:
            await trio.sleep_forever()
        finally:
            self._timer = None
            timer.set(0)
            sampler.join()
            timer.close()

    def note_wait(self, from_s: float, until_s: float) -> None:
        """Ends a step where the loop has begun to wait, and begins the next."""
        began_s, self._began_s = self._began_s, until_s
        if until_s - self._postponed_s > _POSTPONE_S and self._timer is not None:
            self._postponed_s = until_s
            self._timer.set(_SAMPLE_S)
        step_s = from_s - began_s
        if step_s > LONG_S:
            self._long += 1
            if step_s > LOGGED_S and (step_s > self._longest_s or from_s - self._logged_at_s > _LOG_PAUSE_S):
                self._logged_at_s = from_s
                sampled, text = self._sample
                text = text if sampled == began_s else "no sample: the process may not have been running"
                log.info("slow step of the event loop: duration_ms=%d %s", step_s * 1000, text)
        if step_s > self._longest_s:
            self._longest_s = step_s

    def _watch(self, thread: int, timer: KernelTimer) -> None:
        while self._timer is timer:
            timer.wait()
            began_s = self._began_s
            if monotonic() - began_s > LONG_S and self._sample[0] != began_s:
                frame = sys._current_frames().get(thread)  # noqa: SLF001 – documented
                if frame is not None and frame.f_code.co_name not in ("dispatch", "readable"):  # these wait
                    self._sample = began_s, _describe(frame)
                del frame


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
    """Returns the fields of the request that a frame serves, or None if an outer frame has to tell."""
    if name in _BETWEEN_REQUESTS:
        return ""
    if not module.startswith(_SERVERS):
        return None
    match name, frame.f_locals:
        case "WorkerTurns._steps", {"worker": worker}:
            header = waiting.Request(waiting.suspended.get(worker.task) or tap.head()).header
            return _FUSE_FIELDS.format(header.opcode, header.inode, header.uid, header.pid)
        case ("RawCalls._take", {"header": raw}) | ("RawCalls._serve", {"request": raw}):
            return _FUSE_FIELDS.format(raw.opcode, raw.inode, raw.uid, raw.pid)
        case "Bursts._decide", {"opcode": opcode, "inode": inode, "uid": uid, "thread": pid}:
            return _FUSE_FIELDS.format(opcode, inode, uid, pid)
        case _, {"request": ControlRequest(method=method), "uid": uid, "pid": pid}:
            return f"method={method} uid={uid} pid={pid} "
        case _, {"client": HttpConnection(peer=peer)}:
            return f"http remote={peer.remote} " if peer.remote else f"http uid={peer.uid} pid={peer.pid} "
    return None
