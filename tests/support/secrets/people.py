"""A core on which people log in as whoever they claim to be, and their SSH keys."""

import json
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from cryptography.hazmat.primitives.asymmetric import ed25519

from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.logins import methods
from aspenfs.features.access.core.logins.approle import AppRoles
from aspenfs.features.access.core.logins.method import Login, TokenParameters
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.forge.tree.principals import PrincipalResolver
from aspenfs.features.forge.web.authentication import identify
from aspenfs.features.secrets.core.ssh.keys import public_text
from aspenfs.host.accounts import HostAccount, find_account
from tests.support.secrets.cores import Secrets
from tests.support.secrets.memory_trail import Trail

ACCOUNT = find_account("daemon")  # which every Linux host has
STRANGER = CallerCredentials(remote="192.0.2.1")


class Believing(AppRoles):
    """Logs in whoever the field `role_id` describes."""

    async def login(self, request):
        policies = TokenParameters(
            token_policies=["own"], token_type=request.data.get("secret_id", "service")
        )
        await trio.lowlevel.checkpoint()
        return Login(parameters=policies, **json.loads(request.data["role_id"]))

    async def renew(self, token, caller):
        return TokenParameters()


@pytest.fixture(autouse=True)
def believing(monkeypatch):
    kind = methods.METHODS["approle"]

    def make(context):
        engine = Believing if context.mount().path == "auth/any" else AppRoles
        return engine(context.storage, context.clock, context.entropy, context=context)

    monkeypatch.setitem(methods.METHODS, "approle", kind._replace(make=make))


def rule(path, *capabilities):
    return f'path "{path}" {{ capabilities = {json.dumps(capabilities or ["read"])} }}\n'


class Place(Secrets):
    async def start(self):
        account = HostAccount(ACCOUNT.uid, "daemon", ("77", "staff"))
        self.core._accounts = self.core.local._accounts = {"daemon": account, str(account.uid): account}.get
        self.core.audit = self.trail = Trail()
        await self.init()
        await self.write("sys/auth/any", type="approle")
        self.accessor = (await self.read("sys/auth/any"))["accessor"]
        await self.write("sys/policies/acl/own", policy=rule("auth/token/create*", "update"))
        for name in "abc":
            await self.write(f"sys/policies/acl/{name}", policy=rule(name))
        self.people = PrincipalResolver(
            self.clock.monotonic_ns, str, IdentityIndex(self.store), self.core.local.subject
        )
        return self

    async def write(self, path, /, **data):
        return (await self("update", path, data)).data

    async def read(self, path):
        return (await self("read", path)).data

    async def login(self, alias, kind="service", **more):
        data = {"role_id": json.dumps({"alias": alias, **more}), "secret_id": kind}
        return (await self("update", "auth/any/login", data, caller=STRANGER)).auth

    async def entity(self, name, *aliases, **data):
        id_ = (await self.write("identity/entity", name=name, **data))["id"]
        for accessor, alias in aliases:
            await self.write("identity/entity-alias", canonical_id=id_, mount_accessor=accessor, name=alias)
        return id_

    async def group(self, name, alias=None, **data):
        id_ = (await self.write("identity/group", name=name, type="external" if alias else "", **data))["id"]
        if alias:
            await self.write("identity/group-alias", canonical_id=id_, mount_accessor=alias[0], name=alias[1])
        return id_

    async def readable(self, who, paths="abc"):
        caller = who if isinstance(who, CallerCredentials) else CallerCredentials(who["client_token"])
        found = await self("update", "sys/capabilities-self", {"paths": list(paths)}, caller=caller)
        return [path for path in paths if "read" in found.data[path]]

    async def forge_token(self, name, **more):
        await self.write(f"auth/token/roles/{name}", allowed_entity_aliases=[name])
        wanted = {"entity_alias": name, "policies": ["own"]}
        return (await self("update", f"auth/token/create/{name}", wanted, **more)).auth

    async def principal(self, auth):
        forge = SimpleNamespace(store=self.store, host=str, former_names=self.people.former_names)
        service = SimpleNamespace(forge=forge, people=self.people, secrets=self.core)
        peer = SimpleNamespace(uid=None, gid=None, pid=None, remote="", certificates=())
        return (await identify(service, peer, auth["client_token"])).who


def new_key():
    return public_text(ed25519.Ed25519PrivateKey.generate().public_key()).strip()


def suspend_commits(store):
    """Lets other tasks run before each transaction, as a cluster does."""
    txn = store.txn

    async def suspended(*arguments):
        await trio.testing.wait_all_tasks_blocked()
        return await txn(*arguments)

    store.txn = suspended
