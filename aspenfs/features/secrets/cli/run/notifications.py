"""Relays the messages of sd_notify(3) from the program to systemd, for which `aspen run` is the main process.

systemd must see one service that stays active, however often the program restarts. So it never gets MAINPID=,
nor the STOPPING=1 of a restart, and its watchdog is fed until the new program is ready.
"""

import array
import math
import os
import select
import socket
import struct
import sys
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from aspenfs.features.secrets.cli.run.process import fork, say
from aspenfs.host.processes import descendants

_START_S_MAX: Final = 90.0  # for which the watchdog spares a restarted program: the default TimeoutStartSec=
_SEND_S_MAX: Final = 5.0  # for which a busy systemd can delay signals
_MESSAGE_BYTES_MAX: Final = 4096  # as systemd
_DESCRIPTORS_MAX: Final = 253  # SCM_MAX_FD
_BATCH_MAX: Final = 1024  # messages between two looks at the signals; more than the socket queues
_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred: pid, uid, gid
_ANCILLARY_BYTES: Final = socket.CMSG_SPACE(_CREDENTIALS.size) + socket.CMSG_SPACE(4 * _DESCRIPTORS_MAX)


class Notifications:
    """The program's NOTIFY_SOCKET. If this process has none, `socket` is None, and nothing is relayed."""

    def __init__(self) -> None:
        address = os.environ.get("NOTIFY_SOCKET", "")
        self._manager = f"\0{address[1:]}" if address.startswith("@") else address
        self.socket: socket.socket | None = None
        if sys.platform == "linux" and address.startswith(("/", "@")):
            with suppress(OSError):  # RestrictAddressFamilies= would refuse the program too
                self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        if sys.platform == "linux" and self.socket:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
            self.socket.bind("")  # an abstract name, which needs no writable directory
        self.main_pid = 0  # the last MAINPID=
        self.is_stopping = False  # the main process has sent STOPPING=1 of its own accord
        self.ready_at_s = 0.0  # of the last restart; infinite while its READY=1 is due
        self._reports_readiness = False
        self._stores_descriptors = False
        self._is_restarting = False
        self._watchdog_s = _seconds(os.environb.get(b"WATCHDOG_USEC", b""))
        self._feed_until_s = 0.0

    def hand_over(self) -> None:
        """Makes systemd's variables name this process. The program's process calls it before exec."""
        for name in ("LISTEN_PID", "WATCHDOG_PID", "SYSTEMD_EXEC_PID"):
            if os.environ.get(name) == str(os.getppid()):
                os.environ[name] = str(os.getpid())
        os.environ.pop("LISTEN_PIDFDID", None)
        if self.socket:
            os.environb[b"NOTIFY_SOCKET"] = b"@" + self.socket.getsockname()[1:]

    def begin_restart(self) -> None:
        self._is_restarting = True
        self._feed_until_s = math.inf
        if self._stores_descriptors:
            say("only systemd can return stored descriptors: use --signal TERM with Restart=always")

    def end_restart(self) -> None:
        """Call it between the end of the old program and the start of the new one."""
        self.feed_watchdog()
        self._is_restarting = False
        self.main_pid = 0
        now_s = time.monotonic()
        self.ready_at_s = math.inf if self._reports_readiness else now_s
        self._feed_until_s = now_s + _START_S_MAX if self._reports_readiness else 0

    def feed_watchdog(self) -> float:
        """Stands in for a program that is restarting. Returns the seconds until the next call is due."""
        if not (self.socket and self._watchdog_s and time.monotonic() < self._feed_until_s):
            return math.inf
        self._send(b"WATCHDOG=1")
        return self._watchdog_s / 4

    def relay(self, child: int, reaped: Collection[int]) -> None:
        """Passes on what descendants have sent, of which those in `reaped` have just ended."""
        if sys.platform != "linux" or not self.socket:
            return
        for _ in range(_BATCH_MAX):
            try:
                text, ancillary, flags, _ = self.socket.recvmsg(_MESSAGE_BYTES_MAX, _ANCILLARY_BYTES)
            except BlockingIOError:
                return
            parts = {kind: data for _, kind, data in ancillary}
            descriptors = array.array("i", parts.get(socket.SCM_RIGHTS, b""))
            pid, uid, _ = _CREDENTIALS.unpack(parts[socket.SCM_CREDENTIALS])
            is_main = pid in (self.main_pid or child, os.getpid())  # systemd-notify(1) names its parent
            if (is_main or pid in reaped or descendants.includes(pid)) and not flags & socket.MSG_TRUNC:
                text = self._interpret(text, may_name_main=is_main or uid == os.getuid())
                if text and is_main:
                    self.is_stopping |= b"STOPPING=1" in text.split(b"\n")
                    self._send(text, descriptors)
                elif text:
                    try:
                        os.waitpid(fork(partial(self._send_as_other, text, descriptors)), 0)
                    except OSError as error:
                        say(f"cannot notify systemd: {error}")
            for descriptor in descriptors:
                os.close(descriptor)

    def _interpret(self, text: bytes, *, may_name_main: bool) -> bytes:
        """Notes what a message says about the program's state, and returns the lines that are for systemd."""
        forwarded = []
        for line in text.split(b"\n"):
            match line.split(b"=", 1):
                case [b"MAINPID", pid]:
                    if may_name_main and pid.isdigit() and descendants.includes(int(pid)):
                        self.main_pid = int(pid)
                    continue
                case [b"MAINPIDFD" | b"MAINPIDFDID", _]:
                    continue
                case [b"STOPPING", b"1"] if self._is_restarting:
                    continue
                case [b"READY", b"1"] if not self._is_restarting:
                    self.feed_watchdog()
                    self._reports_readiness = True
                    self._feed_until_s = 0
                    self.ready_at_s = min(self.ready_at_s, time.monotonic())
                case [b"EXTEND_TIMEOUT_USEC", amount] if self._feed_until_s:
                    self._feed_until_s = max(self._feed_until_s, time.monotonic() + _seconds(amount))
                case [b"WATCHDOG_USEC", amount]:
                    self._watchdog_s = _seconds(amount)
                case [b"FDSTORE", b"1"]:
                    self._stores_descriptors = True
            forwarded.append(line)
        return b"\n".join(forwarded)

    def _send_as_other(self, text: bytes, descriptors: Sequence[int]) -> None:
        """Runs in a child, so that NotifyAccess= decides as it would about the sender. The barrier keeps the
        child alive until systemd has found its unit.
        """
        self._send(text, descriptors)
        reading, writing = os.pipe()
        self._send(b"BARRIER=1", [writing])
        os.close(writing)
        closed = select.poll()
        closed.register(reading)
        closed.poll(_SEND_S_MAX * 1000)

    def _send(self, text: bytes, descriptors: Sequence[int] = ()) -> None:
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.settimeout(_SEND_S_MAX)
                sender.connect(self._manager)
                socket.send_fds(sender, [text], descriptors)
        except OSError as error:
            say(f"cannot notify systemd: {error}")


def _seconds(microseconds: bytes) -> float:
    return float(microseconds) / 1e6 if microseconds.isdigit() else 0
