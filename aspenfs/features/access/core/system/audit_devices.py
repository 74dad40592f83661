"""sys/audit and sys/audit-hash. The device `file/` is the audit trail, which is always on.

Each further device is a file to which the hosts copy their records.
"""

import re
from collections.abc import Mapping
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.audit.records import Audit
from aspenfs.features.access.core.request import DONE, JSON, SecretsOperation, SecretsRequest, SecretsResponse
from aspenfs.features.access.core.unsealed import UnsealedCore

DEVICE: Final = "file"
_DESCRIPTION: Final = "the audit trail of each host, always on"
# Root writes a copy on every host, and callers choose parts of a record. So it stays out of places whose
# files are run or read as settings.
_COPY: Final = re.compile(r"(/tmp|/var/log(/\w[\w.-]*)*)/\w[\w.-]*\.log", re.ASCII)


async def list_devices(audit: Audit, opened: UnsealedCore) -> SecretsResponse:
    return SecretsResponse(data=await _all(audit, opened))


async def handle_device(
    audit: Audit, opened: UnsealedCore, request: SecretsRequest, name: str
) -> SecretsResponse:
    if request.operation is SecretsOperation.READ:
        if (shown := (await _all(audit, opened)).get(f"{name}/")) is None:
            raise errors.NotFound(_absent(name))
        return SecretsResponse(data=shown)
    if request.operation is SecretsOperation.DELETE:
        if name == DEVICE:
            raise errors.InvalidArgument("the audit trail cannot be turned off")
        await opened.audit_devices.change(name, None)
        return DONE
    paths = _paths(request.data)
    description = fields.text(request.data, "description", "")
    if name == DEVICE:
        _check_same(audit, paths, description)
        return DONE
    path = paths.get("file_path") or paths.get("path") or ""
    if len(set(paths.values())) != 1 or not _COPY.fullmatch(path):
        raise errors.InvalidArgument(
            "options.file_path: must be a single *.log file below /var/log or in /tmp"
        )
    await opened.audit_devices.change(name, {"description": description, "file_path": path})
    return DONE


async def hash_input(opened: UnsealedCore, name: str, data: JSON) -> SecretsResponse:
    if name != DEVICE and name not in await opened.audit_devices.table():
        raise errors.InvalidArgument(_absent(name))
    return SecretsResponse(data={"hash": str((await opened.path_hashes.load())(fields.text(data, "input")))})


def _absent(name: str) -> str:
    return f"unknown audit backend {name[:80]}/: sys/audit lists the devices"


def _paths(data: JSON) -> Mapping[str, str]:
    """Returns the options `file_path` and `path` that a request to enable a device gives."""
    kind = fields.text(data, "type")
    if kind != "file":
        raise errors.InvalidArgument(f"type: {kind[:40]!r} is not supported, only 'file' is")
    options = data.get("options") or {}
    if not isinstance(options, Mapping):
        raise errors.InvalidArgument("options: must be an object")
    return {name: path for name in options if (path := fields.text(options, name, ""))}


def _check_same(audit: Audit, paths: Mapping[str, str], description: str) -> None:
    """Raises InvalidArgument unless a request to enable `file/` describes the audit trail."""
    for name, path in paths.items():
        if path != audit.place:
            raise errors.InvalidArgument(
                f"options.{name}: the audit trail is always on, in {audit.place}; for a copy, enable a "
                "device with another name"
            )
    if description not in ("", _DESCRIPTION):
        raise errors.InvalidArgument("description: cannot be changed; leave it out")


async def _all(audit: Audit, opened: UnsealedCore) -> JSON:
    trail = {"description": _DESCRIPTION, "file_path": audit.place}
    return {
        f"{name}/": {
            "type": "file",
            "path": f"{name}/",
            "description": device["description"],
            "options": {"file_path": device["file_path"]},
            "local": name == DEVICE,
        }
        for name, device in {DEVICE: trail, **await opened.audit_devices.table()}.items()
    }
