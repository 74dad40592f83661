"""The keeper: the process that holds a mount while its daemon is replaced (docs/dev/design/takeover.md).

It starts the daemon, holds the descriptors that the daemon gives it, and gives them to each successor. It
runs until the unmount, so it outlives the installation that it was loaded from. It therefore imports nothing
late, knows little, and speaks the messages of `keeper_messages.py` with daemons of later releases.
"""

import errno
import json
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from aspenfs.daemon.takeover import readiness
from aspenfs.daemon.takeover.keeper_messages import (
    CHANNEL_VARIABLE,
    PLAN_VARIABLE,
    Message,
    Plan,
    receive,
    send,
)

FAILURES_MAX: Final = 3  # daemons in a row that end by themselves before STEADY_S of service
STEADY_S: Final = 10.0
RETRY_S: Final = 0.2  # before the second and later attempts
RESTART_S_MIN: Final = 60.0  # for a restart, whatever pause_max is: a sound handover can take a third of it
DYING_S: Final = 30.0  # for a killed daemon, whose last sync may still be waiting for the disk
EXIT_MOUNT: Final = 32  # of mount(8); systemd then starts the unit again
_STATUS_S: Final = 0.2  # for the exit status of a daemon whose files are closed
_PINGS_PER_WATCHDOG: Final = 4
_REPLY: Final = struct.Struct("=IiQ")  # struct fuse_out_header
_REQUEST: Final = struct.Struct("=I4xQ")  # of struct fuse_in_header: length, unique
_SLOTS: Final = struct.Struct("=II")  # of struct shared in tap.c: slots in use, bytes of one
_FIRST_SLOT_AT: Final = 1 << 16


class _Daemon:
    """One daemon process, and what it has reported."""

    def __init__(self, plan: Plan, output: int | None) -> None:
        self.plan = plan
        self.is_loaded = False  # it has imported its modules, and waits for "begin"
        self.is_gone = False  # its channel has closed; the kernel may still hold up one of its threads
        self.serves_since_s: float | None = None
        self.heard_s = time.monotonic()  # of its last message
        self.report: readiness.ReadinessReport | None = None  # that it is ready, or why it has failed
        self.format = 0  # of what daemons hand over to each other; 0 until it is loaded
        self.process: subprocess.Popen[bytes] | None = None
        self.channel, daemon_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        for_daemon = {readiness.OPTIONS_VARIABLE: plan["options"], CHANNEL_VARIABLE: str(daemon_end.fileno())}
        variables = {**os.environ, **plan["variables"], **for_daemon}
        with daemon_end:
            signal.pthread_sigmask(signal.SIG_BLOCK, readiness.HARMLESS_SIGNALS)  # the daemon inherits that
            try:
                self.process = subprocess.Popen(
                    plan["command"],
                    env={name: value for name, value in variables.items() if value is not None},
                    cwd="/",
                    pass_fds=[daemon_end.fileno()],
                    stdout=output,
                    stderr=output,
                )
            except OSError as error:
                self.report = {"error": f"{plan['command'][0]}: {error.strerror}"}
            signal.pthread_sigmask(signal.SIG_UNBLOCK, readiness.HARMLESS_SIGNALS)

    @property
    def is_ready(self) -> bool:
        return self.report is not None and "ready" in self.report

    def signal(self, number: int) -> None:
        if self.process is not None:
            self.process.send_signal(number)

    def status(self, timeout_s: float = _STATUS_S) -> int | None:
        """Returns the exit status as `subprocess` has it; None while the kernel holds up a thread."""
        with suppress(subprocess.TimeoutExpired):
            return EXIT_MOUNT if self.process is None else self.process.wait(timeout_s)
        return None

    def cause(self) -> str:
        """Returns why it has ended."""
        if self.report is not None and "error" in self.report:
            return self.report["error"]
        status = self.status()
        if status is None:
            return "it has exited"
        return f"it was killed by signal {-status}" if status < 0 else f"it exited with code {status}"


class Keeper:
    """Runs the daemons of one mount, one after the other. It has one thread."""

    def __init__(self, directory: str) -> None:
        """Takes its settings out of the environment, whose rest the daemons inherit."""
        self._directory = directory
        self._plan: Plan = json.loads(os.environ.pop(PLAN_VARIABLE))
        self._ready_fd = readiness.ready_fd(os.environ)
        self._is_foreground = self._ready_fd is None
        self._has_reported = False
        self._watchdog_s = readiness.watchdog_s(os.environ, os.getpid())
        self._manager = {"NOTIFY_SOCKET": os.environ.get("NOTIFY_SOCKET", "")}
        for name in (readiness.READY_FD_VARIABLE, "NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"):
            os.environ.pop(name, None)
        # Descriptors by name. The first daemon sends those that every successor gets, such as "device" for
        # /dev/fuse. So `_kept` is empty until the mount is served, and again once it has ended.
        self._kept: dict[str, int] = {}
        self._left: dict[str, int] = {}  # what the last daemon has left, until a successor is ready
        self._listener: socket.socket | None = None
        self._clients: list[socket.socket] = []  # whose request is not read yet
        self._requests: list[tuple[socket.socket, Message]] = []  # that wait for a daemon that is ready
        self._stoppers: list[socket.socket] = []  # that have asked for a stop
        self._daemons: list[_Daemon] = []  # whose processes may still exist
        self._connection = 0  # the kernel's number of the FUSE connection
        self._format = 0  # of the first daemon; a successor must have the same
        self._failures = 0  # see FAILURES_MAX
        self._is_stopping = False
        self._has_crashed = False  # since the last request "wait" or "restart"
        self._pinged_s = time.monotonic()
        # Each signal writes its number into this pair of sockets, which wakes `_wait`.
        self._signals, wake = socket.socketpair()
        wake.setblocking(False)
        signal.set_wakeup_fd(wake.detach())
        for number in (signal.SIGTERM, signal.SIGINT, *readiness.HARMLESS_SIGNALS):
            signal.signal(number, lambda *_: None)
        self._daemon = self._spawn(self._plan)

    def run(self) -> int:
        """Keeps the mount until it ends, and returns an exit code as defined by mount(8)."""
        self._begin(self._daemon)
        while True:
            self._wait(lambda: self._daemon.is_gone or (bool(self._requests) and self._daemon.is_ready))
            if not self._daemon.is_gone:
                self._serve(*self._requests.pop(0))
            elif not self._kept:  # it has ended the mount, or has never served one
                status = self._daemon.status(DYING_S)
                if status != 0:
                    self._fail_stops(self._daemon.cause())
                if status is None:
                    return EXIT_MOUNT
                return 128 - status if status < 0 else status  # a signal becomes 128 + N, as in a shell
            else:
                self._has_crashed = True
                self._fail_stops(self._daemon.cause())
                self._log("ERROR", f"the daemon has exited, so a successor starts: {self._daemon.cause()}")
                if cause := self._replace(time.monotonic() + self._plan["pause_max_s"]):
                    return self._give_up(cause)

    # --- replacing the daemon ---

    def _spawn(self, plan: Plan) -> _Daemon:
        """Starts a daemon, which loads its modules and then waits for `_begin`."""
        output = None if self._is_foreground else self._open_log()
        self._daemons.append(daemon := _Daemon(plan, output))
        if output is not None:
            os.close(output)
        return daemon

    def _begin(self, daemon: _Daemon) -> None:
        self._daemon = daemon
        descriptors = self._kept | self._left
        send(daemon.channel, {"do": "begin", "pid": os.getpid(), "watchdog_s": self._watchdog_s}, descriptors)

    def _take_over(self, successor: _Daemon, deadline_s: float) -> bool:
        """Gives the mount to `successor`. Returns whether that serves in time; otherwise it is killed."""
        self._begin(successor)
        self._wait(
            lambda: bool(successor.serves_since_s) or successor.is_gone or self._is_abandoned(), deadline_s
        )
        if successor.serves_since_s:
            return True
        if not successor.is_gone:
            successor.report = {"error": "it did not start serving within pause_max"}
            self._kill(successor)
        return False

    def _replace(self, deadline_s: float) -> str:
        """Starts successors by the present plan until one serves. Returns why none does, or ""."""
        while True:
            last = self._daemon
            status = last.status()
            if last.serves_since_s and time.monotonic() - last.serves_since_s > STEADY_S:
                self._failures = 0
            has_failed_by_itself = status not in (None, -signal.SIGKILL) or "error" in (last.report or {})
            if status in (-signal.SIGTERM, -signal.SIGINT):  # it was told to stop before it had its handlers
                self._is_stopping = True
            elif has_failed_by_itself and last.plan is self._plan:  # a failed restart has another plan
                self._failures += 1
            if self._is_unmounted():
                return "it is unmounted"
            if self._failures >= FAILURES_MAX:
                return f"{FAILURES_MAX} daemons in a row have failed; the last: {last.cause()}"
            if time.monotonic() >= deadline_s or not last.is_gone:
                return f"no successor has taken over; the last: {last.cause()}"
            if self._take_over(self._spawn(self._plan), deadline_s):
                return ""
            self._log("ERROR", f"the successor has failed: {self._daemon.cause()}")
            self._wait(lambda: False, time.monotonic() + RETRY_S)

    def _restart(self, plan: Plan) -> Message:
        """Replaces a daemon that serves, and returns the answer for the command that has asked for it.

        The successor loads while the old daemon still serves. The pause then has three parts, each a third of
        its limit: the old daemon hands over, the successor begins to serve, and if that fails, a daemon of
        the present plan does.
        """
        old = self._daemon
        successor = self._spawn(plan)
        third_s = max(plan["pause_max_s"], RESTART_S_MIN) / 3
        self._wait(lambda: successor.is_loaded or successor.is_gone, time.monotonic() + 3 * third_s)
        if successor.format != self._format or successor.is_gone:
            self._kill(successor)
            if successor.format in (0, self._format):
                return {
                    "error": (
                        f"the new daemon failed to load, so the old one keeps running: {successor.cause()}"
                    )
                }
            return {"error": "the installed release cannot take this mount over: unmount, and mount again"}
        begun_s = time.monotonic()
        self._log("INFO", "the daemon is handing over")
        send(old.channel, {"do": "hand over"})
        if not self._wait(lambda: old.is_gone or not self._kept, begun_s + third_s):
            self._log("ERROR", "the daemon did not hand over in time, and is being killed")
            self._kill(old)
        if not (self._kept and old.is_gone):
            self._kill(successor)
            return {"error": "the daemon cannot be stopped" if self._kept else "it was unmounted meanwhile"}
        if not self._take_over(successor, begun_s + 2 * third_s):
            error = f"the new daemon has failed: {successor.cause()}"
            self._log("ERROR", error)
            if cause := self._replace(begun_s + 3 * third_s):
                sys.exit(self._give_up(f"{error}; with the former settings, {cause}"))
            self._wait(lambda: self._daemon.report is not None or self._daemon.is_gone)
            return {"error": f"{error}; the mount continues as it was before"}
        self._plan = plan
        self._failures = 0
        pause_s = time.monotonic() - begun_s
        self._wait(lambda: successor.report is not None or successor.is_gone)
        if not (successor.is_ready or self._kept):
            return {"error": "it was unmounted meanwhile"}
        if successor.report is None or not successor.is_ready:
            return {"error": f"the new daemon has taken over, and then exited: {successor.cause()}"}
        return {**successor.report, "pause_s": pause_s}

    def _kill(self, daemon: _Daemon) -> None:
        daemon.signal(signal.SIGKILL)
        self._wait(lambda: daemon.is_gone, time.monotonic() + DYING_S)

    def _is_unmounted(self) -> bool:
        if not self._kept:  # a daemon has ended it
            return True
        device = select.poll()
        device.register(self._kept["device"], 0)  # only POLLERR, which /dev/fuse has after an unmount
        return bool(device.poll(0))

    def _is_abandoned(self) -> bool:
        """Whether the mount of a crashed daemon was unmounted, so that its state must be free at once."""
        return self._has_crashed and bool(self._kept) and self._is_unmounted()

    def _give_up(self, cause: str) -> int:
        """Leaves the mount as a killed daemon without a keeper does: every call gives ENOTCONN."""
        if not self._kept:
            return 0
        is_unmounted = self._is_unmounted()
        if not is_unmounted:
            self._log(
                "ERROR", f"the mount is given up, and returns ENOTCONN until it is mounted again: {cause}"
            )
        self._fail_stops(cause)
        for name in ("keeper", "keeper.pid", "daemon.pid"):
            with suppress(OSError):
                os.unlink(os.path.join(self._directory, name))
        for client, _ in self._requests:
            send(client, {"error": cause})
        os.close(self._kept["lock"])
        self._notify(f"STATUS={cause}")
        with suppress(OSError):  # the connection has ended
            self._refuse_requests()
        return 0 if is_unmounted else EXIT_MOUNT

    def _refuse_requests(self) -> None:
        """Answers all requests with ENOTCONN, until the processes of all ended daemons are gone.

        One of their threads may be waiting in the kernel for the caller of a request. That thread has the
        device open, so closing ours would not end the connection.
        """
        device = self._kept["device"]
        slots = self._kept["slots"]
        # It begins with the requests that a daemon has read and not answered, which the slots have.
        used, slot_bytes = _SLOTS.unpack(os.pread(slots, _SLOTS.size, 0))
        requests = [os.pread(slots, _REQUEST.size, _FIRST_SLOT_AT + n * slot_bytes) for n in range(used)]
        while any(daemon.status(0) is None for daemon in self._daemons):
            for length, unique in map(_REQUEST.unpack_from, requests):
                with suppress(FileNotFoundError):  # answered before, or it takes no answer
                    if length and unique:
                        os.write(device, _REPLY.pack(_REPLY.size, -errno.ENOTCONN, unique))
            requests = []
            with suppress(BlockingIOError):
                if select.select([device], [], [], RETRY_S)[0]:
                    requests = [os.read(device, slot_bytes)]

    # --- events ---

    def _wait(self, holds: Callable[[], bool], deadline_s: float | None = None) -> bool:
        """Handles messages, signals and the watchdog until `holds`. Returns False at the deadline."""
        while not holds():
            timeouts_s = [] if deadline_s is None else [deadline_s - time.monotonic()]
            if timeouts_s and timeouts_s[0] <= 0:
                return False
            if self._watchdog_s is not None:
                timeouts_s.append(self._run_watchdog(self._watchdog_s))
            if not self._daemon.serves_since_s and self._kept:
                timeouts_s.append(RETRY_S / 10)  # for `_is_abandoned`
            self._daemons = [
                daemon for daemon in self._daemons if not daemon.is_gone or daemon.status(0) is None
            ]
            daemons = {daemon.channel: daemon for daemon in self._daemons if not daemon.is_gone}
            sockets = [*daemons, self._signals, *self._clients, *filter(None, [self._listener])]
            for ready in select.select(sockets, [], [], min(timeouts_s, default=None))[0]:
                if ready in daemons:
                    self._on_message(daemons[ready])
                elif ready is self._signals:
                    self._on_signals(ready.recv(64))
                elif ready is self._listener:
                    self._clients.append(ready.accept()[0])
                elif ready in self._clients:
                    self._read_request(ready)
        return True

    def _run_watchdog(self, timeout_s: float) -> float:
        """Pings systemd's watchdog, and kills a daemon whose loop hangs. Returns when to call it again."""
        now_s = time.monotonic()
        period_s = timeout_s / _PINGS_PER_WATCHDOG
        daemon = self._daemon
        if now_s - self._pinged_s >= period_s:
            self._pinged_s = now_s
            self._notify(readiness.ALIVE)
            silent_s = now_s - daemon.heard_s
            if daemon.serves_since_s and not daemon.is_gone and silent_s > timeout_s:
                self._log("ERROR", f"the daemon has been unresponsive for {silent_s:.0f} s")
                # With SIGABRT it logs where its threads are. A stopped process needs SIGKILL.
                daemon.signal(signal.SIGABRT if silent_s < timeout_s + 2 * period_s else signal.SIGKILL)
        return self._pinged_s + period_s - now_s

    def _on_signals(self, numbers: bytes) -> None:
        if signal.SIGTERM in numbers or signal.SIGINT in numbers:
            self._stop()
        elif signal.SIGHUP in numbers:
            self._daemon.signal(signal.SIGHUP)

    def _stop(self) -> None:
        """Passes SIGTERM on. A successor gets it when it serves, so that it ends the mount in order."""
        self._is_stopping = True
        if self._daemon.serves_since_s or not self._kept:
            self._daemon.signal(signal.SIGTERM)

    def _fail_stops(self, cause: str) -> None:
        """Tells the commands that have asked for a stop why the daemon has not ended in order."""
        while self._stoppers:
            with self._stoppers.pop() as client:
                send(client, {"error": cause})

    def _on_message(self, daemon: _Daemon) -> None:
        message, descriptors = receive(daemon.channel)
        daemon.heard_s = time.monotonic()
        match message.get("is"):
            case None if not message:  # all of its threads that could write to the state have ended
                daemon.is_gone = True
                daemon.channel.close()
            case "loaded":
                daemon.is_loaded = True
                daemon.format = message["format"]
            case "serving":
                daemon.serves_since_s = daemon.heard_s
                if descriptors:  # only the first daemon sends any
                    self._listener = socket.socket(fileno=descriptors.pop("socket"))
                    self._kept = descriptors
                    self._connection = message["connection"]
                    self._format = daemon.format
                if self._is_stopping:
                    self._stop()
            case "leaving":
                _close({name: self._left[name] for name in descriptors.keys() & self._left.keys()})
                self._left |= descriptors
            case "reporting":
                self._on_report(daemon, message["report"])
            case "waiting":
                descriptor = None if self._has_reported else self._ready_fd  # the report has closed it
                readiness.report_waiting(descriptor, message["text"], self._manager)
            case "notifying":
                self._notify(message["state"])
            case "stopping":
                self._is_stopping = True
            case "ending":
                _close(self._kept)
                _close(self._left)
                if self._listener is not None:
                    self._listener.close()
                    self._listener = None

    def _on_report(self, daemon: _Daemon, report: readiness.ReadinessReport) -> None:
        daemon.report = report
        if report.get("ready"):
            _close(self._left)
        if not self._has_reported:
            self._has_reported = True
            readiness.report(self._ready_fd, report, self._manager)
        elif report.get("ready"):
            self._notify("STATUS=mounted")

    def _read_request(self, client: socket.socket) -> None:
        self._clients.remove(client)
        request, descriptors = receive(client)
        _close(descriptors)
        match request.get("do"):
            case "describe":
                is_paused = self._daemon.is_gone or not self._daemon.serves_since_s
                facts = {"connection": self._connection, "has_crashed": self._has_crashed}
                send(client, {**self._plan, **facts, "is_paused": is_paused, "uid": os.geteuid()})
                client.close()
            case "stop":
                if request.get("reports"):  # an older command takes any message for the end
                    self._stoppers.append(client.dup())
                client.detach()  # it stays open, so that the client sees when this process ends
                self._stop()
            case "restart" | "wait":
                self._requests.append((client, request))
            case _:
                client.close()

    def _serve(self, client: socket.socket, request: Message) -> None:
        """Answers a request that needed a daemon that is ready."""
        with client:
            if request.get("replaces", self._plan["options"]) != self._plan["options"]:
                send(client, {"error": "another restart has changed the options meanwhile", "outdated": True})
                return
            self._has_crashed = False
            self._requests.insert(0, (client, request))  # where `_give_up` finds it
            answer: Any = self._restart(request["plan"]) if "plan" in request else self._daemon.report
            self._requests.pop(0)
            send(client, answer)

    # --- output ---

    def _notify(self, state: str) -> None:
        readiness.sd_notify(state, self._manager)

    def _open_log(self) -> int | None:
        with suppress(OSError):  # a full disk must not cost the mount
            path = os.path.join(self._directory, "daemon.log")
            return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        return None

    def _log(self, level: str, text: str) -> None:
        """Writes a line like the daemon's. It opens the log each time, because the daemon rotates it."""
        now = time.time()
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(now))
        line = f"{when},{int(now % 1 * 1000):03} {level} {__name__} {text}\n".encode(
            errors="backslashreplace"
        )
        for descriptor in filter(None, (self._open_log(), self._is_foreground and os.dup(2))):
            with suppress(OSError):
                os.write(descriptor, line)
            os.close(descriptor)


def _close(descriptors: dict[str, int]) -> None:
    while descriptors:
        os.close(descriptors.popitem()[1])
