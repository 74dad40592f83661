"""Appends this node's audit records to the files of further audit devices, for programs that collect logs.

The trail in `trail.py` is the record that counts. A copy follows it in a thread, and holds up no access.

The records come in batches from memory. A file misses some of those: while the node is sealed, when the
daemon stops, or while the file cannot be written. They are taken from the trail's files before the next
batch, since `aspen audit verify` could not tell such a gap from removed records.
"""

import errno
import logging
import math
import os
import shlex
import stat
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.access.core.audit.chain import ChainLink, read_link, trail_of
from aspenfs.features.access.core.audit.devices import Devices
from aspenfs.features.access.core.audit.names import SECRETS
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.service.audit.directories import files
from aspenfs.limits import MIB
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem

log = logging.getLogger(__name__)

_START: Final = b'{"record":'
_RETRY_S: Final = 5.0
_BLOCK_BYTES: Final = MIB  # read at a time; far more than a record


async def copy_records(
    core: AccessCore,
    directory: Path,
    batches: trio.MemoryReceiveChannel[bytes],
    problems: dict[str, ClusterProblem],
) -> None:
    """Appends each batch of the trail in `directory` to the file of each device.

    `problems` gets the devices whose last write has failed. That write is repeated until another batch
    comes. Otherwise an idle member would keep its problem after the file was fixed, or after another member
    deleted the device.
    """
    devices: Devices = {}
    copies: dict[str, _Copy] = {}  # by path, for as long as a device has that file
    batch = b""
    failed: set[str] = set()  # the devices that lack `batch`
    while True:
        with trio.move_on_after(_RETRY_S if failed else math.inf) as waiting:
            try:
                batch = await batches.receive()
            except trio.EndOfChannel:
                return
        with suppress(errors.AspenError):  # a sealed node goes on with the devices that it knew
            devices = await core.opened().audit_devices.table()
        for name in problems.keys() - devices.keys():
            del problems[name]
        paths = [device["file_path"] for device in devices.values()]
        copies = {path: copies.get(path) or _Copy(path, directory) for path in paths}
        is_retry = waiting.cancelled_caught
        due = [name for name in devices if name in failed or not is_retry]
        failed = set()
        for name in due:
            if problem := await _copy(name, copies[devices[name]["file_path"]], batch):
                if name not in problems:
                    log.warning("%s", problem.cause)
                problems[name] = problem
                failed.add(name)
            else:
                problems.pop(name, None)


async def _copy(name: str, copy: _Copy, batch: bytes) -> ClusterProblem | None:
    """Appends a batch to a device's file, and returns the problem if that fails."""
    try:
        await trio.to_thread.run_sync(partial(copy.append, batch), abandon_on_cancel=True)
    except OSError as error:
        return conditions.AUDIT_DEVICE_FAILING(
            f"the audit device {name}/ cannot write {copy.path}: {error.strerror}",
            f"fix the file, or remove the device: `aspen secrets delete sys/audit/{shlex.quote(name)}`; "
            "`aspen audit tail` has all records",
            subject=conditions.HOST,
        )
    return None


class _Copy:
    """The records of the trail in `directory` that are in one device's file. Its methods block."""

    def __init__(self, path: str, directory: Path) -> None:
        self.path = path
        self._directory = directory
        self._last: ChainLink | None = None  # of the last copied record; None before this daemon's first

    def append(self, batch: bytes) -> None:
        """Appends a batch, after any earlier records that the file has missed.

        Raises OSError unless the file is new, empty or a copy already, so that no other file is changed.
        """
        flags = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
        with open(os.open(self.path, flags, 0o600), "ab") as file:
            status = os.fstat(file.fileno())
            is_own = stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid() and status.st_nlink == 1
            if not is_own or os.pread(file.fileno(), len(_START), 0) not in (b"", _START):
                raise OSError(
                    errno.EEXIST, "the file is not a copy of the audit trail owned by the daemon's user"
                )
            for lines in self._due(file.fileno(), batch.splitlines(keepends=True)):
                # Each write has whole lines, since the other trails append to this file at the same time.
                file.write(b"".join(lines))
                file.flush()
                self._last = read_link(lines[-1])

    def _due(self, descriptor: int, batch: list[bytes]) -> Iterator[list[bytes]]:
        """Yields the missed records and then the batch, in lists that are not empty."""
        if not batch:
            return
        first = read_link(batch[0])
        trail = trail_of(batch[0])
        if first and trail:
            last = self._last or _last_link(descriptor, trail)
            if last and last.record + 1 < first.record:
                yield from _records_between(self._directory, last, first.record)
        yield batch


def _last_link(descriptor: int, trail: str) -> ChainLink | None:
    """Returns the link of a trail's last record in a device's file, or None if that has none."""
    label = b"" if trail == SECRETS else f'"trail":"{trail}"'.encode()  # spares parsing most other lines
    end = os.fstat(descriptor).st_size
    rest = b""  # the end of a line that begins before the block that was read last
    while end:
        start = max(0, end - _BLOCK_BYTES)
        lines = (os.pread(descriptor, end - start, start) + rest).splitlines(keepends=True)
        rest = lines.pop(0)[:_BLOCK_BYTES] if start and lines else b""
        for line in reversed(lines):
            if label in line and trail_of(line) == trail:
                return read_link(line)
        end = start
    return None


def _records_between(directory: Path, last: ChainLink, end: int) -> Iterator[list[bytes]]:
    """Yields the lines of a trail after `last` and before the record `end`, in lists that are not empty.

    It yields none unless the trail has `last`. That may have been condensed, or be of another node's trail,
    as after a restore on this host.
    """
    paths = files(directory)
    first_at = sum(int(path.stem) <= last.record for path in paths) - 1
    has_found_last = False
    for path in paths[first_at:] if first_at >= 0 else ():
        with suppress(FileNotFoundError), path.open("rb") as opened:  # it has just been condensed
            while lines := opened.readlines(_BLOCK_BYTES):
                missed = []
                for line in lines:
                    link = read_link(line)
                    if has_found_last and link and link.record < end:
                        missed.append(line)
                    has_found_last = has_found_last or link == last
                if missed:
                    yield missed
        if not has_found_last:
            return
