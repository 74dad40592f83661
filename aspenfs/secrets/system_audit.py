"""sys/audit and sys/audit-hash. There is one device, `file/`: the audit trail, which is always on."""

from collections.abc import Callable
from typing import Final

from aspenfs import errors
from aspenfs.secrets import fields
from aspenfs.secrets.audit import Audit
from aspenfs.secrets.opened import Opened
from aspenfs.secrets.request import DONE, JSON, Operation, Request, Response

DEVICE: Final = "file"


async def handle_audit(audit: Audit, opened: Callable[[], Opened], request: Request) -> Response:
    kind, _, device = request.path.partition("/")
    device = device.strip("/")
    if device not in ("", DEVICE) and request.operation in (Operation.READ, Operation.DELETE):
        raise errors.NotFound(f"there is no audit device {device}/, only {DEVICE}/")
    match kind, request.operation:
        case "audit", Operation.READ | Operation.LIST if not device:
            return Response(data={f"{DEVICE}/": _show(audit)})
        case "audit", Operation.READ:
            return Response(data=_show(audit))
        case "audit", Operation.CREATE | Operation.UPDATE:
            return _enable(audit, request.data)
        case "audit", Operation.DELETE:
            raise errors.InvalidArgument("the audit trail cannot be turned off")
        case "audit-hash", Operation.CREATE | Operation.UPDATE:
            hashed = await opened().path_hashes.load()
            return Response(data={"hash": hashed(fields.text(request.data, "input"))})
    raise errors.NotSupported("unsupported operation")


def _enable(audit: Audit, data: JSON) -> Response:
    kind = fields.text(data, "type")
    if kind != "file":
        raise errors.InvalidArgument(f"type: {kind[:40]!r} is not possible, only 'file'")
    options = data.get("options") or {}
    if not isinstance(options, dict):
        raise errors.InvalidArgument("options: not an object")
    if fields.text(options, "file_path", audit.place) == audit.place:
        return DONE
    warning = f"the audit trail is always on, in {audit.place}, and nowhere else"
    return Response(data={}, warnings=[warning])


def _show(audit: Audit) -> JSON:
    return {
        "type": "file",
        "path": f"{DEVICE}/",
        "description": "the audit trail of each host, always on",
        "options": {"file_path": audit.place},
        "local": True,
    }
