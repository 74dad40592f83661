"""A member keeps a token's rules between calls, and yet refuses the first call after they have ended."""

import base64
import http.client
import json
import ssl
import time
from contextlib import closing

import pytest

from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import ProxyNetwork, free_port
from tests.support.waiting import DEADLINE_S, wait_for
from tests.support.web.self_signed import make

pytestmark = pytest.mark.mount
SMALL_LOG = True
OK, DENIED, INVALID_TOKEN = 0, 7, 16
POLICY = """path "keys/*" { capabilities = ["create", "read", "update"] }
path "auth/token/create" { capabilities = ["update"] }"""


class Members:
    def __init__(self, cluster, tls):
        self.cluster = cluster
        self.ports = [free_port() for _ in cluster]
        self.context = ssl.create_default_context(cafile=f"{tls}.crt")
        for node, port in zip(cluster, self.ports, strict=True):
            node.options = f"etcd=127.0.0.1:{port},etcd_cert={tls}.crt,etcd_key={tls}.key"
        open_secrets(cluster.start())
        self.connections = []

    def connect(self):
        """Keeps connections open, since the first call of a new one has a check of its own."""
        self.connections = [
            http.client.HTTPSConnection("localhost", port, timeout=DEADLINE_S, context=self.context)
            for port in self.ports
        ]

    def close(self):
        for connection in self.connections:
            connection.close()

    def write(self, path, by=None, **data):
        caller = {"token": by} if by else {}
        return self.cluster[1].call("secrets.request", operation="update", path=path, data=data, **caller)

    def token(self, by=None, **terms):
        return self.write("auth/token/create", by, policies=["app"], **terms)["auth"]["client_token"]

    def call(self, member, token, method, key=b"a", value=b""):
        request = {"key": base64.b64encode(key).decode()}
        if value:
            request["value"] = base64.b64encode(value).decode()
        connection = self.connections[member]
        connection.request("POST", f"/v3/kv/{method}", json.dumps(request), {"Authorization": token})
        return json.load(connection.getresponse()).get("code", OK)

    def codes(self, token):
        """Returns the results of a get and a put on each member, beginning with the follower."""
        return {self.call(member, token, method) for member in (1, 0) for method in ("range", "put")}


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    tls = tmp_path_factory.mktemp("tls") / "server"
    make(tls, "localhost")
    with Cluster(2, network=ProxyNetwork(2)) as cluster:
        yield Members(cluster, tls)


@pytest.fixture
def members(started):
    started.write("sys/policies/acl/app", policy=POLICY)
    started.connect()
    with closing(started):
        assert started.codes(started.token()) == {OK}
        yield started


def test_a_revocation_ends_the_token_and_its_child(members):
    parent = members.token()
    child = members.token(by=parent)
    assert members.codes(parent) | members.codes(child) == {OK}
    members.write("auth/token/revoke", token=parent)
    assert members.codes(child) | members.codes(parent) == {INVALID_TOKEN}


def test_an_expiry_ends_the_token_and_its_child(members):
    parent = members.token(ttl="3s")
    expired_s = time.time() + 3
    child = members.token(by=parent, ttl="1h")
    seen = set()

    def has_expired():
        """Keeps using both tokens, so that the members have their rules when the time comes."""
        seen.update(members.codes(parent), members.codes(child))
        return time.time() > expired_s

    assert wait_for(has_expired)
    assert OK in seen
    assert members.codes(child) | members.codes(parent) == {INVALID_TOKEN}


def test_a_changed_policy_decides_the_next_call(members):
    token = members.token()
    assert members.codes(token) == {OK}
    members.write("sys/policies/acl/app", policy=POLICY.replace("keys/", "keys/other"))
    assert members.codes(token) == {DENIED}
    assert members.call(1, token, "put", b"other") == OK
    assert members.call(1, token, "put", b"refused") == DENIED
    assert not (members.cluster[2].mountpoint / "kv/refused").exists()


def test_disabling_a_person_ends_their_calls(members):
    members.write("sys/auth/userpass", type="userpass")
    members.write("auth/userpass/users/ann", password="a long word", token_policies="app")
    login = members.write("auth/userpass/login/ann", password="a long word")["auth"]
    assert members.codes(login["client_token"]) == {OK}
    members.write(f"identity/entity/id/{login['entity_id']}", disabled=True)
    assert members.codes(login["client_token"]) == {INVALID_TOKEN}


def test_each_call_counts_as_a_use(members):
    token = members.token(num_uses=3)
    assert [members.call(0, token, "range") for _ in range(4)] == [OK, OK, OK, INVALID_TOKEN]


def test_each_call_has_one_audit_record(members):
    token = members.token()
    for value in (b"small", bytes(10_000)) * 3:  # the get of a large value leaves the fast path halfway
        assert members.call(0, token, "put", b"counted", value) == OK
        assert members.call(0, token, "range", b"counted") == OK
    found = members.cluster[1].aspen("audit", "search", "keys/counted", "--json")
    operations = [json.loads(line)["operation"] for line in found.splitlines()]
    assert sorted(operations) == ["read"] * 6 + ["update"] * 6
