"""A cluster with one resource of each kind, and people with every kind of credential."""

import itertools
import ssl
import time

from aspenfs.features.access.core.fields import show_time
from aspenfs.features.client_mounts.core import credentials
from tests.mount.access.entrances import (
    SSH_UID,
    encoded,
    sign_in,
    users_socket,
)
from tests.support.forge.gits import git, make
from tests.support.mount.bare_client import running_loop
from tests.support.mount.clients import make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import free_port
from tests.support.mount.smart_http import Server
from tests.support.secrets.people import new_key, rule
from tools.harness.fixtures import Loopback

AREAS = (
    "secret/*",
    "forge*",
    "topics/*",
    "keys/*",
    "events/*",
    "exports/*",
    "identity/*",
    "sys/metrics",
    "sys/access",
    "sys/shares",
    "sys/audit-records",
)


class Site:
    """The cluster, with one resource of each kind. `keep` closes a connection before the cluster ends."""

    def __init__(self, keep):
        self.keep, self._numbers = keep, itertools.count()
        cluster, self.loop = keep(Cluster(3, network=Loopback(3))), keep(running_loop())
        self.node, self.address, self.etcd_port = cluster[2], cluster.network.listen(2), free_port()
        self.cluster = cluster
        admin = self.admin = Server(cluster[1])
        self.server = Server(self.node)
        tls = self.node.base / "tls"
        etcd = f"etcd=127.0.0.1:{self.etcd_port},etcd_cert={tls}.crt,etcd_key={tls}.key"
        self.node.options = f"{self.server.options},{etcd}"
        self.context = ssl.create_default_context(cafile=self.server.certificate)
        open_secrets(cluster.start())
        work = "".join(rule(one, "read", "list", "update", "sudo") for one in AREAS)
        admin.write("sys/policy/work", policy=work + rule("forge/made*", "create", "sudo"))
        admin.write("sys/policy/barred", policy="".join(rule(one, "deny") for one in (*AREAS, "forge/made*")))
        admin.write("sys/auth/userpass", type="userpass")
        admin.write("secret/data/app", data={"value": "v"})
        admin.write("sys/mounts/ssh", type="ssh")
        admin.write("ssh/config/ca", key_type="ed25519")
        admin.call("topic.create", topic="t", publishers=["all"], consumers=["all"])
        admin.call("forge.create", name="app", readers=[])
        git(make(cluster[1].base / "work", 1), "push", f"{cluster[1].mountpoint}/forge/app.git", "main")
        cluster[1].sh("mkdir kv/open kv/changes; echo v > kv/open/key; chmod 666 kv/open/key")
        cluster[1].aspen("snapshot", "create", "s")
        self.export = credentials.decode(make_export(cluster[1], "e", "kv/open").encode())
        self.ssh_socket = self.server.call("forge.ssh", uid=SSH_UID, authority="ssh")["socket"]

    def change_key(self):
        key = b"changes/%06d" % next(self._numbers)
        self.admin.call("kv.txn", compares=[], then=[{"op": "put", "key": key, "value": b"v"}])
        return key


class Person:
    """An entity with a local user, and with credentials of every kind."""

    def __init__(self, site, name, uid):
        self.site, self.name, self.uid, admin = site, name, uid, site.admin
        self.id = admin.write("identity/entity", name=name, policies="work")["data"]["id"]
        methods = admin.call("secrets.request", operation="read", path="sys/auth", data={})["data"]
        for method, alias in (("unix/", str(uid)), ("userpass/", name)):
            accessor = methods[method]["accessor"]
            admin.write("identity/entity-alias", canonical_id=self.id, mount_accessor=accessor, name=alias)
        admin.write(f"auth/userpass/users/{name}", password=str(uid))
        self.token = admin.write(f"auth/userpass/login/{name}", password=str(uid))["auth"]["client_token"]
        self.named_token = admin.token(name)
        ttl, key = "1s" if name == "expired" else "1h", new_key()
        with users_socket(self) as own:
            own.call("account.add-key", key=key, title="key")
            personal = own.call("account.create-token", name="personal", read=["app"], ttl=ttl).result[
                "token"
            ]
        admin.write("ssh/roles/r", key_type="ca", allow_user_certificates=True, allowed_users=self.id)
        signed = admin.write("ssh/sign/r", public_key=new_key(), valid_principals=self.id, ttl=ttl)
        self.keys = {"SSH key": key, "SSH certificate": signed["data"]["signed_key"]}
        self.authorization = {
            "token": f"Bearer {self.token}",
            "named token": f"Bearer {self.named_token}",
            "session": sign_in(self),
            "personal token": f"Bearer {personal}",
            "password": f"Basic {encoded(f'{name}:{uid}')}",
        }
        self.events = set()

    def end_in(self, seconds):
        until = show_time(time.time_ns() + seconds * 10**9)
        self.site.admin.write(f"identity/entity/id/{self.id}", until=until)

    def undergo(self, event):
        admin, entity = self.site.admin, f"identity/entity/id/{self.id}"
        self.events.add(event)
        match event:
            case "revoked":
                for token in (self.token, self.named_token):
                    admin.write("auth/token/revoke", token=token)
                admin.write(f"auth/userpass/users/{self.name}", password="another")
                admin.call("account.revoke-token", of=self.name, name="personal")
                admin.call("account.remove-key", of=self.name, key="key")
                with users_socket(self) as own:
                    for one in own.call("account.list").result:
                        if one["kind"] == "client":
                            own.call("account.end", accessor=one["accessor"])
            case "expired":
                for token in (self.token, self.named_token):
                    admin.write("auth/token/renew", token=token, increment="1s")
            case "denied":
                admin.write(entity, policies="work,barred")
            case "disabled":
                admin.write(entity, disabled=True)
            case "ended":
                self.end_in(3)
                self.events.add("disabled")  # an end date closes the same entrances
            case "renamed":
                admin.write(entity, name=f"{self.name}-anew")
            case "deleted":
                admin.call("secrets.request", operation="delete", path=entity, data={})
