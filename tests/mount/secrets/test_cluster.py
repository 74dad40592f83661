"""Secrets on three hosts: made on one, opened on all, written and read anywhere."""

import json
import subprocess
import sys
from collections.abc import Sequence
from itertools import product
from typing import Any

import pytest

from aspenfs import errors
from tests.support.mount.clusters import Cluster, Node
from tests.support.waiting import wait_for

SMALL_LOG = True

KEYS: dict[int, Sequence[str]] = {}  # by the daemon that made them: the cluster is shared by all tests


@pytest.fixture
def opened(cluster: Cluster) -> Cluster:
    """The cluster with its secrets open on every node."""
    if not json.loads(cluster[1].aspen("secrets", "read", "sys/init", "--json"))["initialized"]:
        KEYS[0] = json.loads(cluster[1].aspen("secrets", "init", "--json"))["keys_base64"]
        for node in cluster:
            node.catch_up()
    unseal(cluster[1], "--cluster")
    return cluster


def unseal(node: Node, *options: str) -> str:
    shares = "\n".join(KEYS[0][:3]).encode()
    return node.aspen("secrets", "unseal", *options, stdin=shares).decode()


def status(node: Node) -> str:
    return node.aspen("secrets", "status", check=False).decode().split(":")[0].strip()


def test_a_secret_written_on_one_host_is_read_on_the_others(opened: Cluster) -> None:
    assert [status(node) for node in opened] == ["open"] * 3
    opened[1].aspen("secrets", "put", "secret/app/db", "user=app", "password=-", stdin=b"hunter2")
    for node in opened:
        assert json.loads(node.sh("cat secrets/secret/app/db")) == {"user": "app", "password": "hunter2"}
    opened[3].sh("echo s3cret > secrets/secret/app/token")
    assert opened[2].sh("cat secrets/secret/app/token") == "s3cret\n"
    assert opened[2].sh("ls secrets/secret/app") == "db\ntoken\n"
    opened[2].sh("rm secrets/secret/app/token")
    assert opened[3].sh("ls secrets/secret/app") == "db\n"


READER = """
import errno, os, sys
os.setgid(4321), os.setuid(4321)
def read():
    try:
        with open(sys.argv[1]) as file:
            return file.read()
    except OSError as error:
        return errno.errorcode[error.errno]
for _ in sys.stdin:
    print(*{read() for _ in range(40)}, flush=True)
"""


def test_a_busy_reader_is_audited_each_time_and_meets_each_change_at_once(opened: Cluster) -> None:
    """The tap serves its lookups and opens, from the second one on."""

    def ask(operation: str, path: str, **data: object) -> Any:
        return opened[1].call("secrets.request", operation=operation, path=path, data=data)

    def reads() -> str:
        print(file=reader.stdin, flush=True)
        return reader.stdout.readline().strip()

    node, policy = opened[2], 'path "secret/data/busy/*" { capabilities = ["read"] }'
    ask("update", "sys/policies/acl/busy", policy=policy)
    ask("update", "auth/unix/users/busy", uid=4321, policies=["busy"])
    ask("update", "secret/data/busy/db", data={"value": "one"})
    command = [sys.executable, "-c", READER, node.mountpoint / "secrets/secret/busy/db"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reader:
        assert reads() == "one"
        ask("update", "secret/data/busy/db", data={"value": "two"})
        assert reads() == "two"
        lines = (line for path in node.state.glob("audit/*.jsonl") for line in path.read_text().splitlines())
        own = [one for one in map(json.loads, lines) if one.get("pid") == reader.pid]
        assert [(one["uid"], one["version"]) for one in own] == [(4321, 1)] * 40 + [(4321, 2)] * 40
        ask("delete", "sys/policies/acl/busy")
        assert reads() == "ENOENT"
        group = ask("update", "identity/group", type="external", policies=["team"])["data"]["id"]
        unix = ask("read", "sys/auth")["data"]["unix/"]["accessor"]
        ask("update", "identity/group-alias", name="4321", canonical_id=group, mount_accessor=unix)
        ask("update", "sys/policies/acl/team", policy=policy)
        assert reads() == "two"
        node.aspen("secrets", "seal")
        assert reads() == "ENOKEY"
        unseal(node)
        assert reads() == "two"
        ask("delete", f"identity/group/id/{group}")
        assert reads() == "ENOENT"
        ask("update", "sys/policies/acl/busy", policy=policy)
        ask("update", "secret/metadata/busy/db", delete_version_after="1s")
        ask("update", "secret/data/busy/db", data={"value": "brief"})
        assert wait_for(lambda: reads() == "ENOENT")
    node.aspen("audit", "verify")


def test_a_sealed_node_serves_everything_else(opened: Cluster) -> None:
    opened[1].sh("printf v1 > secrets/secret/sealed")
    opened[2].aspen("secrets", "seal")
    assert status(opened[2]) == "sealed"
    assert "Required key not available" in opened[2].sh("cat secrets/secret/sealed 2>&1 || true")
    assert opened[2].sh("ls secrets") == "sys\n"
    opened[2].sh("echo 1 > files/a; cat files/a; echo 2 > kv/b; cat kv/b")
    opened[1].sh("printf v2 > secrets/secret/sealed")
    unseal(opened[2])
    assert opened[2].sh("cat secrets/secret/sealed") == "v2"


def test_after_a_restart_a_node_is_sealed_until_there_are_enough_right_shares(opened: Cluster) -> None:
    opened[1].sh("printf kept > secrets/secret/kept")
    opened[3].kill()
    opened[3].start()
    assert status(opened[3]) == "sealed"
    wrong = "AAAA" + KEYS[0][0][4:]
    said = opened[3].refused("secrets", "unseal", stdin="\n".join([wrong, *KEYS[0][1:3]]).encode())
    assert "do not unseal" in said
    assert status(opened[3]) == "sealed"
    unseal(opened[3])
    assert opened[3].sh("cat secrets/secret/kept") == "kept"


def test_a_disabled_method_and_a_removed_mount_end_at_once_on_every_node(opened: Cluster) -> None:
    def ask(number: int, operation: str, path: str, token: str = "", **data: object) -> Any:
        return opened[number].call("secrets.request", operation=operation, path=path, data=data, token=token)

    def login(number: int, kind: str) -> str:
        ask(number, "update", f"auth/ends/role/{kind}", role_id=kind, token_type=kind, token_policies="ends")
        secret_id = ask(number, "update", f"auth/ends/role/{kind}/secret-id")["data"]["secret_id"]
        return ask(number, "update", "auth/ends/login", role_id=kind, secret_id=secret_id)["auth"][
            "client_token"
        ]

    ask(1, "update", "sys/policies/acl/ends", policy='path "ends/*" { capabilities = ["read"] }')
    ask(1, "update", "sys/mounts/ends", type="kv")
    ask(1, "update", "sys/auth/ends", type="approle")
    ask(1, "update", "ends/data/a", data={"value": "x"})
    for ending in (("update", "sys/leases/revoke-prefix/auth/ends"), ("delete", "sys/auth/ends")):
        uses = list(product((1, 2, 3), (login(2, "service"), login(3, "batch"))))
        for number, token in uses:  # which fills the caches
            assert ask(number, "read", "ends/data/a", token)["data"]
        ask(2, *ending)
        for number, token in uses:
            with pytest.raises(errors.AccessDenied):
                ask(number, "read", "ends/data/a", token)
    files = [node.mountpoint / "secrets/ends/a" for node in opened]
    assert [file.read_text() for file in files] == ["x"] * 3
    ask(2, "delete", "sys/mounts/ends")
    for file in files:
        with pytest.raises(FileNotFoundError):
            file.read_text()
