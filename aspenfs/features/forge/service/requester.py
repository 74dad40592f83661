"""The caller of a self-service method, whether by the pages, the HTTP API or a socket, and its permissions.

Each change by `accounts.py` and `management.py` is checked against the policies of secrets/, and has a record
in the audit trail. `tracker_rpc.py` needs only what the pages of issues and patches need.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from aspenfs import errors
from aspenfs.control.command import Call, Handler, PerCall, holds
from aspenfs.errors import Reason
from aspenfs.features.access.core.audit.acts import administering, by_process
from aspenfs.features.access.core.identity.built_in import EVERYBODY
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import Authorizer, CallerCredentials
from aspenfs.features.forge.core.audit import record_read
from aspenfs.features.forge.core.names import check_repository
from aspenfs.features.forge.core.ports import Principal
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.validation import check_line
from aspenfs.features.forge.service.context import ForgeService


@dataclass(frozen=True, slots=True)
class Requester:
    """A caller who was identified after a barrier.

    `may_read` includes the policies of its token, if any. `check_author` raises NotPermitted unless these let
    it write issues, patches and reviews.
    """

    service: ForgeService
    who: Principal
    credentials: CallerCredentials
    may_read: Callable[[Repository], bool]
    check_author: Callable[[Repository], object] = lambda _: None
    is_read_only: bool = False

    @classmethod
    def local(cls, service: ForgeService, call: Call, who: Principal, *, is_for_users: bool) -> Requester:
        """Returns a client of the control socket, or of the users' socket, that acts as `who`."""
        view = service.resources.users if is_for_users else None
        return cls(
            service,
            who,
            CallerCredentials(uid=call.uid, gid=call.gid, pid=call.pid),
            lambda repository: repository.settings.may_read(who),
            is_read_only=view is not None and view.is_read_only,
        )

    def find(self, name: str) -> Repository:
        """Returns the repository with this name. Raises NotFound also if it is not readable."""
        repository = self.find_to_change(name)
        record_read(repository.settings.name, self.who)
        return repository

    def find_to_change(self, name: str) -> Repository:
        """Is `find` for an act that has its own audit record, and must not appear as a clone too."""
        name = check_repository(check_line("name", name))
        with suppress(errors.NotFound):
            if self.may_read(repository := self.service.forge.find(name)):
                return repository
            record_read(name, self.who, errors.AccessDenied)
        raise errors.NotFound(f"there is no repository {name!r} that you may read")

    def author(self, repository: Repository) -> Principal:
        """Returns the principal for a change to the tracker. Raises NotPermitted or ReadOnly."""
        self._check_writable()
        self.check_author(repository)
        return self.who

    def _check_writable(self) -> None:
        if self.is_read_only:
            raise errors.ReadOnly("this host's mount is read-only")

    async def permit(self, operation: SecretsOperation, path: str, *, sudo: bool = False) -> Authorizer:
        """Checks and audits a change. Raises NotPermitted unless a policy allows it, and Sealed."""

        def allows(authorizer: Authorizer) -> bool:
            if not (authorizer.may_sudo if sudo else authorizer.may)(operation, path):
                needed = f"{operation.value} and sudo" if sudo else operation.value
                advice = advice_for(authorizer, operation, path)
                raise errors.NotPermitted(f"no policy allows you {needed} on {path}: {advice}")
            return True

        self._check_writable()
        return await self.service.secrets.permit(self.credentials, operation, path, allows)


def advice_for(authorizer: Authorizer, operation: SecretsOperation, path: str) -> str:
    """Returns the next step for a caller whose policies refuse a change."""
    if authorizer.identity.scope:
        return "log in instead"
    changes_settings = operation is SecretsOperation.UPDATE and path.startswith("forge/")
    lacks_only_sudo = authorizer.may(operation, path)
    if changes_settings and lacks_only_sudo and EVERYBODY in authorizer.identity.person.policies:
        # Releases up to 0.6.0 have written that policy without `sudo`.
        return "ask an administrator to run `aspen account update-policy`"
    name = authorizer.identity.person.name
    creates_repository = operation is SecretsOperation.CREATE and path.startswith("forge/")
    if creates_repository and name and authorizer.may_sudo(operation, f"forge/{name}/*"):
        return f"ask an administrator, or choose a name below {name}/"
    return "ask an administrator"


def known_fields(given: Mapping[str, Any], fields: str) -> dict[str, Any]:
    """Returns the given fields that are not None. Raises InvalidArgument for one that `fields` lacks."""
    values = {name: value for name, value in given.items() if value is not None}
    if unknown := values.keys() - fields.split():
        known = fields.replace(" ", ", ") or "none"
        raise errors.InvalidArgument(f"no field is called {min(unknown)!r:.40}; there are {known}").because(
            Reason.UNKNOWN_FIELD
        )
    return values


class SelfServiceMethod(NamedTuple):
    """A method, and the names of its fields with spaces between them.

    `slow` and `audited` are those of `Command`. Its audit records have its `name`.
    """

    run: Callable[[Requester, JSON], Awaitable[Any]]
    fields: str
    name: str = ""
    slow: bool = False
    audited: PerCall = False

    async def __call__(self, requester: Requester, given: Mapping[str, Any]) -> Any:
        """Runs the method with the fields that are not None. Raises InvalidArgument for an unknown one."""
        if not holds(self.audited, given):
            return await self.run(requester, known_fields(given, self.fields))
        with administering(by_process(requester.who.subject, requester.credentials.pid), self.name, given):
            return await self.run(requester, known_fields(given, self.fields))

    def handler(self, service: ForgeService, *, is_for_users: bool) -> Handler:
        """Returns the method's handler for the control socket, or for the users' socket."""
        # The control socket audits its own calls.
        method = self if is_for_users else self._replace(audited=False)

        async def handle(call: Call) -> Any:
            await service.forge.store.barrier()
            who = service.people.who(call.uid, call.gid)
            return await method(Requester.local(service, call, who, is_for_users=is_for_users), call.params)

        return handle


def audited_methods(methods: Mapping[str, SelfServiceMethod]) -> Mapping[str, SelfServiceMethod]:
    """Returns the methods with the names for their audit records."""
    return {name: method._replace(name=name) for name, method in methods.items()}
