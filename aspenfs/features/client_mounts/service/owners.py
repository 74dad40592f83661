"""The owners of clients: finds one by name, and adds the clients to the inventory of credentials."""

import re
from collections.abc import Awaitable, Callable
from functools import partial

from aspenfs import errors
from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.router import AccessCore, CallerCredentials
from aspenfs.features.access.service.holders import Holder, resolve
from aspenfs.features.access.service.inventory import Held
from aspenfs.features.client_mounts.service.registry import Registry


async def find_owner(core: AccessCore, name: object) -> str:
    """Returns the id of the enabled entity that has this name, or "" for None. Raises if there is none."""
    if name is None:
        return ""
    owner = await resolve(core, str(name))
    if owner is None or not (owner.is_exact and owner.holder.ids):
        raise errors.NotFound(
            f"the owner {name!r:.100} is not a known identity: `aspen identity list` shows them"
        )
    if IdentityIndex(core.store).is_disabled(owner.holder.ids[0]):
        raise errors.InvalidArgument(f"the owner {name} is disabled: run `aspen identity enable` first")
    return owner.holder.ids[0]


async def clients_held(
    registry: Registry, release: Callable[[str], Awaitable[None]], core: AccessCore, holder: Holder
) -> list[Held]:
    """Returns the clients that a holder owns, and those without an owner that have its name in theirs.

    `release` ends the sessions of a client whose token is revoked.
    """

    async def end(client: str, by: CallerCredentials) -> None:
        await release(client)

    held = []
    for client in await registry.clients():
        name = client["name"]
        label = f"the client {client['name']} of the export {client['export']}"
        if (stored := await core.opened().tokens.rows.by_accessor(client["accessor"])) is None:
            continue
        if stored.token.creator in holder.ids:
            advice = (
                f"`aspen audit search {name}` lists its reads, and `aspen client rotate` replaces its token"
            )
            held.append(Held("client", label, partial(end, name), token=stored, advice=advice))
        elif not stored.token.creator and holder.names & {name.lower(), *re.split("[-_.]", name.lower())}:
            label += f", which has this name but no owner: `aspen client revoke {name}` revokes it"
            held.append(Held("client", label, relation="outside"))
    return held
