"""A core with the daemon's HTTP client and a mount auth/jwt, and an issuer that shares its clock."""

from contextlib import asynccontextmanager

import pytest

from aspenfs import errors
from aspenfs.features.access.core.audit.records import NoAudit
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.service.fetch import HttpFetch
from aspenfs.features.secrets.core.engines import SecretsCore
from tests.support.secrets.cores import KeysHere, Secrets
from tests.support.secrets.issuer import GITHUB, Issuer

ROLE = {"role_type": "jwt", "user_claim": "sub", "bound_audiences": GITHUB["aud"]}
REFUSED = "^the login is refused; the reason is in the audit"
UNREACHABLE = "^the provider cannot be reached"


class Trail(NoAudit):
    def __init__(self):
        self.records = []

    def write(self, access):
        self.records.append(access)


class Node(Secrets):
    def __init__(self, other=None, deadline_s=60):
        super().__init__(other and other.store)
        self.clock, self.trail, self.callers = other.clock if other else self.clock, Trail(), 0
        entropy, fetch = self.core.entropy, HttpFetch(deadline_s)
        self.core = SecretsCore(
            store=self.store,
            keys=KeysHere(),
            clock=self.clock,
            entropy=entropy,
            audit=self.trail,
            fetch=fetch,
        )

    def now(self):
        return self.clock.time_ns() // 10**9

    def wait(self, seconds):
        self.clock.advance_ms(seconds * 1000)

    async def configure(self, **config):
        await self("update", "auth/jwt/config", config)

    async def role(self, name="r", **changes):
        await self("delete", f"auth/jwt/role/{name}")
        await self("update", f"auth/jwt/role/{name}", ROLE | changes)

    async def ask(self, operation, path, data):
        """Sends a request without a token. Each has another address, so no limit on failures counts."""
        self.callers += 1
        caller = CallerCredentials(remote=f"10.0.{self.callers // 256}.{self.callers % 256}")
        return await self(operation, f"auth/jwt/{path}", data, caller=caller)

    async def login(self, token, role="r"):
        return (await self.ask("update", "login", {"role": role, "jwt": token})).auth

    async def refusal(self, request, answer=REFUSED):
        """Returns the audit trail's reason for refusing a login, whose caller must learn none."""
        with pytest.raises(errors.InvalidArgument, match=answer):
            await request
        return self.trail.records[-1].reason

    async def refuses(self, token, role="r", answer=REFUSED):
        return await self.refusal(self.login(token, role), answer)


@asynccontextmanager
async def configured(algorithm="ES256", deadline_s=60):
    node = await Node(deadline_s=deadline_s).init()
    await node("update", "sys/auth/jwt", {"type": "jwt"})
    with Issuer(algorithm, now=node.now) as issuer:
        await node.configure(**issuer.browser_config())
        await node.role()
        yield node, issuer
