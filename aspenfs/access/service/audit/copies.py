"""Appends this node's audit records to the files of further audit devices, for programs that collect logs.

The trail in `trail.py` is the record that counts. A copy follows it in a thread, and holds up no access.
"""

import errno
import logging
import math
import os
import shlex
import stat
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from aspenfs import errors
from aspenfs.access.core.audit.devices import Devices
from aspenfs.access.core.router import AccessCore
from aspenfs.host import conditions
from aspenfs.host.problem import ClusterProblem

log = logging.getLogger(__name__)

_START: Final = b'{"record":'
_RETRY_S: Final = 5.0


async def copy_records(
    core: AccessCore, batches: trio.MemoryReceiveChannel[bytes], problems: dict[str, ClusterProblem]
) -> None:
    """Appends each batch to the file of each device. `problems` gets those whose last write has failed.

    That write is repeated until another batch comes. Otherwise an idle member would keep its problem after
    the file was fixed, or after another member deleted the device.
    """
    devices: Devices = {}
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
        is_retry = waiting.cancelled_caught
        due = [name for name in devices if name in failed or not is_retry]
        failed = set()
        for name in due:
            if problem := await _copy(name, devices[name]["file_path"], batch):
                if name not in problems:
                    log.warning("%s", problem.cause)
                problems[name] = problem
                failed.add(name)
            else:
                problems.pop(name, None)


async def _copy(name: str, path: str, batch: bytes) -> ClusterProblem | None:
    """Appends a batch to a device's file, and returns the problem if that fails."""
    try:
        await trio.to_thread.run_sync(partial(_append, path, batch), abandon_on_cancel=True)
    except OSError as error:
        return conditions.AUDIT_DEVICE_FAILING(
            f"the audit device {name}/ cannot write {path}: {error.strerror}",
            f"fix the file, or remove the device: `aspen secrets delete sys/audit/{shlex.quote(name)}`; "
            "`aspen audit tail` has all records",
            subject=conditions.HOST,
        )
    return None


def _append(path: str, batch: bytes) -> None:
    """Raises OSError unless the file is new, empty or a copy already, so that no other file is changed."""
    flags = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
    with open(os.open(path, flags, 0o600), "ab") as file:
        status = os.fstat(file.fileno())
        is_own = stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid() and status.st_nlink == 1
        if not is_own or os.pread(file.fileno(), len(_START), 0) not in (b"", _START):
            raise OSError(
                errno.EEXIST, "the file is not a copy of the audit trail owned by the daemon's user"
            )
        file.write(batch)
