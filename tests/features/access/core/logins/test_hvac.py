"""Policies, tokens, AppRole, wrapping and leases as hvac, a client library of Vault, uses them over HTTP."""

from collections.abc import Iterator
from typing import Any

import hvac
import pytest
from hvac import exceptions

from aspenfs.features.access.web import vault
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run
from tests.support.web.serving import served

POLICY = 'path "secret/data/app/*" {\r\n\tcapabilities = ["read"] # typed by hand\r\n}'
MAKER = 'path "auth/token/create" { capabilities = ["update"] }'


class Vault:
    """A server, and clients of it."""

    def __init__(self, port: int, secrets: Secrets) -> None:
        self._url, self.secrets = f"http://127.0.0.1:{port}", secrets
        self.root = self.client(secrets.root_token)
        self.root.sys.create_or_update_policy("app", POLICY)
        self.root.sys.create_or_update_policy("maker", MAKER)
        self.root.secrets.kv.v2.create_or_update_secret("app/db", {"password": "p"})

    def client(self, token: str = "") -> Any:
        return hvac.Client(self._url, token=token or None)

    def reads(self, client: Any) -> bool:
        try:
            answer = client.secrets.kv.v2.read_secret_version("app/db", raise_on_deleted_version=True)
        except exceptions.Forbidden:
            return False
        return bool(answer["data"]["data"] == {"password": "p"})


@pytest.fixture(scope="module")
def server() -> Iterator[Vault]:
    secrets: Secrets = run(lambda: Secrets().init())
    with served(lambda: vault.routes(secrets.core)) as front:
        yield Vault(front.port, secrets)


def test_policies_keep_their_text_and_say_what_is_wrong(server: Vault) -> None:
    assert server.root.sys.read_policy("app")["data"]["rules"] == POLICY
    assert {"app", "default", "root"} <= set(server.root.sys.list_policies()["data"]["policies"])
    with pytest.raises(exceptions.InvalidRequest, match="line 2: raed is not a capability"):
        server.root.sys.create_or_update_policy("bad", 'path "a" {\n capabilities = ["raed"] }')


def test_a_token_does_what_its_policies_allow_until_it_is_revoked(server: Vault) -> None:
    made = server.root.auth.token.create(policies=["maker", "app"], ttl="1h", meta={"a": "b"})["auth"]
    client = server.client(made["client_token"])
    assert client.is_authenticated()
    assert server.reads(client)
    with pytest.raises(exceptions.Forbidden):
        client.secrets.kv.v2.create_or_update_secret("app/db", {"password": "q"})
    own = client.auth.token.lookup_self()["data"]
    assert (own["id"], own["meta"]) == (made["client_token"], {"a": "b"})
    assert own["policies"] == ["app", "default", "maker"]
    assert client.auth.token.renew_self(increment=120)["auth"]["lease_duration"] == 120
    child = server.client(client.auth.token.create()["auth"]["client_token"])
    assert server.reads(child)
    assert made["accessor"] in server.root.auth.token.list_accessors()["data"]["keys"]
    server.root.auth.token.revoke_accessor(made["accessor"])
    assert not client.is_authenticated()
    assert not server.reads(child)
    with pytest.raises(exceptions.Forbidden, match="bad token"):
        server.root.auth.token.lookup(made["client_token"])


def test_a_token_ends_by_itself(server: Vault) -> None:
    client = server.client(server.root.auth.token.create(policies=["app"], ttl="10s")["auth"]["client_token"])
    assert server.reads(client)
    server.secrets.clock.advance_ms(10_000)
    assert not server.reads(client)


def test_roles_of_tokens(server: Vault) -> None:
    token = server.root.auth.token
    token.create_or_update_role("ci", allowed_policies=["app"], orphan=True, token_period="1h")
    assert token.list_roles()["data"]["keys"] == ["ci"]
    assert token.read_role("ci")["data"]["token_period"] == 3600
    made = token.create(role_name="ci")["auth"]
    assert (made["orphan"], made["policies"]) == (True, ["app", "default"])
    token.delete_role("ci")


def test_a_program_logs_in_by_approle_with_a_wrapped_secret_id(server: Vault) -> None:
    root, approle = server.root, server.root.auth.approle
    root.sys.enable_auth_method("approle")
    approle.create_or_update_approle("web", token_policies=["app"], token_ttl="20m", secret_id_num_uses=1)
    role_id = approle.read_role_id("web")["data"]["role_id"]
    wrapped = approle.generate_secret_id("web", wrap_ttl="5m")
    assert wrapped["data"] is None
    token = wrapped["wrap_info"]["token"]

    program = server.client(token)
    secret_id = program.sys.unwrap()["data"]["secret_id"]
    with pytest.raises(exceptions.InvalidRequest, match="not valid or does not exist"):
        program.sys.unwrap()
    with pytest.raises(exceptions.InvalidRequest, match="not valid or does not exist"):
        root.sys.unwrap(token)
    program = server.client()
    program.auth.approle.login(role_id, secret_id)
    assert server.reads(program)
    with pytest.raises(exceptions.InvalidRequest, match="invalid role or secret ID"):
        server.client().auth.approle.login(role_id, secret_id)


def test_a_method_that_is_disabled_takes_all_its_rows_along(server: Vault) -> None:
    server.root.sys.enable_auth_method("approle", path="many")
    roles = server.root.auth.approle
    for number in range(100):
        roles.create_or_update_approle(f"r{number}", mount_point="many")
    rows = len(server.secrets.store.range(b"s/e/", b"s/f"))
    server.root.sys.disable_auth_method("many")
    assert len(server.secrets.store.range(b"s/e/", b"s/f")) <= rows - 200


def test_anything_can_be_wrapped(server: Vault) -> None:
    info = server.root.sys.wrap({"a": "b"}, ttl=60)["wrap_info"]
    assert info["ttl"] == 60
    assert server.root.sys.unwrap(info["token"])["data"] == {"a": "b"}


def test_a_lease_of_a_certificate_is_listed_and_revoked(server: Vault) -> None:
    root = server.root
    root.secrets.pki.generate_root("internal", "ca.example")
    root.secrets.pki.create_or_update_role(
        "web", {"allow_any_name": True, "generate_lease": True, "ttl": "1h"}
    )
    issued = root.secrets.pki.generate_certificate("web", "a.example")
    assert issued["lease_id"].startswith("pki/issue/web/")
    lease = root.sys.read_lease(issued["lease_id"])["data"]
    assert (lease["id"], lease["renewable"]) == (issued["lease_id"], False)
    assert len(root.sys.list_leases("pki/issue/web")["data"]["keys"]) == 1
    root.sys.revoke_lease(issued["lease_id"])
    revoked = root.secrets.pki.read_certificate(issued["data"]["serial_number"])["data"]
    assert revoked["revocation_time"] > 0
    with pytest.raises(exceptions.InvalidPath):
        root.sys.list_leases("pki/issue/web")
