"""`aspen top` and `aspen requests`: the load of a running daemon, summed up and request by request."""

import os
import shutil
import signal
import sys
import termios
import threading
import time
import tty
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import cache
from itertools import islice
from typing import Any, Final

import click

from aspenfs import errors
from aspenfs.console.amounts import Duration
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import (
    EXIT_CODES_HELP,
    Failure,
    escape_bytes,
    escape_text,
    failures,
    flush,
    print_json,
)
from aspenfs.console.properties import Property, declare
from aspenfs.console.table import Row, aligned
from aspenfs.host import accounts
from aspenfs.monitoring.histogram import BOUNDS_NS

_AGAIN_S: Final = 0.5  # between two attempts to reach a daemon that restarts
_CLEAR: Final = "\x1b[H\x1b[J"  # moves the cursor to the top left, and erases the screen


def _follow(settings: GlobalOptions, mountpoint: str | None, method: str, **params: Any) -> Iterator[Any]:
    """Yields the items of a streaming method for ever, and reconnects when the daemon restarts."""
    chosen, *others = settings.mounts(mountpoint)
    if others:
        raise Failure("this host has several client mounts", advice="specify one by its mountpoint")
    has_begun = is_lost = False
    while True:
        try:
            with chosen.client() as client:
                for item in client.stream(method, **params):
                    has_begun = True
                    is_lost = False
                    if item is not None:
                        yield item
        except errors.Unreachable as error:
            if not has_begun:
                raise
            if not is_lost:
                click.echo(f"aspen: {error}; waiting for it (Ctrl-C exits)", err=True)
            is_lost = True
        time.sleep(_AGAIN_S)


def _has_keyboard() -> bool:
    """Whether input and output are a terminal, with this process in its foreground."""
    with suppress(OSError):
        return sys.stdout.isatty() and os.tcgetpgrp(0) == os.getpgrp()
    return False


@contextmanager
def _until_q() -> Iterator[None]:
    """Exits at the key q, also while the block waits for a daemon that hangs."""
    saved = termios.tcgetattr(0)
    main = threading.get_ident()

    def take_single_keys(*_: object) -> None:
        if _has_keyboard():
            tty.setcbreak(0, termios.TCSANOW)

    def read_keys() -> None:
        with suppress(OSError):
            while key := os.read(0, 1):
                if key in b"qQ":
                    signal.pthread_kill(main, signal.SIGUSR1)
                    return

    signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # the terminal is restored
    signal.signal(signal.SIGCONT, take_single_keys)  # after Ctrl-Z
    try:
        take_single_keys()
        threading.Thread(target=read_keys, daemon=True).start()
        yield
    finally:
        with suppress(termios.error):
            termios.tcsetattr(0, termios.TCSANOW, saved)


@declare(Property.ANY_MOUNT)
@click.command(
    epilog=f"""\b
Examples:
  aspen top
  aspen top --count 1 --interval 10s --json | jq '.callers[0]'

BUSY is the time for which a caller's requests were under way, as a share of the interval. It leaves out
those that wait for a message, an event or a lock, which are the part "wait_seconds" of "seconds". P99 is an
upper bound for 99% of the requests. Processes that have exited count towards their parent, shown as
`script > cat`.
A token is shown by its display name and the start of its accessor, and a client mount as NAME@ADDRESS.

\b
With --json: {{"seconds", "requests", "callers", "waiting"}} for each interval.
  requests  {{"kind", "group", "detail", "count", "errors", "seconds", "p99_seconds"}}
  callers   {{"pid", "uid", "command", "children", "address", "token_name", "count", "errors", "seconds",
            "wait_seconds", "groups"}}
  waiting   {{"pid", "uid", "command", "address", "token_name", "group", "operation", "seconds"}}
A kind is fuse, client, control, http, ssh, etcd, commit or sync. Its group is a tree, an API or a method.

{EXIT_CODES_HELP}"""
)
@click.argument("mountpoint", required=False)
@click.option(
    "-d",
    "--interval",
    "interval_ms",
    type=Duration(allows_zero=False),
    default="2s",
    show_default=True,
    help="The interval between reports.",
)
@click.option("-n", "--count", type=click.IntRange(min=1), help="Exit after this many reports.")
@json_option
@click.pass_obj
def top(
    settings: GlobalOptions, mountpoint: str | None, interval_ms: int, count: int | None, as_json: bool
) -> None:
    """Show the busiest callers, and the rates, errors and latencies of requests, until q or Ctrl-C.

    MOUNTPOINT chooses a mount.
    """
    with failures(), _until_q() if count is None and _has_keyboard() else nullcontext():
        for report in islice(_follow(settings, mountpoint, "requests.top", interval_ms=interval_ms), count):
            if as_json:
                print_json(report)
                flush()
            elif sys.stdout.isatty() and count is None:
                width, height = shutil.get_terminal_size()
                lines = _screen(report, max(3, height // 4))[: height - 1]
                click.echo(_CLEAR + "\n".join(line[:width] for line in lines))
            else:
                click.echo("\n".join([*_screen(report), ""]))


def _screen(report: Mapping[str, Any], rows_max: int | None = None) -> list[str]:
    """Returns the lines of one report. `rows_max` limits the tables of callers and of waiting requests."""
    seconds = report["seconds"]

    def rates(row: Mapping[str, Any]) -> Row:
        return [
            f"{rate:.{0 if rate >= 10 or not rate else 1}f}"
            for rate in (row["count"] / seconds, row["errors"] / seconds)
        ]

    def busy(row: Mapping[str, Any]) -> str:
        return f"{(row['seconds'] - row['wait_seconds']) / seconds:.0%}"

    callers = [
        (*_caller(row), *rates(row), busy(row), " ".join(row["groups"]))
        for row in report["callers"][:rows_max]
    ]
    waiting = [
        (*_caller(row), _time(row["seconds"]), f"{row['group']} {row['operation']}")
        for row in report["waiting"][:rows_max]
    ]
    kinds = [
        (
            " ".join(filter(None, (row["kind"], row["group"], row["detail"]))),
            *rates(row),
            _time(row["seconds"] / row["count"]),
            f"< {_time(row['p99_seconds'])}" if row["p99_seconds"] else f"> {_time(BOUNDS_NS[-1] / 1e9)}",
        )
        # Commits and syncs come first.
        for row in sorted(report["requests"], key=lambda row: row["kind"] not in ("commit", "sync"))
    ]
    tables: Sequence[tuple[Row, Sequence[Row]]] = (
        (("PID", "USER", "CALLER", "REQUESTS/S", "ERRORS/S", "BUSY", "WHERE"), callers),
        (("PID", "USER", "CALLER", "WAITING", "FOR"), waiting),
        (("REQUEST", "PER SECOND", "ERRORS/S", "MEAN", "P99"), kinds),
    )
    lines = [line for head, rows in tables if rows for line in ("", *aligned([head, *rows]))]
    return [f"{time.strftime('%H:%M:%S')}, the last {seconds:.1f} s", *(lines or ["no requests"])]


def _caller(row: Mapping[str, Any]) -> Row:
    """Returns the pid, the user and the name of a caller."""
    name = row["address"] or row["command"] or ("?" if row["pid"] else "(kernel, or another container)")
    if row["address"] and row["command"] and not row["pid"]:  # a client mount, or a person over SSH
        name = f"{row['command']}@{name}"
    if token_name := row.get("token_name"):
        place = row["address"] or row["command"]
        name = f"token {token_name}@{place}" if place else f"token {token_name}"
    if children := row.get("children"):
        name += " > " + ",".join(children)
    return str(row["pid"] or "-"), _user(row["uid"]), escape_text(name)


@cache
def _user(uid: int | None) -> str:
    return "-" if uid is None else accounts.look_up(False, "", uid)[0] or str(uid)


def _time(seconds: float) -> str:
    """Formats a duration with three digits. The unit changes where rounding would give 1000."""
    unit, scale = ("s", 1) if seconds >= 0.9995 else ("ms", 1e3) if seconds >= 0.0009995 else ("µs", 1e6)
    return f"{seconds * scale:.3g} {unit}" if seconds < 100 else f"{seconds:.0f} s"


@declare(Property.ANY_MOUNT)
@click.command(
    epilog=f"""\b
Examples:
  aspen requests
  aspen requests --slower 100ms

A line has the time, the caller's pid, user and name, the operation, its paths, the bytes of a read or write,
the result and the duration. A file that was looked up before the log began may appear as #INODE, which
`find -inum` finds. No value is shown, and paths only for mounts.

\b
With --json: {{"time_ns", "pid", "uid", "command", "address", "token_name", "kind", "group", "operation",
"paths", "bytes", "result", "seconds"}} for each request.

{EXIT_CODES_HELP}"""
)
@click.argument("mountpoint", required=False)
@click.option(
    "--slower",
    "slower_ms",
    type=Duration(),
    default="0",
    help="Show only requests that take at least this long.",
)
@json_option
@click.pass_obj
def requests(settings: GlobalOptions, mountpoint: str | None, slower_ms: int, as_json: bool) -> None:
    """Print each request of a program, a client mount or an API when it is answered, until Ctrl-C.

    MOUNTPOINT chooses a mount.
    """
    with failures():
        for item in _follow(settings, mountpoint, "requests.log", slower_ms=slower_ms):
            for row in item["requests"]:
                row["paths"] = list(map(escape_bytes, row["paths"]))
                if as_json:
                    print_json(row)
                else:
                    click.echo(_line(row))
            flush()
            if item["dropped"]:
                click.echo(f"aspen: {item['dropped']} requests arrived too fast to be shown", err=True)


def _line(row: Mapping[str, Any]) -> str:
    """Formats one request for `aspen requests`."""
    seconds, rest_ns = divmod(row["time_ns"], 10**9)
    words = [f"{time.strftime('%H:%M:%S', time.localtime(seconds))}.{rest_ns // 1000:06}"]
    if row["pid"] or row["address"] or row.get("token_name"):
        words += _caller(row)
    else:
        words += "-", _user(row["uid"]), "-"
    words.append(row["operation"])
    words += row["paths"] or [row["group"]]
    if row["bytes"] is not None:
        words.append(f"{row['bytes']} B")
    return f"{' '.join(words)}: {row['result']}, {_time(row['seconds'])}"
