"""sys/audit and sys/audit-hash. There is one device, `file/`: the audit trail, which is always on."""

from collections.abc import Mapping
from typing import Final

from aspenfs import errors
from aspenfs.features.secrets.core import fields
from aspenfs.features.secrets.core.audit.records import Audit, PathHashes
from aspenfs.features.secrets.core.request import (
    DONE,
    JSON,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)

DEVICE: Final = "file"
_DESCRIPTION: Final = "the audit trail of each host, always on"


def list_devices(audit: Audit) -> SecretsResponse:
    return SecretsResponse(data={f"{DEVICE}/": _show(audit)})


def handle_device(audit: Audit, request: SecretsRequest, device: str) -> SecretsResponse:
    if request.operation is SecretsOperation.UPDATE:
        _check_same(audit, device, request.data)
        return DONE
    if device != DEVICE:
        raise errors.NotFound(_absent(device))
    if request.operation is SecretsOperation.DELETE:
        raise errors.InvalidArgument("the audit trail cannot be turned off")
    return SecretsResponse(data=_show(audit))


async def hash_input(hashes: PathHashes, device: str, data: JSON) -> SecretsResponse:
    if device != DEVICE:
        raise errors.InvalidArgument(_absent(device))
    return SecretsResponse(data={"hash": (await hashes.load())(fields.text(data, "input"))})


def _absent(device: str) -> str:
    return f"there is no audit device {device[:80]}/, only {DEVICE}/"


def _check_same(audit: Audit, device: str, data: JSON) -> None:
    """Raises InvalidArgument unless a request to enable an audit device describes the built-in one."""
    kind = fields.text(data, "type")
    if kind != "file":
        raise errors.InvalidArgument(f"type: {kind[:40]!r} is not possible, only 'file'")
    options = data.get("options") or {}
    if not isinstance(options, Mapping):
        raise errors.InvalidArgument("options: not an object")
    always = f"the audit trail is always on, in {audit.place}, and nowhere else"
    for name in options:
        if fields.text(options, name, "") not in ("", audit.place):
            raise errors.InvalidArgument(f"options.{name}: {always}")
    if device != DEVICE:
        raise errors.InvalidArgument(f"{_absent(device)}: {always}")
    if fields.text(data, "description", "") not in ("", _DESCRIPTION):
        raise errors.InvalidArgument("description: cannot be changed; leave it out")


def _show(audit: Audit) -> JSON:
    return {
        "type": "file",
        "path": f"{DEVICE}/",
        "description": _DESCRIPTION,
        "options": {"file_path": audit.place},
        "local": True,
    }
