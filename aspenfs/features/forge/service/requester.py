"""The caller of a self-service method, whether by the pages, the HTTP API or a socket, and its permissions.

The methods are in `accounts.py` and `management.py`. Each change is checked against the policies of secrets/,
and has a record in their audit trail.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from aspenfs import errors
from aspenfs.control.command import Call, Handler
from aspenfs.features.forge.core.ports import Principal
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.secrets.core.request import JSON, SecretsOperation
from aspenfs.features.secrets.core.router import Authorizer, CallerCredentials


@dataclass(frozen=True, slots=True)
class Requester:
    """A caller who was identified after a barrier. `may_read` includes the policies of its token, if any."""

    service: ForgeService
    who: Principal
    credentials: CallerCredentials
    may_read: Callable[[Repository], bool]
    is_read_only: bool = False

    async def permit(self, operation: SecretsOperation, path: str, *, sudo: bool = False) -> Authorizer:
        """Checks and audits a change. Raises NotPermitted unless a policy allows it, and Sealed."""

        def allows(authorizer: Authorizer) -> bool:
            if not (authorizer.may_sudo if sudo else authorizer.may)(operation, path):
                needed = f"{operation.value} and sudo" if sudo else operation.value
                advice = "log in instead" if authorizer.identity.scope else "ask an administrator"
                raise errors.NotPermitted(f"no policy allows you {needed} on {path}: {advice}")
            return True

        if self.is_read_only:
            raise errors.ReadOnly("this host's mount is read-only")
        return await self.service.secrets.permit(self.credentials, operation, path, allows)


class SelfServiceMethod(NamedTuple):
    """A method, and the names of its fields with spaces between them."""

    run: Callable[[Requester, JSON], Awaitable[Any]]
    fields: str

    async def __call__(self, requester: Requester, given: Mapping[str, Any]) -> Any:
        """Runs the method with the fields that are not None. Raises InvalidArgument for an unknown one."""
        given = {name: value for name, value in given.items() if value is not None}
        if unknown := given.keys() - self.fields.split():
            known = self.fields.replace(" ", ", ")
            raise errors.InvalidArgument(f"no field is called {min(unknown)!r:.40}; there are {known}")
        return await self.run(requester, given)

    def handler(self, service: ForgeService, *, is_for_users: bool) -> Handler:
        """Returns the method's handler for the control socket, or for the users' socket."""

        async def handle(call: Call) -> Any:
            await service.forge.store.barrier()
            who, view = service.people.who(call.uid, call.gid), service.resources.users
            requester = Requester(
                service,
                who,
                CallerCredentials(uid=call.uid, gid=call.gid, pid=call.pid),
                lambda repository: repository.settings.may_read(who),
                is_for_users and view is not None and view.read_only,
            )
            return await self(requester, call.params)

        return handle
