"""Unseals a node with a file, or initializes the secrets from a SOPS file if there are none yet.

    unseal_key: …                    32 random bytes in base64
    policies: {app: 'path "…" {…}'}
    users: {app: {uid: 1000, policies: [app]}}
    secrets: {secret/app/db: {user: app, password: …}}

All parts but the key are used only at initialization. The key process reads the file, and passes only those
other parts on to the daemon.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from aspenfs import errors
from aspenfs.features.access.core.request import ROOT, SecretsOperation, SecretsRequest

if TYPE_CHECKING:
    from aspenfs.features.access.core.router import AccessCore

KEY: Final = "unseal_key"
PARTS: Final = (KEY, "policies", "users", "secrets")


def check(content: Mapping[str, Any]) -> None:
    """Validates the top-level parts of an unseal file. Raises InvalidArgument, which never quotes a value."""
    for name, value in content.items():
        if name not in PARTS:
            raise errors.InvalidArgument(f"unknown section {name}; expected one of {', '.join(PARTS)}")
        if name != KEY and not isinstance(value, Mapping):
            raise errors.InvalidArgument(f"{name}: must be a mapping of names to values")


async def open_by_file(core: AccessCore, path: str) -> None:
    """Unseals this node with a file. If there are no secrets yet, initializes them from it; it must then be a
    SOPS file.
    """
    if core.seal.config is None:
        await populate(core, await core.seal.init_by_file(path))
    else:
        await core.seal.unseal_by_file(path)


async def populate(core: AccessCore, content: Mapping[str, Any]) -> None:
    """Fills newly initialized secrets with the default mounts and the policies, users and secrets of
    `content`.
    """
    await core.opened().add_first_mounts()
    requests = [
        *(
            (f"sys/policies/acl/{name}", {"policy": text})
            for name, text in content.get("policies", {}).items()
        ),
        *((f"auth/unix/users/{name}", user) for name, user in content.get("users", {}).items()),
    ]
    opened = core.opened()
    for path, fields in content.get("secrets", {}).items():
        mount, _, below = await opened.route(path)
        data = fields if isinstance(fields, Mapping) else {"value": fields}
        requests.append((f"{mount}/data/{below}", {"data": data}))
    for path, data in requests:
        _, engine, below = await opened.route(path)
        await engine.handle(SecretsRequest(SecretsOperation.UPDATE, below, data, ROOT))
