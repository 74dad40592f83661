"""Compares the fields that our routes declare with those in the OpenAPI document of a running Vault."""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core import routes
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.schema import ANY, Fields, RouteMatch
from aspenfs.features.secrets.core.kv import engine as kv
from aspenfs.features.secrets.core.kv import unversioned
from aspenfs.features.secrets.core.pki import engine as pki
from aspenfs.features.secrets.core.ssh import engine as ssh
from aspenfs.features.secrets.core.transit import routes as transit

# By the mounts of `Server.open`.
TABLES: Final = {
    "secret": kv.ROUTES,
    "old": unversioned.ROUTES,
    "transit": transit.ROUTES,
    "pki": pki.ROUTES,
    "ssh": ssh.ROUTES,
}
_OPERATIONS: Final = {
    "get": SecretsOperation.READ,
    "post": SecretsOperation.UPDATE,
    "patch": SecretsOperation.PATCH,
    "delete": SecretsOperation.DELETE,
}
# "update pki/issue/{role}": each field with its default, or None; "sudo": whether the route needs that.
Described = Mapping[str, Mapping[str, Any]]


def described(document: Mapping[str, Any]) -> Described:
    """Returns the names and defaults of the fields of each of Vault's routes that we serve too."""
    found = {}
    for path, verbs in document["paths"].items():
        for verb in verbs.keys() & _OPERATIONS.keys():
            fields = {one["name"]: one["schema"].get("default") for one in verbs[verb].get("parameters", ())}
            for content in verbs[verb].get("requestBody", {}).get("content", {}).values():
                schema = content["schema"]
                if "$ref" in schema:
                    schema = document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
                fields |= {name: one.get("default") for name, one in schema.get("properties", {}).items()}
            operation = (
                SecretsOperation.LIST if "list" in fields and path.endswith("/") else _OPERATIONS[verb]
            )
            fields.pop("list", None)
            ours = _find(path.strip("/"), operation)
            if ours is not None and operation in ours.route.verbs:
                sudo = {"sudo": True} if verbs.get("x-vault-sudo") else {}
                found[f"{operation} {path.strip('/')}"] = fields | sudo
    return {route: fields for route, fields in sorted(found.items()) if fields}


def _find(path: str, operation: SecretsOperation) -> RouteMatch | None:
    mount, _, below = path.partition("/")
    return TABLES[mount].find(below, operation) if mount in TABLES else routes.ROUTES.find(path, operation)


def faults(vault: Described) -> Iterator[str]:
    """Describes each field that Vault knows and we do not, and each default of Vault's that we refuse."""
    for request, fields in vault.items():
        verb, path = request.split()
        ours = _find(path, SecretsOperation(verb))
        assert ours is not None, f"{request} is no longer served"
        declared = ours.route.fields(SecretsOperation(verb))
        for name, default in fields.items():
            if name == "sudo":
                if not ours.route.sudo:
                    yield f"{request}: Vault demands sudo"
            elif declared is ANY or name in re.findall(r"\{(\w+)", ours.route.path):
                continue
            elif name not in declared:
                yield f"{request}: {name} is not declared"
            elif not _accepts(declared, name, default):
                yield f"{request}: {name} is refused with Vault's default, {default!r}"


def _accepts(declared: Fields, name: str, value: Any) -> bool:
    try:
        declared.check({name: value})
    except errors.InvalidArgument:
        return False
    return True
