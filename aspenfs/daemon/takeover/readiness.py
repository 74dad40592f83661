"""The report by which a starting daemon announces that it is ready, or why it failed.

A daemon started by `mount.aspen`, or its keeper for it, writes one line of JSON to an inherited pipe:
`report` is that end and `await_report` is the other. Lines of `report_waiting` may come before it. In the
foreground the report goes to stderr. If NOTIFY_SOCKET is set, systemd is notified too; this module implements
sd_notify(3) itself.
"""

import json
import os
import select
import signal
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple, TypedDict, cast

OPTIONS_VARIABLE = "ASPEN_MOUNT_OPTIONS"  # MountOptions as JSON
READY_FD_VARIABLE = "ASPEN_READY_FD"  # the pipe's write end; unset in the foreground
EXIT_CONFIGURATION = 78  # EX_CONFIG of sysexits.h: with --unit, a failed start that no restart mends
ALIVE = "WATCHDOG=1"
# Operators send these to servers out of habit, so they end no process of a mount (`host/loop/hangups.py`).
HARMLESS_SIGNALS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
MEANWHILE_S = 0.2  # interval of the callback while waiting for the report
REPORT_BYTES_MAX = 64 * 1024  # far above any text of ours; bounds what a runaway child can make us hold


class ReadinessReport(TypedDict, total=False):
    """The outcome of a start: `ready` with an optional warning for the user, or an error and its mount(8)
    exit code.
    """

    ready: bool
    warning: str
    error: str
    exit: int


class MountCallbacks(NamedTuple):
    """The callbacks by which a node reports the stages of its mount, in the order of the calls."""

    waiting: Callable[[str], None]  # the start waits for an operator, with this cause and advice
    waits_at_boot: Callable[[], bool]  # whether to mount only once the cluster answers (`boot.py`)
    mounted: Callable[[], None]  # the mount answers
    ready: Callable[[ReadinessReport], None]  # not called if the node is unmounted before it is ready
    unmounted: Callable[[], None]  # between the last request and the final clean-up


def ready_fd(environ: Mapping[str, str]) -> int | None:
    """Returns the descriptor of the pipe for the report, or None in the foreground."""
    text = environ.get(READY_FD_VARIABLE)
    if text is None:
        return None
    # A child of the daemon (fusermount3) with this end open would hide the daemon's death.
    os.set_inheritable(int(text), False)
    return int(text)


def report(descriptor: int | None, message: ReadinessReport, environ: Mapping[str, str] = os.environ) -> None:
    """Sends the outcome of the start to `mount.aspen` or stderr, and to systemd. Closes the pipe, so call it
    only once.
    """
    if message.get("ready"):
        sd_notify("READY=1\nSTATUS=mounted", environ)
    else:
        sd_notify(f"STATUS={message.get('error', 'failed')}", environ)
    if descriptor is None:
        if "error" in message:
            print(f"mount.aspen: {message['error']}", file=sys.stderr, flush=True)
        if "warning" in message:
            print_warnings(message["warning"])
        return
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as pipe:
            pipe.write(json.dumps(message) + "\n")
    except BrokenPipeError:
        # mount.aspen was ended while it waited. The mount is good without it.
        pass


def report_waiting(descriptor: int | None, text: str, environ: Mapping[str, str] = os.environ) -> None:
    """Sends `mount.aspen` and systemd the reason why the start waits. In the foreground, the log shows it."""
    sd_notify(f"STATUS={text}", environ)
    if descriptor is not None:
        with suppress(BrokenPipeError):  # with the option `bg`, mount.aspen has ended
            os.write(descriptor, json.dumps({"waiting": text}).encode() + b"\n")


def print_warnings(lines: str) -> None:
    for line in lines.splitlines():
        print(f"mount.aspen: warning: {line}", file=sys.stderr, flush=True)


def await_report(descriptor: int, meanwhile: Callable[[], object] | None = None) -> ReadinessReport | None:
    """Waits for the daemon's report and returns it, or None if the daemon exited without one.

    Calls `meanwhile` several times a second while waiting, and prints what the daemon waits for.
    """
    with os.fdopen(descriptor, "rb", buffering=0) as pipe:  # select(2) would not see a line in a buffer
        while True:
            while meanwhile is not None and not select.select([pipe], [], [], MEANWHILE_S)[0]:
                meanwhile()
            line = pipe.readline(REPORT_BYTES_MAX)
            if not line.endswith(b"\n"):
                return None
            message = json.loads(line)
            if "waiting" not in message:
                return cast(ReadinessReport, message)
            print(f"mount.aspen: not mounted yet: {message['waiting']}", file=sys.stderr, flush=True)


def watchdog_s(environ: Mapping[str, str], pid: int) -> float | None:
    """Returns systemd's watchdog timeout for this process, or None if there is none. See
    sd_watchdog_enabled(3).
    """
    text = environ.get("WATCHDOG_USEC", "")
    if not text.isdecimal() or not int(text) or environ.get("WATCHDOG_PID", str(pid)) != str(pid):
        return None
    return int(text) / 1e6


def sd_notify(state: str, environ: Mapping[str, str] = os.environ) -> None:
    """Sends `state` (lines of NAME=value) to systemd. Does nothing if NOTIFY_SOCKET is not set."""
    address = environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    if address.startswith("@"):  # Linux's abstract namespace
        address = "\0" + address[1:]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as channel:
        try:
            channel.sendto(state.encode(), socket.MSG_DONTWAIT if state == ALIVE else 0, address)
        except BlockingIOError:
            pass  # a busy manager must not hold up the mount; it has earlier signs of life to read
        except OSError as error:
            # A manager that does not listen must not cost anyone the mount.
            print(f"mount.aspen: NOTIFY_SOCKET: {error}", file=sys.stderr, flush=True)
