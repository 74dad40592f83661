"""Formats responses as Vault does: status codes, the JSON envelope, error bodies, and the special shapes of
sys/.
"""

import json
import uuid
from collections.abc import Mapping, Sequence
from typing import Any, Final

from starlette.responses import Response as HTTPResponse

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core.request import SecretsOperation, SecretsResponse
from aspenfs.formats import exact_json

_HEADERS: Final = {"cache-control": "no-store"}
_JSON: Final = "application/json"
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), allow_nan=False)

_STATUS: Final[Sequence[tuple[type[errors.AspenError], int]]] = (
    (errors.InvalidArgument, 400),
    (errors.NameTooLong, 400),
    (errors.AlreadyExists, 400),
    (errors.AccessDenied, 403),
    (errors.NotPermitted, 403),
    (errors.NotFound, 404),
    (errors.NotSupported, 405),
    (errors.Conflict, 409),
    (errors.TooLarge, 413),
    (errors.TxnTooLarge, 413),
    (errors.Overloaded, 429),
    (errors.UpgradeNeeded, 501),
    (errors.Sealed, 503),
)

# The sections of sys/ whose answer is the data alone, without the envelope.
_BARE: Final = frozenset({"init", "seal-status", "unseal", "health", "leader", "rekey", "generate-root"})
# The sections of sys/ whose answer repeats the data at the top level, beside the envelope's fields.
_REPEATED: Final = frozenset({
    "audit", "audit-hash", "auth", "capabilities", "capabilities-accessor", "capabilities-self", "key-status",
    "mounts", "policy", "remount", "rotate",
})  # fmt: skip


def status_of(error: errors.AspenError) -> int:
    return next((status for kind, status in _STATUS if isinstance(error, kind)), 500)


def class_and_reason(error: errors.AspenError) -> dict[str, str]:
    """Returns the fields `error` and, if there is one, `reason`. A subclass for internal use is not named."""
    public = next(kind for kind in type(error).__mro__ if kind.__module__ == errors.__name__)
    return {"error": public.__name__} | ({"reason": error.reason} if error.reason else {})


def of_error(error: errors.AspenError) -> HTTPResponse:
    text = str(error)
    if error.reason == Reason.UNKNOWN_TOKEN:
        # Without these words, Vault Agent and Proxy keep the token until its next renewal.
        text += " (invalid token)"
    response = of_refusal(status_of(error), text)
    # These are headers, so that the body stays Vault's.
    response.headers.update({f"x-aspen-{field}": value for field, value in class_and_reason(error).items()})
    return response


def of_refusal(status: int, *texts: str) -> HTTPResponse:
    """Returns Vault's error response. Without `texts` its list is empty, as for a path where
    nothing exists.
    """
    return _json(status, {"errors": [text for text in texts if text]})


def of_response(operation: SecretsOperation, path: str, response: SecretsResponse) -> HTTPResponse:
    if response.errors:
        return _json(response.status or 400, {"errors": list(response.errors)})
    if response.body is not None:
        warned = {"x-aspen-warnings": json.dumps(list(response.warnings))} if response.warnings else {}
        return HTTPResponse(response.body, response.status or 200, _HEADERS | warned, response.content_type)
    if response.status in (0, 204) and _is_empty(operation, response):
        if operation in (SecretsOperation.READ, SecretsOperation.LIST):
            return of_refusal(404)
        if not response.warnings:  # 204 has no body that could carry them
            return HTTPResponse(None, 204, _HEADERS)
    data = response.data or {}
    status = 200 if response.status in (0, 204) else response.status
    area, _, below = path.partition("/")
    section = below.partition("/")[0] if area == "sys" and not below.startswith("remount/") else ""
    if section in _BARE:
        return _json(status, {**data, "warnings": list(response.warnings)} if response.warnings else data)
    return _json(status, {**(data if section in _REPEATED else {}), **_envelope(response)})


def _is_empty(operation: SecretsOperation, response: SecretsResponse) -> bool:
    if response.auth is not None or response.wrap_info is not None or response.lease is not None:
        return False
    return response.data is None or (operation is SecretsOperation.LIST and not response.data.get("keys"))


def _envelope(response: SecretsResponse) -> Mapping[str, Any]:
    lease = response.lease
    return {
        "request_id": str(uuid.uuid4()),
        "lease_id": "" if lease is None else lease.id,
        "renewable": lease is not None and lease.renewable,
        "lease_duration": 0 if lease is None else lease.duration_s,
        "data": response.data,
        "wrap_info": response.wrap_info,
        "warnings": list(response.warnings) or None,
        "auth": response.auth,
        "mount_type": response.mount_type,
    }


def _json(status: int, value: Mapping[str, Any]) -> HTTPResponse:
    return HTTPResponse(exact_json.dumps(value, _ENCODER).encode() + b"\n", status, _HEADERS, _JSON)
