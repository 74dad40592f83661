"""1,000 random secrets go through every operation of three hosts. Afterwards none of them is in any byte
that the hosts keep or show: log, state, snapshots, chunks, backup, audit trail, log files, environment.

All canaries have one random text in them, so that one search finds any. Keys, shares and tokens that the
product makes itself are looked for one by one.
"""

import base64
import http.client
import json
import os
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import find_keeper
from tests.support.mount.needles import Needles

COUNT = 1_000
PUBLIC = "canary-cage"  # a name, which is in clear: it shows that the search looks at the right places

# Each field with something that does not belong there goes to each path.
REQUESTS = (
    "secret/data/a", "secret/config", "secret/metadata/a", "secret/destroy/a", "transit/keys/k/config",
    "transit/decrypt/k", "transit/encrypt/k", "transit/restore/r", "pki/issue/web", "pki/config/ca",
    "sys/unseal", "sys/mounts/x", "sys/policies/acl/x", "auth/token/create",
)  # fmt: skip
FIELDS = (
    "data", "options", "versions", "plaintext", "ciphertext", "batch_input", "backup", "type", "key",
    "policy", "policies", "ttl", "common_name", "pem_bundle", "custom_metadata", "max_versions",
)  # fmt: skip


class Canaries:
    """Texts with a common middle."""

    def __init__(self) -> None:
        self.needles = Needles()
        self._middle = base64.b32encode(os.urandom(15)).decode()
        self.needles.add("a canary", self._middle)
        self.made = 0

    def __call__(self) -> str:
        self.made += 1
        return f"{os.urandom(6).hex()}{self._middle}{os.urandom(6).hex()}"

    def lines(self, count: int) -> bytes:
        return "".join(f"{self()}\n" for _ in range(count)).encode()


class Api:
    """Vault's API by the control socket of a node."""

    def __init__(self, node: Node) -> None:
        self._client = ControlClient(str(node.state / "ctl.sock"), timeout_s=30)
        self.close = self._client.close

    def __call__(self, operation: str, path: str, data: Mapping[str, Any] | None = None, **more: Any) -> Any:
        answer = self._client.call("secrets.request", operation=operation, path=path, data=data or {}, **more)
        assert not answer.result["errors"], (path, answer.result["errors"])
        return answer.result

    def refuses(self, operation: str, path: str, data: Mapping[str, Any], **more: Any) -> None:
        """The request is wrong; what matters is what becomes of it."""
        with pytest.raises((errors.AspenError, AssertionError)):
            self(operation, path, data, **more)


class UnixHttp(http.client.HTTPConnection):
    def __init__(self, path: Path) -> None:
        super().__init__("localhost", timeout=30)
        self._path = str(path)

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.connect(self._path)


def through_kv(api: Api, canary: Canaries) -> None:
    for number in range(200):
        path = f"{PUBLIC}/{number % 100}"
        api("update", f"secret/data/{path}", {"data": {"password": canary(), "more": [{"deep": canary()}]}})
    api("update", f"secret/metadata/{PUBLIC}/0", {"custom_metadata": {"owner": canary()}})
    api("patch", f"secret/data/{PUBLIC}/1", {"data": {"other": canary()}})
    api("delete", f"secret/data/{PUBLIC}/2")
    for change in ("delete", "undelete", "destroy"):
        api("update", f"secret/{change}/{PUBLIC}/3", {"versions": [1]})
    api("delete", f"secret/metadata/{PUBLIC}/4")


def through_files(node: Node, other: Node, canary: Canaries) -> None:
    write = 'n=0; while read -r line; do n=$((n+1)); printf %s "$line" >$n; done'
    node.run(
        "bash",
        "-ec",
        f"mkdir -p {node.mountpoint}/secrets/secret/files; "
        f"cd {node.mountpoint}/secrets/secret/files; {write}",
        stdin=canary.lines(100),
    )
    node.aspen("secrets", "put", "secret/cli", "user=app", "password=-", stdin=canary().encode())
    read = other.sh("cat secrets/secret/files/* secrets/secret/cli.d/password")
    assert len(canary.needles.names_in(read.encode())) == 1


def through_transit(api: Api, node: Node, canary: Canaries) -> None:
    api("update", "transit/keys/k", {"exportable": True})
    api("update", "transit/keys/s", {"type": "ed25519", "exportable": True})
    texts = [base64.b64encode(canary().encode()).decode() for _ in range(300)]
    sealed = api("update", "transit/encrypt/k", {"batch_input": [{"plaintext": text} for text in texts]})
    sealed = [{"ciphertext": item["ciphertext"]} for item in sealed["data"]["batch_results"]]
    api("update", "transit/keys/k/rotate")
    api("update", "transit/rewrap/k", {"batch_input": sealed})
    opened = api("update", "transit/decrypt/k", {"batch_input": sealed})
    assert [item["plaintext"] for item in opened["data"]["batch_results"]] == texts
    for path in ("transit/sign/s", "transit/hmac/k"):
        api("update", path, {"batch_input": [{"input": text} for text in texts[:20]]})
    for name in ("encryption-key/k", "hmac-key/k", "signing-key/s"):
        for key in api("read", f"transit/export/{name}")["data"]["keys"].values():
            canary.needles.add(f"transit {name}", base64.b64decode(key))
    data_key = api("update", "transit/datakey/plaintext/k")["data"]["plaintext"]
    canary.needles.add("a data key", base64.b64decode(data_key))
    node.run(
        "bash",
        "-ec",
        f"exec 3<>{node.mountpoint}/secrets/transit/k/encrypt; cat >&3; cat <&3",
        stdin=canary().encode(),
    )


def through_pki(api: Api, canary: Canaries) -> None:
    api("update", "pki/root/generate/internal", {"common_name": "root.test"})
    api("update", "pki/roles/web", {"allowed_domains": ["test"], "allow_subdomains": True, "key_type": "ec"})
    issued = api("update", "pki/issue/web", {"common_name": "a.test"})
    key = load_pem_private_key(issued["data"]["private_key"].encode(), None)
    assert isinstance(key, EllipticCurvePrivateKey)
    canary.needles.add("a private key", key.private_numbers().private_value.to_bytes(32, "big"))


def through_tokens(api: Api, canary: Canaries) -> None:
    api(
        "update",
        "sys/policies/acl/reader",
        {"policy": f'path "secret/data/{PUBLIC}/*" {{ capabilities = ["read"] }}'},
    )
    made = api("update", "auth/token/create", {"policies": ["reader"], "meta": {"why": canary()}})
    token = made["auth"]["client_token"]
    canary.needles.add("a token", token)
    api("read", f"secret/data/{PUBLIC}/5", token=token)
    api.refuses("read", "secret/data/cli", {}, token=token)
    wrapped = api("read", f"secret/data/{PUBLIC}/5", wrap_ttl_s=60)["wrap_info"]["token"]
    canary.needles.add("a wrapping token", wrapped)
    assert api("update", "sys/wrapping/unwrap", {"token": wrapped})["data"]


def through_errors(api: Api, node: Node, canary: Canaries) -> None:
    """What is wrong about a request may be said, but no value of it is ever logged."""
    for value in (canary(), [canary()], {canary(): canary()}):
        for path in REQUESTS:
            for name in FIELDS:
                try:
                    api("update", path, {name: value})
                except errors.AspenError, AssertionError:
                    continue
    api.refuses("read", "secret/data/a", {}, token=canary())
    connection = UnixHttp(node.state / "http.sock")
    for body in (canary(), json.dumps([canary()]), '{"data": {"x": "' + canary()):
        for headers in ({}, {"X-Vault-Token": canary()}):
            connection.request("POST", "/v1/secret/data/http", body, headers)
            connection.getresponse().read()
    connection.close()


def unseal(node: Node, shares: Sequence[str]) -> None:
    node.aspen("secrets", "unseal", "--cluster", stdin="\n".join(shares).encode())


def shown(cluster: Cluster) -> Iterator[tuple[str, bytes]]:
    """What other users of the hosts may see of the processes."""
    for node in cluster:
        children = Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text().split()
        assert children, f"{node} has no process with keys"
        for pid in (find_keeper(node.state), node.pid, *children):
            for name in ("environ", "cmdline"):
                yield f"{node} {pid} {name}", Path(f"/proc/{pid}/{name}").read_bytes()


@pytest.mark.usefixtures("unforked")  # it searches /proc/PID/environ and cmdline
def test_no_secret_is_in_any_byte_that_three_hosts_keep(own_cluster: Cluster) -> None:
    one, two, three = own_cluster
    canary = Canaries()
    one.init()
    two.join(own_cluster.ticket())
    made = json.loads(one.aspen("secrets", "init", "--json"))
    canary.needles.add("the root token", made["root_token"])
    for number, share in enumerate(made["keys"], 1):
        canary.needles.add(f"share {number}", bytes.fromhex(share)[:-1])
    two.catch_up()
    unseal(two, made["keys"][:3])
    with closing(Api(one)) as api:
        through_kv(api, canary)
        through_files(one, two, canary)
        through_transit(api, one, canary)
        through_pki(api, canary)
        through_tokens(api, canary)
        through_errors(api, one, canary)
        api("update", "sys/rotate")
    three.join(own_cluster.ticket())  # by a snapshot
    own_cluster.wait_healthy()
    for node in own_cluster:
        node.kill()
    own_cluster.revive()
    unseal(three, made["keys"][2:])
    with closing(Api(three)) as api:
        while canary.made < COUNT:
            api("update", f"secret/data/{PUBLIC}/late", {"data": {str(n): canary() for n in range(20)}})
        assert api("read", f"secret/data/{PUBLIC}/5")["data"]["data"]["password"]
    assert not [
        (where, names) for where, data in shown(own_cluster) if (names := canary.needles.names_in(data))
    ]
    three.aspen("backup", str(three.state / "backup"))
    for node in own_cluster:
        node.kill()
    canary.needles.add("a public name", PUBLIC)
    for node in own_cluster:
        found = canary.needles.search(node.state)
        assert {name for names in found.values() for name in names} == {"a public name"}, found
