"""The fast path of a control connection: requests that run without a task (`Command.fast_path`).

A task and a write of its own cost a small request more than its work does. These requests start in the order
of their arrival, and the answers of one turn of the loop share a write.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

import trio

from aspenfs import errors
from aspenfs.control import protocol
from aspenfs.control.command import FastPath
from aspenfs.control.outbox import ControlOutbox

log = logging.getLogger(__name__)


class FastPathRequests:
    """Runs one connection's fast-path requests, and batches their answers.

    A request stays in `running` until its answer is written, so the bound on requests bounds answers too.
    """

    def __init__(
        self, outbox: ControlOutbox, client: bytes, ended: Callable[[int, object], object] = lambda *_: None
    ) -> None:
        """`ended` gets each request's id and outcome, before its answer is written."""
        self._ended = ended
        self._outbox = outbox
        self._client = client
        self.running: dict[int, protocol.ControlRequest] = {}
        self._answers: dict[int, bytes] = {}
        self._answered = trio.Event()
        self._awaited = -1, trio.Event()  # the request of the last call of `written`, and its event

    def start(self, request: protocol.ControlRequest, fast_path: FastPath) -> bool:
        """Tries to start a request on its fast path. Returns False if it needs the regular handler."""
        self.running[request.id] = request
        is_started = fast_path(request.params, self._client, partial(self._answer, request))
        if not is_started:
            del self.running[request.id]
        return is_started

    def written(self, number: int) -> trio.Event:
        """Returns an event that is set when request `number` is answered. Works for one request at a time."""
        self._awaited = number, trio.Event()
        if number not in self.running:
            self._awaited[1].set()
        return self._awaited[1]

    def cancel(self, number: int) -> None:
        """Answers a request with Closed. The request may still take effect."""
        self._answer(self.running[number], errors.Closed("cancelled"))

    def _answer(self, request: protocol.ControlRequest, outcome: Any) -> None:
        if self.running.get(request.id) is not request or request.id in self._answers:
            return  # it was cancelled, or the connection has ended
        if not isinstance(outcome, Exception):
            message = {"id": request.id, "result": outcome}
        else:
            if not isinstance(outcome, errors.AspenError):
                log.error("control: method=%s failed", request.method, exc_info=outcome)
                outcome = errors.RemoteFailure(f"the daemon failed to handle {request.method}; see its log")
            message = {"id": request.id, "error": protocol.encode_error(outcome)}
        self._ended(request.id, outcome)
        self._answers[request.id] = protocol.encode(message)
        if len(self._answers) == len(self.running) and not self._outbox.is_busy:
            self._write()  # no further answer can join these
        else:
            self._answered.set()

    def _write(self) -> None:
        answers, self._answers = self._answers, {}
        for number in answers:
            del self.running[number]
        self._outbox.write(b"".join(answers.values()))
        awaited_number, was_written = self._awaited
        if awaited_number in answers:
            was_written.set()

    async def run(self) -> None:
        """Writes the answers that had to wait, until the connection cancels it."""
        try:
            while True:
                await self._answered.wait()
                self._answered = trio.Event()
                if self._answers:
                    await self._outbox.wait_room()
                    self._write()
        finally:
            self.running.clear()
