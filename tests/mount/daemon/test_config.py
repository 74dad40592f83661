"""`aspen config`, and the addresses in the status, on a node that has a setting of every kind."""

import json
import re
import shlex
import subprocess
from contextlib import closing

import pytest

from aspenfs.features.access.core.logins.methods import METHODS
from aspenfs.features.access.service.config import PATHS
from aspenfs.features.client_mounts.service.client import credentials_file
from aspenfs.features.secrets.core.engines import ENGINES
from tests.support.mount.mounting import BIN, Mount, read_pid
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for

SMALL_LOG = True
SECRET = "hunter2"
# A command, and the setting of the cluster that it gives a value.
CHANGES = [
    ("lock-timeout 90s", "locks.timeout_ms", 90_000),
    ("kv retention 2d", "kv.retention_s", 172_800),
    ("trash keep 1h", "trash.keep_ms", 3_600_000),
    ("trash expire-early", "trash.expire_early", True),
    ("trash exempt 'files/a b'", "trash.exempt", ["files/a b"]),
    ("quota set 'files/a b' --inodes 7", "quota.files/a b.inodes", 7),
    ("snapshot schedule daily=3", "snapshots.schedule", "daily=3"),
    ("topic create jobs --max-messages 9", "topic.jobs.max_messages", 9),
    ("topic group create jobs all --max-deliveries 2", "topic.jobs.group.all.max_deliveries", 2),
    ("forge create team/app --reader daemon", "forge.team/app.readers", ["daemon"]),
    ("hook ticket create far --topic jobs", "hook_ticket.far.topic", "jobs"),
    (f"hook put sh --on forge.* --prefix forge/no --shell 'echo {SECRET}'", "hook.sh.prefix", "forge/no"),
    (f"hook put web --on forge.* --prefix forge/no --webhook https://127.0.0.1:1/{SECRET} --secret secret/k "
     f"--header x-a={SECRET}", "hook.web.webhook.secret", "secret/k"),
    ("secrets write secret/config max_versions=3", "secrets.secret/config.max_versions", 3),
    ("secrets write sys/mounts/old type=kv-v1", "secrets.sys/mounts/old.type", "kv"),
    (f"secrets write old/config password={SECRET}", "secrets.old/config.password", None),
    ("secrets write sys/mounts/ssh type=ssh", "secrets.sys/mounts/ssh.type", "ssh"),
    ("secrets write pki/root/generate/internal common_name=ca key_type=ec",
     "secrets.sys/mounts/pki.type", "pki"),
    ("secrets write transit/keys/k exportable=true", "secrets.transit/keys/k/config.exportable", True),
    *((f"secrets write sys/auth/my-{one} type={one}", f"secrets.sys/auth/my-{one}.type", one)
      for one in METHODS),
    (f"secrets write auth/my-userpass/users/ann password={SECRET} token_ttl=60",
     "secrets.auth/my-userpass/users/ann.token_ttl", 60),
    (f"secrets write auth/my-approle/role/ci role_id={SECRET} token_ttl=70",
     "secrets.auth/my-approle/role/ci.token_ttl", 70),
    ("secrets allow daemon secret/db", "secrets.auth/unix/users/user-daemon.uid", 1),
    ("identity link ann my-userpass:ann", "secrets.identity/entity/name/ann.logins", ["my-userpass:ann"]),
    ("identity group ops --add ann", "secrets.identity/group/name/ops.members", ["ann"]),
    ("export create shared 'files/a b' --trust users", "export.shared.trust", "users"),
]  # fmt: skip


def config(mount, *words):
    return {one["name"]: one for one in map(json.loads, mount.aspen("config", "--json", *words).splitlines())}


@pytest.fixture(scope="module")
def node():
    addresses = ",".join(f"{name}=127.0.0.1:{free_port()}" for name in ("listen", "http", "metrics", "etcd"))
    with closing(Mount(deadline_s=900)) as mount:
        (hooks := mount.base / "hooks.toml").write_text(
            f'forward.listen = "127.0.0.1:{free_port()}"\n'
            f'exec = [{{program = "/bin/sh", user = "root", arguments = ["-c", "echo {SECRET}"]}}]'
        )
        hooks.chmod(0o600)
        mount.environment |= {
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "https_proxy": f"http://a:{SECRET}@127.0.0.1:1",
        }
        mount.start(f"{addresses},hooks={hooks},noatime")
        assert config(mount)["cluster.locks.timeout_ms"]["source"] == "default"  # it needs no secrets
        (mount.base / "shares").write_bytes(mount.aspen("secrets", "init"))
        (mount.mountpoint / "files/a b").mkdir()
        for line, _, _ in CHANGES:
            mount.aspen(*shlex.split(line))
        yield mount


def test_every_type_of_engine_and_login_names_its_settings():
    assert {*ENGINES, *METHODS} <= PATHS.keys()


def test_the_config_shows_each_change_and_no_secret(node):
    found = config(node)
    values = {name: found.get(f"cluster.{name}", {}).get("value") for _, name, _ in CHANGES}
    assert values == {name: value for _, name, value in CHANGES}
    sources = [found[f"host.option.{name}"]["source"] for name in ("etcd", "atime", "sync", "upload")]
    assert sources == ["remembered option", "mount option", "default", "cluster"]
    switches = [found[f"host.option.{name}"]["command"] for name in ("ro", "exec", "atime")]
    assert switches == [f"aspen restart -o {word}" for word in ("ro", "noexec", "atime")]
    assert not re.findall(f".*(?:{SECRET}|PRIVATE KEY).*", node.aspen("config").decode())


def test_use_and_restarts_change_nothing_and_a_printed_command_changes_its_line(node):
    before, found = node.aspen("config").decode().splitlines(), config(node)
    node.aspen("topic", "publish", "jobs", "x")
    node.aspen("secrets", "write", "auth/my-approle/role/ci/secret-id", "ttl=60")
    node.aspen("secrets", "write", "auth/my-userpass/login/ann", f"password={SECRET}")
    (node.mountpoint / "files/a b/file").write_text("x")
    names = ["host.option.pause_max", "cluster.secrets.sys/mounts/secret/tune.default_lease_ttl"]
    for name in names:
        node.aspen(*shlex.split(found[name]["command"].replace("VALUE", "200"))[1:])
    node.await_successor()
    after = node.aspen("config").decode().splitlines()
    assert [new.split()[0] for old, new in zip(before, after, strict=True) if old != new] == names


def test_the_status_lists_the_addresses_that_ss_finds(node):
    def listed():
        line = re.search("listens on (.*)", node.aspen("status", check=False).decode())[1]
        return {service: address for address, service in re.findall(r"(\S+) \((\w+)\)", line)}

    assert wait_for(lambda: listed().keys() == {"cluster", "etcd", "forwards", "http", "metrics"})
    sockets = subprocess.check_output(["ss", "-Hltunp"], text=True).splitlines()
    assert {*listed().values()} == {line.split()[4] for line in sockets if f"pid={node.pid}," in line}


def test_a_client_shows_its_options_and_export_but_not_its_token(node):
    with closing(Mount()) as client:
        (file := client.base / "client").write_bytes(node.aspen("client", "add", "shared", "web", "--quiet"))
        options = f"client={file},state_dir={client.state},umask=027"
        subprocess.run([BIN / "mount.aspen", ".", client.mountpoint, "-o", options], check=True)
        client.pid = read_pid(client.state / "daemon.pid")
        subprocess.run(["mount", "-i", "-o", "remount,bind,noexec", client.mountpoint], check=True)
        found = config(client)
        names = "option.umask", "option.exec", "export.trust", "client.name"
        assert [found[f"host.{name}"]["value"] for name in names] == ["027", False, "users", "web"]
        assert credentials_file.read(file).token not in json.dumps(found)


def test_a_sealed_member_prints_the_rest_and_fails(node):
    node.aspen("secrets", "seal")
    try:
        assert b"cluster.topic.jobs." in node.aspen("config", check=False)
        with pytest.raises(AssertionError, match=r"some settings are missing: .*sealed"):
            node.aspen("config")
        assert config(node, "host")
    finally:
        node.aspen("secrets", "unseal", stdin=(node.base / "shares").read_bytes())
