"""The stored table of further audit devices. Each is a file to which every host copies its audit records.

It is one sealed row, `audit/devices`: JSON with `description` and `file_path` by the device's name. The
requests are handled in `system/audit_devices.py`, and the files are written in `service/audit/copies.py`.
"""

import json
from collections.abc import Mapping
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.storage import EngineStorage

ROW: Final = "audit/devices"
DEVICES_MAX: Final = 8  # each record is written once for each
Devices = Mapping[str, Mapping[str, str]]


class AuditDevices:
    def __init__(self, storage: EngineStorage) -> None:
        self._storage = storage
        self._known: tuple[Devices, int] = {}, 0  # a cache: the table, and the revision of its row

    async def table(self) -> Devices:
        stat = self._storage.stat(ROW)
        _, cached_revision = self._known
        if stat is not None and stat.revision != cached_revision and (entry := await self._storage.get(ROW)):
            self._known = json.loads(entry.value), entry.revision
        devices, _ = self._known
        return devices

    async def change(self, name: str, device: Mapping[str, str] | None) -> None:
        """Adds a device, or with None removes it. Raises InvalidArgument if its name or file is taken."""
        known = await self.table()
        table = {other: settings for other, settings in known.items() if other != name}
        if device is not None:
            if name in known or any(other["file_path"] == device["file_path"] for other in known.values()):
                raise errors.InvalidArgument("path already in use: an audit device has this name or file")
            if len(known) >= DEVICES_MAX:
                raise errors.InvalidArgument(
                    f"cannot enable another audit device: the limit is {DEVICES_MAX} besides the built-in one"
                )
            table[name] = device
        if table != known:
            _, revision = self._known
            await self._storage.commit({ROW: json.dumps(table).encode()}, {ROW: revision})
