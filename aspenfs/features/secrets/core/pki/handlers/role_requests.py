"""Handlers that list, read, write and delete roles."""

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import DONE, SecretsRequest, SecretsResponse
from aspenfs.features.access.core.schema import unused
from aspenfs.features.secrets.core.pki import lifetime, roles
from aspenfs.features.secrets.core.pki.handlers.issuers import is_name
from aspenfs.features.secrets.core.pki.mount import PkiMount, retry_on_conflict
from aspenfs.features.secrets.core.pki.roles import PkiRole


async def list_roles(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    after = fields.text(request.data, "after", "")
    limit = max(0, fields.integer(request.data, "limit"))
    names = mount.storage.names("role/", after=after, limit=limit)
    if not names:
        raise errors.NotFound
    return SecretsResponse(data={"keys": names})


async def read_role(mount: PkiMount, request: SecretsRequest, name: str) -> SecretsResponse:
    role = await mount.role(name)
    if role is None:
        raise errors.NotFound
    return SecretsResponse(data=role.shown())


async def write_role(mount: PkiMount, request: SecretsRequest, name: str) -> SecretsResponse:
    """Creates or replaces a role. Omitted fields get their defaults, even if the role existed."""
    if not is_name(name):
        raise errors.InvalidArgument(f"invalid role name {name!r:.80}")
    role = roles.read(request.data, PkiRole())
    await mount.storage.commit({f"role/{name}": roles.packed(role)})
    return SecretsResponse(data=role.shown(), warnings=await _warnings(mount, request, role))


async def patch_role(mount: PkiMount, request: SecretsRequest, name: str) -> SecretsResponse:
    """Updates a role. Omitted fields keep their values."""
    path = f"role/{name}"

    async def attempt() -> PkiRole:
        entry = await mount.storage.get(path)
        if entry is None:
            raise errors.NotFound(f"unknown role: {name}")
        role = roles.read(request.data, roles.unpacked(entry.value))
        await mount.storage.commit({path: roles.packed(role)}, {path: entry.revision})
        return role

    role = await retry_on_conflict(attempt)
    return SecretsResponse(data=role.shown(), warnings=await _warnings(mount, request, role))


async def _warnings(mount: PkiMount, request: SecretsRequest, role: PkiRole) -> list[str]:
    """Returns warnings about ignored fields, a shortened `ttl` and an `issuer_ref` that matches no issuer."""
    authority = await mount.authority()
    warnings = unused(request.data, "backend", "the path names the mount")
    warnings += lifetime.role_warnings(role.ttl, role.max_ttl, mount.tuned())
    if fields.boolean(request.data, "generate_lease") and role.no_store:
        warnings.append("generate_lease was ignored, since no_store is set")
    try:
        authority.issuer(role.issuer_ref)
    except errors.NotFound as error:
        warnings.append(f"issuer_ref: {error}")
    return warnings


async def delete_role(mount: PkiMount, request: SecretsRequest, name: str) -> SecretsResponse:
    await mount.storage.commit({f"role/{name}": None})
    return DONE
