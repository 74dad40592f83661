"""Gives an invited guest their roles in repositories, as `aspen forge set` by the inviter would."""

from dataclasses import dataclass

from aspenfs import errors
from aspenfs.features.access.core.identity.guests import RepositoryShare
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.forge.core import scopes
from aspenfs.features.forge.service import management
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.service.requester import Requester
from aspenfs.features.forge.web import authentication
from aspenfs.web.connection import HttpPeer


@dataclass(frozen=True, slots=True)
class GuestRoles:
    """Implements `RepositoryRoles` for the inviter `by`."""

    service: ForgeService
    by: CallerCredentials

    async def check(self, repository: str) -> str:
        requester = await self._requester()
        settings = requester.find_to_change(repository).settings
        settings.check_admin(requester.who, "share it")
        path = f"{scopes.PATH}/{settings.name}"
        if not (await self.service.secrets.authorizer(self.by)).may_sudo(SecretsOperation.UPDATE, path):
            raise errors.NotPermitted(f"no policy allows you update and sudo on {path}: ask an administrator")
        return settings.name

    async def add(self, person: str, share: RepositoryShare) -> None:
        role = "writers" if share.may_write else "readers"
        await management.add_to_role(await self._requester(), share.repository, role, person)

    async def _requester(self) -> Requester:
        by = self.by
        peer = HttpPeer(remote=by.remote, uid=by.uid, gid=by.gid, pid=by.pid)
        return (await authentication.identify(self.service, peer, by.token)).requester(by)
