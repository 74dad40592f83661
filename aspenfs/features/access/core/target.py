"""Resolves a request's path to its engine and to the authorization that it needs.

For sys/ and auth/ the table in `routes.py` decides. Only engines with `SpecialPaths` have other paths that
need no token, or need `sudo`. An unknown path fails only in `handle`, after the policy check, so that an
unauthorized caller does not learn whether anything is mounted there.
"""

from collections.abc import Callable
from dataclasses import replace

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core import routes
from aspenfs.features.access.core.decision import UNRESTRICTED, Decision, Listed, Subject, decide
from aspenfs.features.access.core.engine_types import FolderEngine, SpecialPaths
from aspenfs.features.access.core.mounts import EngineMount, MountTable
from aspenfs.features.access.core.policies.policy import Acl
from aspenfs.features.access.core.request import (
    JSON,
    CallerIdentity,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
    from_root,
)
from aspenfs.features.access.core.schema import Handler, no_route


class RequestTarget:
    """The mount, engine and route that a request addresses.

    `is_open`: no token is needed. `is_preflight`: any valid token suffices, and none of its uses is consumed.
    `is_cancellation`: it ends a rekey or generate-root, for which a local user must be root or show a token.
    """

    def __init__(
        self,
        mounts: MountTable,
        found: tuple[EngineMount, str] | None,
        path: str,
        operation: SecretsOperation,
    ) -> None:
        """Resolves the route. `found` is the result of `mounts.find(path)`."""
        # `_below` is the rest of the path below the mount. Without a mount, `mount` is an empty stand-in.
        self.mount, self._below = found or (EngineMount("", "", ""), path)
        self._path = path
        self._engine = mounts.engine(self.mount) if found else None
        self._has_table = self.mount.type in routes.ROUTE_PREFIXES  # `routes.py` lists this mount's paths
        self._match = routes.find(self.mount.type, self._below, operation) if self._has_table else None
        self.is_open = self.is_login = self._needs_sudo = self.is_preflight = self.is_cancellation = False
        if self._match is not None:
            route = self._match.route
            self.is_cancellation = operation is SecretsOperation.DELETE and route in routes.KEY_SHARE_ROUTES
            self.is_open = route.is_open and not self.is_cancellation
            self.is_login = route.is_login
            self._needs_sudo = route.sudo
            self.is_preflight = route in routes.PREFLIGHT or self.is_cancellation
        elif isinstance(self._engine, SpecialPaths):
            self.is_open = self._engine.is_open(self._below, operation)
            self._needs_sudo = self._engine.needs_sudo(self._below)

    def check(
        self,
        acl: Acl,
        operation: SecretsOperation,
        data: JSON,
        wrap_ttl_s: int,
        caller: CallerIdentity = UNRESTRICTED.identity,
    ) -> None:
        """Raises AccessDenied unless the policies allow the request."""
        subject = Subject(caller, acl)  # it records nothing: the request has its own record
        decision = self.decide(subject, operation, data, wrap_ttl_s)
        if decision.is_allowed:
            return
        allows_other_fields = self.decide(subject, operation, None, wrap_ttl_s).is_allowed
        if not allows_other_fields:
            raise decision.refusal()
        message = f"{decision.refusal()} with these fields"
        if "max_versions" in data or "delete_version_after" in data:
            message += "; if your access comes from a grant, leave out max_versions and delete_version_after"
        raise errors.AccessDenied(message)

    def decide(
        self, subject: Subject, operation: SecretsOperation, data: JSON | None, wrap_ttl_s: int = 0
    ) -> Decision:
        """Returns whether the policies allow the request. With `data` None, its fields are not checked."""
        if self.is_preflight or self.is_open:
            return Decision(True, subject, operation, self._path, listed=Listed(True, "it needs no policy"))
        if self._match is not None and (admitted_as := self._match.route.admitted_as):
            # The route needs the right for another path. Its engine then checks each change by itself.
            return decide(subject, operation, admitted_as, data=data and {"name": data.get("name")})
        decision = decide(
            subject, operation, self._path, data=data, sudo=self._needs_sudo, wrap_ttl_s=wrap_ttl_s
        )
        if not decision.is_allowed or self._match is None:
            return decision
        if self._match.route.path.startswith(routes.FOLDED):
            # This route ignores case, so role/ADMIN is the role admin. The policies must allow that spelling
            # too, or a rule for role/* would get around a stricter one for role/admin.
            folded = "/".join([self.mount.path, *(part.strip() for part in self._below.lower().split("/"))])
            if folded != self._path and not subject.acl.has_capitals(self._path):
                return decide(subject, operation, folded, data=data, wrap_ttl_s=wrap_ttl_s)
        return decision

    @property
    def can_be_wrapped(self) -> bool:
        """Whether the response may be wrapped. Not for rekey and generate-root: Vault's clients would lose
        the new shares.
        """
        return self._match is None or self._match.route not in routes.KEY_SHARE_ROUTES

    @property
    def mount_type(self) -> str:
        """The `mount_type` field of the response, as Vault names it."""
        return "system" if self.mount.path.startswith("sys/") else self.mount.type

    async def creates(self) -> bool:
        """Whether a write needs the capability `create` in place of `update`."""
        route_can_create = self._match is not None and SecretsOperation.CREATE in self._match.route.verbs
        if self._has_table and not route_can_create:
            return False
        return self._engine is not None and not await self._engine.exists(self._below)

    async def write(self, operation: SecretsOperation, data: JSON, subject: Subject) -> SecretsResponse:
        """Passes a write to `handle`, and warns if it has turned another secret's file into a directory.

        Writing app/db does that to the secret app.
        """
        folders = self._engine.folders if isinstance(self._engine, FolderEngine) else None
        file = await folders.file_above(subject, self.mount.path, self._below) if folders else ""
        response = await self.handle(operation, data, subject.identity)
        if folders and file and (warnings := await folders.warnings_for(self.mount.path, file)):
            return replace(response, warnings=[*response.warnings, *warnings])
        return response

    async def read(self, data: JSON, subject: Subject) -> SecretsResponse:
        """Passes a read to `handle`, and lets the engine check the caller's right to its other paths."""

        def may_read(path: str) -> bool:
            return decide(subject, SecretsOperation.READ, from_root(self.mount.path, path)).is_allowed

        return await self.handle(SecretsOperation.READ, data, subject.identity, may_read=may_read)

    async def handle(
        self,
        operation: SecretsOperation,
        data: JSON,
        caller: CallerIdentity,
        handler: Handler | None = None,
        may_read: Callable[[str], bool] | None = None,
    ) -> SecretsResponse:
        """Passes a request that has passed the policy check to its engine. Raises NotFound for an unknown
        path. `handler` takes the engine's place for a route of the table.
        """
        request = SecretsRequest(operation, self._below, data, caller, may_read)
        if self._engine is None:
            raise errors.NotFound(
                f"no handler for route {self._path[:200]!r}: nothing is mounted there"
            ).because(Reason.NO_ENGINE)
        if not self._has_table:
            return await self._engine.handle(request)
        if self._match is None:
            raise no_route(self._path)
        if self._match.route.path.endswith("-self") and data.get("token") == caller.shown:
            request = replace(request, data={**data, "token": None})  # Vault's command sends it
        return await self._match.answer(request, handler or self._engine.handle)
