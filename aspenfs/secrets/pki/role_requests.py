"""Requests that write, show and remove roles."""

from aspenfs import errors
from aspenfs.secrets import fields
from aspenfs.secrets.pki import roles
from aspenfs.secrets.pki.authority import Authority
from aspenfs.secrets.pki.issuers import is_name
from aspenfs.secrets.pki.mount import Mount, insist
from aspenfs.secrets.pki.roles import Role
from aspenfs.secrets.request import DONE, Request, Response
from aspenfs.secrets.unused import unused


async def list_roles(mount: Mount, request: Request) -> Response:
    after, limit = fields.text(request.data, "after", ""), max(0, fields.integer(request.data, "limit"))
    found = mount.storage.names("role/", after=after, limit=limit)
    if not found:
        raise errors.NotFound
    return Response(data={"keys": found})


async def read_role(mount: Mount, request: Request, name: str) -> Response:
    role = await mount.role(name)
    if role is None:
        raise errors.NotFound
    return Response(data=role.shown())


async def write_role(mount: Mount, request: Request, name: str) -> Response:
    """What is not said has its default, also if the role was there."""
    if not is_name(name):
        raise errors.InvalidArgument(f"{name!r:.80} can not be the name of a role")
    role = roles.read(request.data, Role())
    await mount.storage.commit({f"role/{name}": roles.packed(role)})
    return Response(data=role.shown(), warnings=_warnings(request, role, await mount.authority()))


async def patch_role(mount: Mount, request: Request, name: str) -> Response:
    """What is not said stays."""
    path = f"role/{name}"

    async def attempt() -> Role:
        entry = await mount.storage.get(path)
        if entry is None:
            raise errors.NotFound(f"unknown role: {name}")
        role = roles.read(request.data, roles.unpacked(entry.value))
        await mount.storage.commit({path: roles.packed(role)}, {path: entry.revision})
        return role

    role = await insist(attempt)
    return Response(data=role.shown(), warnings=_warnings(request, role, await mount.authority()))


def _warnings(request: Request, role: Role, authority: Authority) -> list[str]:
    """About what is probably not meant."""
    found = unused(request.data, "backend", "the path names the mount")
    if fields.boolean(request.data, "generate_lease") and role.no_store:
        found.append("generate_lease was ignored, since no_store is set")
    try:
        authority.issuer(role.issuer_ref)
    except errors.NotFound as error:
        found.append(f"issuer_ref: {error}")
    return found


async def delete_role(mount: Mount, request: Request, name: str) -> Response:
    await mount.storage.commit({f"role/{name}": None})
    return DONE
