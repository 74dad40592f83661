"""Reads the user or role behind each login of an entity, which gives that login policies of its own."""

from contextlib import suppress

from aspenfs import errors
from aspenfs.features.access.core.identity.role_folders import ROLES
from aspenfs.features.access.core.identity.rows import IdentitySubject
from aspenfs.features.access.core.mounts import EngineMount, MountTable
from aspenfs.features.access.core.request import JSON, SecretsOperation, SecretsRequest


async def login_roles(mounts: MountTable, entity: IdentitySubject) -> list[tuple[EngineMount, JSON]]:
    """Returns each auth method at which an entity logs in, with its role's fields; none if that is gone."""
    roles = []
    for mount in list((await mounts.table()).values()):
        alias = entity.alias_in(mount.accessor)
        if alias and mount.type in ROLES:
            folder, key = ROLES[mount.type]
            read = SecretsRequest(SecretsOperation.READ, f"{folder}/{alias.metadata.get(key, alias.name)}")
            role: JSON = {}
            with suppress(errors.NotFound, errors.InvalidArgument):
                role = (await mounts.engine(mount).handle(read)).data or {}
            roles.append((mount, role))
    return roles
