"""Appends this node's audit records to the files of further audit devices, for programs that collect logs.

The trail in `trail.py` is the record that counts. A copy follows it in a thread, and holds up no access.
"""

import errno
import logging
import os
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


async def copy_records(
    core: AccessCore, batches: trio.MemoryReceiveChannel[bytes], problems: dict[str, ClusterProblem]
) -> None:
    """Appends each batch to the file of each device. `problems` gets those whose last write has failed."""
    devices: Devices = {}
    async for batch in batches:
        with suppress(errors.AspenError):  # a sealed node goes on with the devices that it knew
            devices = await core.opened().audit_devices.table()
        for name in problems.keys() - devices.keys():
            del problems[name]
        for name, device in devices.items():
            try:
                await trio.to_thread.run_sync(
                    partial(_append, device["file_path"], batch), abandon_on_cancel=True
                )
                problems.pop(name, None)
            except OSError as error:
                text = f"the audit device {name}/ cannot write {device['file_path']}: {error.strerror}"
                if name not in problems:
                    log.warning("%s", text)
                problems[name] = conditions.AUDIT_DEVICE_FAILING(
                    text,
                    f"fix the file, or do without it: `aspen secrets delete sys/audit/{name}`; "
                    "`aspen audit tail` has all records",
                    subject=conditions.HOST,
                )


def _append(path: str, batch: bytes) -> None:
    """Raises OSError unless the file is new, empty or a copy already, so that no other file is changed."""
    flags = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
    with open(os.open(path, flags, 0o600), "ab") as file:
        found = os.fstat(file.fileno())
        is_own = stat.S_ISREG(found.st_mode) and found.st_uid == os.geteuid() and found.st_nlink == 1
        if not is_own or os.pread(file.fileno(), len(_START), 0) not in (b"", _START):
            raise OSError(errno.EEXIST, "it has another owner or other content")
        file.write(batch)
