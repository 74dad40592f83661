"""Every entrance by which somebody other than root reaches a node: the rows of `test_entrances.py`.

An entrance opens its connection or file for a person, and returns a probe that uses it and returns whether it
was served. A probe raises for any failure but a refusal.
"""

import base64
import errno
import itertools
import json
import socket
import subprocess
from collections.abc import Callable
from contextlib import closing
from functools import partial
from http.client import HTTPSConnection, IncompleteRead
from typing import NamedTuple

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.features.client_mounts.core import credentials
from aspenfs.host.state_directory.paths import choose_socket
from tests.support.mount.bare_client import BareClient, Disconnected, top
from tests.support.mount.users import acting_as
from tests.support.waiting import DEADLINE_S

SSH_UID = 4999
REFS = "/forge/app.git/info/refs?service=git-"
_numbers = itertools.count()


class Entrance(NamedTuple):
    """`proof` is how its callers prove who they are. `modules` admit or resolve them."""

    name: str
    proof: str
    modules: str
    open: Callable


def succeeds(action, /, *arguments, **more):
    try:
        action(*arguments, **more)
    except (
        errors.AccessDenied,
        errors.NotPermitted,
        errors.NotFound,
        errors.Sealed,
        Disconnected,
        StopIteration,
    ):
        return False
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.ENOENT, errors.Sealed.errno):
            raise
        return False
    return True


def encoded(text):
    return base64.b64encode(text.encode()).decode()


# --- over the network ---


def connect(person, path):
    site = person.site
    port = site.etcd_port if path.startswith("/v3/") else site.server.port
    return site.keep(closing(HTTPSConnection("localhost", port, context=site.context, timeout=DEADLINE_S)))


def send(connection, path, body, shown):
    headers = {"Authorization" if " " in shown else "Cookie": shown, "Content-Type": "application/json"}
    request = "GET" if body is None else "POST", path, None if body is None else json.dumps(body), headers
    try:
        connection.request(*request)
        return connection.getresponse()
    except OSError:  # the server has closed an idle connection
        connection.close()
        connection.request(*request)
        return connection.getresponse()


def request(path, body=None, proof="token"):
    def open_(person):
        connection = connect(person, path)

        def probe():
            response = send(connection, path, body, person.authorization[proof])
            text = response.read()
            assert response.status in (200, 401, 403, 404, 503), (path, response.status, text)
            return response.status == 200

        return probe

    return open_


def sign_in(person):
    """Returns the cookie of a session on the pages."""
    connection, form = connect(person, "/"), "application/x-www-form-urlencoded"
    headers = {"Origin": f"https://localhost:{connection.port}", "Content-Type": form}
    with closing(connection):
        connection.request("POST", "/sign-in", f"token={person.token}", headers)
        return connection.getresponse().headers["Set-Cookie"].partition(";")[0]


page = partial(request, proof="session")


def stream(path, body=None):
    """Its probe changes a key, and reads up to that event or the end."""

    def open_(person):
        response = person.site.keep(send(connect(person, path), path, body, person.authorization["token"]))
        assert response.status == 200
        assert b"canceled" not in response.readline()

        def probe():
            key = person.site.change_key()
            try:
                return any(
                    key in line or base64.b64encode(key) in line for line in iter(response.readline, b"")
                )
            except IncompleteRead, ConnectionError:
                return False

        return probe

    return open_


def ssh(proof):
    """Speaks for sshd's relay: one session of git's protocol 2, which lists the refs again and again."""

    def open_(person):
        connection = person.site.keep(socket.socket(socket.AF_UNIX))
        connection.settimeout(DEADLINE_S)
        with acting_as(SSH_UID):
            connection.connect(person.site.ssh_socket)
        key, frames = person.keys[proof].split()[1], person.site.keep(connection.makefile("rb"))
        hello = "\0".join(["1", "session", key, "", "version=2", "git-upload-pack app"]).encode()
        connection.sendall(len(hello).to_bytes(4) + hello)

        def probe():
            try:
                connection.sendall(b"0014command=ls-refs\n0000")
                return any(b"refs/heads/main" in line for line in frames)
            except ConnectionError:
                return False

        return probe

    return open_


def client_mount(person, token=None):
    site = person.site
    client = site.keep(
        closing(BareClient(site.loop, site.address, site.export._replace(token=token or person.token)))
    )
    handle = client.open(client.call("lookup", top("kv/open"), b"key").inode)
    return lambda: not client.is_over and succeeds(client.call, "read", handle, 0, 1)


def owned_client(person):
    made = person.site.admin.call(
        "client.add", name="e", client=f"c{person.uid}", owner=person.name, ttl_s=3600
    )
    return client_mount(person, credentials.decode(made["credentials"].encode()).token)


# --- on the host ---


def file(path):
    def probe(person):
        with acting_as(person.uid):
            return succeeds((person.site.node.mountpoint / path).read_bytes)

    return lambda person: partial(probe, person)


def open_file(path, mode, use):
    def open_(person):
        with acting_as(person.uid):
            opened = person.site.keep((person.site.node.mountpoint / path).open(mode, buffering=0))
        return partial(succeeds, use, opened)

    return open_


def git_by_path(person):
    def probe():
        command = (
            "git",
            f"--git-dir={person.site.node.mountpoint}/forge/app.git",
            "branch",
            f"b{next(_numbers)}",
        )
        ids = {"user": person.uid, "group": person.uid, "extra_groups": []}
        return not subprocess.run(
            command, env={}, cwd="/", capture_output=True, timeout=DEADLINE_S, **ids
        ).returncode

    return probe


def mkdir_in_forge(person):
    def probe():
        with acting_as(person.uid):
            return succeeds((person.site.node.mountpoint / f"forge/made{next(_numbers)}.git").mkdir)

    return probe


def users_socket(person):
    with acting_as(person.uid):
        path = choose_socket({}, person.uid, str(person.site.node.state))
        client = person.site.keep(ControlClient(str(path), timeout_s=DEADLINE_S))
        client.call("lease.list")
    return client


def call(method, /, **params):
    return lambda person: partial(succeeds, users_socket(person).call, method, **params)


def _rewind(person):
    """A dry run to the oldest revision that the history has."""
    client = users_socket(person)

    def rewind():
        before = client.call("kv.retention").result["revision"]
        client.call("kv.rewind", key=b"open/", before=before, dry_run=True)

    return partial(succeeds, rewind)


def watch(method, **params):
    def open_(person):
        items = users_socket(person).stream(method, **params)
        next(items)

        def probe():
            key = person.site.change_key().decode()
            return succeeds(next, (item for item in items if key in repr(item)))

        return probe

    return open_


def lease(person):
    client = users_socket(person)
    granted = client.call("lease.grant", ttl_ms=600_000).result
    return partial(succeeds, client.call, "lease.keepalive", lease=granted["lease"])


_WATCH = {"create_request": {"key": encoded("changes/"), "range_end": encoded("changes0")}}
_KEY = {"key": encoded("open/key")}
_PUT = {"op": "put", "key": b"open/key", "value": b"v"}
ENTRANCES = [
    Entrance(*row)
    for row in (
        ("Vault's API", "token", "access/web/vault", request("/v1/secret/data/app")),
        ("the members' addresses", "any token", "setup/web/addresses", request("/api/v1/addresses")),
        ("metrics", "token", "cluster_status/web/metrics", request("/api/v1/metrics")),
        (
            "topics by HTTP",
            "token",
            "topics/web/api",
            request("/api/v1/topics/t/publish", {"messages": [{"payload": "m"}]}),
        ),
        ("events by HTTP", "token", "events/web/events", stream("/api/v1/events?prefix=kv/changes/")),
        (
            "etcd's API",
            "token",
            "etcd/service/permits",
            request("/v3/kv/range", {"key": encoded("open/key")}),
        ),
        ("keys by login", "token", "secrets/web/key_api", request("/api/v1/kv/get", _KEY)),
        ("a list of keys by login", "token", "", request("/api/v1/kv/list", _KEY)),
        ("earlier values by login", "token", "", request("/api/v1/kv/history", _KEY)),
        ("a rollback by login", "token", "", request("/api/v1/kv/rollback", _KEY | {"dry_run": True})),
        ("the status by login", "any token", "site/web/cluster_api", request("/api/v1/cluster/show", {})),
        ("the reflog by login", "token", "", request("/api/v1/tracker/reflog", {"name": "app"})),
        ("etcd's watch", "token", "", stream("/v3/watch", _WATCH)),
        ("fetch by HTTPS", "token", "forge/web/authentication", request(REFS + "upload-pack")),
        ("push by HTTPS", "token", "", request(REFS + "receive-pack")),
        ("LFS", "token", "", request("/forge/app.git/info/lfs/locks")),
        ("the forge's API", "token", "forge/web/api", request("/api/v1/forge/show", {"name": "app"})),
        ("a repository's page", "token", "", page("/forge/app/-/issues")),
        ("a secret's page", "token", "", page("/secrets/secret/app")),
        ("a topic's page", "token", "topics/web/pages", page("/topics/t")),
        (
            "the cluster's page",
            "any token",
            "site/web/site site/web/logins site/web/cluster",
            page("/cluster"),
        ),
        (
            "the account's page",
            "any token",
            "forge/web/pages/account forge/service/accounts",
            page("/account"),
        ),
        (
            "client mount",
            "token",
            "client_mounts/service/registry client_mounts/service/member/session",
            client_mount,
        ),
        (
            "an export's line by login",
            "token",
            "client_mounts/web/line",
            request("/api/v1/export/line", {"name": "e"}),
        ),
        ("aspen share by HTTP", "token", "client_mounts/web/share_api", request("/api/v1/share/list", {})),
        ("a share's page", "token", "client_mounts/web/files/people", page("/~files/team")),
        ("a client that the person owns", "owner", "", owned_client),
        ("the page of people", "token", "site/web/people/people", page("/people")),
        (
            "aspen identity by HTTP",
            "token",
            "access/web/identity access/service/revocation",
            request("/api/v1/identity/resolve", {"name": "root"}),
        ),
        ("the second factor's page", "any token", "site/web/second_factor", page("/second-factor")),
        ("git by password", "password", "", request(REFS + "upload-pack", proof="password")),
        (
            "git by personal token",
            "personal token",
            "",
            request(REFS + "upload-pack", proof="personal token"),
        ),
        ("git by a token for a name", "token", "", request(REFS + "upload-pack", proof="named token")),
        ("git by SSH key", "SSH key", "forge/web/ssh/session", ssh("SSH key")),
        ("git by SSH certificate", "SSH certificate", "", ssh("SSH certificate")),
        (
            "aspen access",
            "uid with policies",
            "access/service/inquiry",
            call("access.check", name="root", action="read", path="forge/app"),
        ),
        (
            "audit search by HTTP",
            "token",
            "access/web/reports",
            request("/api/v1/audit/search", {"count": 1}),
        ),
        ("aspen audit search", "uid with policies", "", call("audit.search", name="root", count=1)),
        ("secrets/", "uid with policies", "secrets/tree/views", file("secrets/secret/app")),
        (
            "secrets by socket",
            "uid with policies",
            "access/service/rpc",
            call("secrets.request", operation="read", path="secret/data/app"),
        ),
        (
            "account by socket",
            "uid with policies",
            "forge/service/self_service forge/service/requester",
            call("account.set", full_name="A"),
        ),
        (
            "git by path",
            "uid with a role",
            "forge/tree/mounted_repository forge/tree/principals",
            git_by_path,
        ),
        (
            "a repository in a snapshot",
            "uid with a role",
            "forge/stored/reader",
            file(".snapshots/s/forge/app.git/HEAD"),
        ),
        (
            "issues by socket",
            "uid with a role",
            "forge/service/tracker_rpc",
            call("tracker.list", name="app", kind="issue"),
        ),
        (
            "mkdir in forge/",
            "uid with policies",
            "forge/service/path_rights forge/tree/folders",
            mkdir_in_forge,
        ),
        ("topics/", "uid", "topics/tree/tree", file("topics/t/stream")),
        ("an open publish", "uid", "", open_file("topics/t/publish", "wb", lambda one: one.write(b"m\n"))),
        ("an open stream", "uid", "", open_file("topics/t/stream", "rb", lambda one: one.read(1))),
        (
            "topics by socket",
            "uid",
            "topics/service/user_rpc",
            call("topic.publish", topic="t", messages=[{"payload": b"m"}]),
        ),
        (
            "keys by socket",
            "uid",
            "kv/service/user_rpc kv/tree/rights",
            lambda person: partial(succeeds, users_socket(person).txn, [], [_PUT]),
        ),
        (
            "earlier values",
            "uid",
            "kv/service/history/history",
            call("kv.history", start=b"open/", end=b"open0"),
        ),
        ("a rollback to a state", "uid", "kv/feature", _rewind),
        ("a watch by socket", "uid", "", watch("kv.watch", start=b"changes/", end=b"changes0")),
        (
            "events by socket",
            "uid",
            "events/service/event_stream",
            watch("events.watch", prefix="kv/changes/"),
        ),
        (
            "aspen changes",
            "any uid",
            "changes/service/listing forge/api",
            call("changes.list", path="kv/open"),
        ),
        (
            "changes by HTTP",
            "any token",
            "changes/web/api",
            request("/api/v1/changes/list", {"path": "kv/open"}),
        ),
        ("the page of changes", "any token", "", page("/changes?path=kv/open")),
        ("a lease by socket", "any uid", "", lease),
        ("kv/", "the kernel", "", file("kv/open/key")),
    )
]
