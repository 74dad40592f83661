"""Target: where a request leads, and what it takes to get there.

For sys/ and auth/ the table in `routes.py` decides. Of the other engines, only PKI has paths that need no
token, or `sudo`. A path that leads nowhere fails only in `handle`, after the policies have been checked, so
that a caller without a right to the path does not learn whether anything is mounted there.
"""

from dataclasses import replace

from aspenfs import errors
from aspenfs.secrets import routes
from aspenfs.secrets.auth.policy import Acl
from aspenfs.secrets.mounts import Mount, Mounts
from aspenfs.secrets.pki import Pki
from aspenfs.secrets.request import JSON, Identity, Operation, Request, Response
from aspenfs.secrets.schema import no_route


class Target:
    """`is_open`: no token is needed. `is_preflight`: any valid token will do, and spends no use."""

    def __init__(
        self, mounts: Mounts, found: tuple[Mount, str] | None, path: str, operation: Operation
    ) -> None:
        """`found`: what `mounts.find(path)` has returned."""
        self.mount, self._below = found or (Mount("", "", ""), path)
        self._path, self._engine = path, mounts.engine(self.mount) if found else None
        self._has_table = self.mount.type in routes.PLACES
        self._match = routes.find(self.mount.type, self._below, operation) if self._has_table else None
        self.is_open = self._needs_sudo = self.is_preflight = False
        if self._match is not None:
            route = self._match.route
            self.is_open, self._needs_sudo = route.is_open, route.sudo
            self.is_preflight = route in routes.PREFLIGHT
        elif isinstance(self._engine, Pki):
            self.is_open = self._engine.is_open(self._below, operation)
            self._needs_sudo = self._engine.needs_sudo(self._below)

    def check(self, acl: Acl, operation: Operation, data: JSON, wrap_ttl_s: int) -> None:
        """AccessDenied unless the policies allow the request."""
        if self.is_preflight:
            return
        acl.check(operation, self._path, data, sudo=self._needs_sudo, wrap_ttl_s=wrap_ttl_s)
        if self._match is not None and self._match.route.path.startswith(routes.FOLDED):
            # role/ADMIN is the role admin, so a rule for role/* must not lead past one for role/admin.
            folded = "/".join([self.mount.path, *(part.strip() for part in self._below.lower().split("/"))])
            if folded != self._path and not acl.has_capitals(self._path):
                acl.check(operation, folded, data, wrap_ttl_s=wrap_ttl_s)

    @property
    def can_be_wrapped(self) -> bool:
        """Vault's clients expect no wrapped answer from a ceremony, and would lose the new shares."""
        return self._match is None or self._match.route not in routes.CEREMONIES

    @property
    def mount_type(self) -> str:
        """As Vault names it in an answer."""
        return "system" if self.mount.path.startswith("sys/") else self.mount.type

    async def creates(self) -> bool:
        """Whether a write needs the capability `create` in place of `update`."""
        if self._has_table and (self._match is None or Operation.CREATE not in self._match.route.verbs):
            return False
        return self._engine is not None and not await self._engine.exists(self._below)

    async def handle(self, operation: Operation, data: JSON, caller: Identity) -> Response:
        """Answers a request that the policies allow."""
        request = Request(operation, self._below, data, caller)
        if self._engine is None:
            raise errors.NotFound(f"no handler for route {self._path[:200]!r}: nothing is mounted there")
        if not self._has_table:
            return await self._engine.handle(request)
        if self._match is None:
            raise no_route(self._path)
        if self._match.route.path.endswith("-self") and data.get("token") == caller.shown:
            request = replace(request, data={**data, "token": None})  # Vault's command sends it
        return await self._match.answer(request, self._engine.handle)
