"""The entrances by which a person can write a key or a secret, each with the writer that it must record."""

import json
import os
from contextlib import closing
from urllib.parse import urlencode

from aspenfs.features.client_mounts.core import credentials
from tests.mount.access.entrances import ENTRANCES, connect, encoded, send, users_socket
from tests.support.mount.bare_client import BareClient, top
from tests.support.mount.users import acting_as
from tests.support.secrets.people import rule

KEY = "kv/open/written"
SECRET = "secrets/secret/written"
FORGED = {"by": "mallory", "writer": "mallory", "attributes": {"by": b"mallory"}}


def post(person, path, body):
    response = send(connect(person, path), path, body, person.authorization["token"])
    text = response.read()
    assert response.status in (200, 204), text
    return json.loads(text or "{}")


def submit(person, path, **form):
    connection = connect(person, path)
    headers = {"Origin": f"https://localhost:{connection.port}", "Cookie": person.authorization["session"]}
    connection.request("POST", path, urlencode(form), headers)
    assert connection.getresponse().status == 303


def by_file(person, path, value):
    with acting_as(person.uid):
        (person.site.node.mountpoint / path).write_text(value)


def by_client(person, token, value):
    site = person.site
    with closing(BareClient(site.loop, site.address, site.export._replace(token=token))) as client:
        handle = client.open(client.call("lookup", top("kv/open"), b"written").inode, os.O_WRONLY)
        client.call("store", handle, 0, ((0, value.encode()),), (None,) * 7, None)


def writes(person):
    """Makes one change after the other. Yields its row of `ENTRANCES`, its path and its writer."""
    remote = f"{person.name} on n2"
    local = f"{person.name} as uid {person.uid} on n2"
    key = encoded("open/written")

    by_file(person, KEY, "file")
    yield "kv/", KEY, local
    post(person, "/v1/keys/open/written", {"value": "vault"})
    yield "Vault's API", KEY, remote
    put = {"op": "put", "key": b"open/written", "value": b"socket"}
    revision = users_socket(person).call("kv.txn", then=[put | FORGED], **FORGED).result["revision"]
    yield "keys by socket", KEY, local
    post(person, "/v3/kv/put", {"key": key, "value": encoded("etcd")})
    yield "etcd's API", KEY, remote
    by_file(person, "secrets/keys/open/written", "guarded")
    yield "secrets/", KEY, local
    submit(person, "/keys/open/written", body="page")
    yield "a secret's page", KEY, remote
    users_socket(person).call("kv.rollback", key=b"open/written")
    yield "earlier values", KEY, local
    submit(person, "/keys/open/written", action=revision)
    yield "a secret's page", KEY, remote
    post(person, "/api/v1/kv/put", {"key": key, "value": encoded("login")})
    yield "keys by login", KEY, remote
    post(person, "/api/v1/kv/rollback", {"key": key})
    yield "a rollback by login", KEY, remote
    by_client(person, person.token, "client")
    yield "client mount", KEY, f"{person.name} on client {person.name}"
    made = person.site.admin.call("client.add", name="e", client="owned", owner=person.name, ttl_s=3600)
    by_client(person, credentials.decode(made["credentials"].encode()).token, "owned")
    yield "a client that the person owns", KEY, f"{person.name} on client owned"
    lease = post(person, "/v3/lease/grant", {"TTL": 600})["ID"]
    post(person, "/v3/kv/txn", {"success": [{"request_put": {"key": key, "value": key, "lease": lease}}]})
    yield "etcd's API", KEY, remote
    post(person, "/v3/lease/revoke", {"ID": lease})
    yield "etcd's API", KEY, remote

    by_file(person, SECRET, "file")
    yield "secrets/", SECRET, local
    post(person, "/v1/secret/data/written", {"data": {"value": "vault"}, "created_by": {"actor": "mallory"}})
    yield "Vault's API", SECRET, remote
    users_socket(person).call(
        "secrets.request", operation="update", path="secret/data/written", data={"data": {"a": "b"}}
    )
    yield "secrets by socket", SECRET, local
    submit(person, "/secrets/secret/written?tab=versions", action=1)
    yield "a secret's page", SECRET, remote


def check_writers(person):
    """Each change must be one more line of `aspen changes`, and name the person."""
    site = person.site
    site.cluster[1].sh(f"echo v | tee {KEY} {SECRET}; chmod 666 {KEY}")
    site.admin.write(
        "sys/policy/deletes",
        policy=rule("keys/*", "create", "delete") + rule("etcd/*", "create", "update", "delete"),
    )
    site.admin.write(f"identity/entity/id/{person.id}", policies="work,deletes")
    counts = {KEY: 1, SECRET: 1}
    for entrance, path, writer in writes(person):
        assert entrance in [one.name for one in ENTRANCES]
        counts[path] += 1
        lines = post(person, "/api/v1/changes/list", {"path": path, "all": True})["items"]
        values = [line for line in lines if line["action"] != "permissions"]
        assert (entrance, len(values), values[-1]["writer"]["label"]) == (entrance, counts[path], writer)
