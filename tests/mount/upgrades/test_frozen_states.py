"""What releases 0.2.0 and 0.3.0 have stored in every tree opens whole, from their states and their backups.

The manifests are `tests/compat/state-COMMIT.txt`. Each function that looks at a mount returns its findings
under the manifest's names.
"""

import base64
import hashlib
import json
import lzma
import os
import re
import stat
import subprocess
import time
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from aspenfs.features.client_mounts.core import credentials
from tests.support.mount import releases
from tests.support.mount.mounting import BIN, Mount
from tests.support.mount.networks import free_port
from tests.support.sizes import cases
from tests.support.waiting import wait_for
from tools.stress_runs.life_episodes.world import git

SECOND, THIRD = "d8a8600", "909ee45"
# The stored tokens, certificates and trash begin to expire after nine years.
IS_UNEXPIRED = time.gmtime().tm_year < 2035
LISTINGS = {
    "keys": "kv ls",
    "leases": "kv lease list",
    "quotas": "quota list",
    "repositories": "forge list",
    "patch 1": "patch show team/app 1",
    "reviews": "review list team/app 1",
    "issue 2": "issue show team/app 2",
    "issue 3": "issue show team/app 3",
    "topics": "topic list",
    "messages of jobs": "topic consume jobs",
    "offsets of jobs": "topic lag jobs",
    "offsets of orders": "topic lag orders",
    "patch from a branch": "patch show team/art 1",
    "threads": "review threads team/art 1",
    "schedule": "snapshot schedule",
}
# Commands whose JSON the manifests lack, with their arguments.
UNLISTED = {
    **dict.fromkeys(("status", "check", "sync", "member list", "chunks status", "secrets status"), ""),
    **dict.fromkeys(("hook list", "snapshot list", "identity list"), ""),
    **dict.fromkeys(("secrets get", "secrets history"), "secret/app/db"),
    **dict.fromkeys(("forge show", "issue list"), "team/app"),
    **dict.fromkeys(("hook history", "hook dead"), "failing"),
    "topic groups": "jobs",
    "snapshot diff": "first second",
    "identity show": "author",
}
# The manifest names other routes by their paths.
ROUTES = {
    **{f"secret version {number}": f"secret/data/app/db?version={number}" for number in (1, 2, 3, 4)},
    "secret metadata": "secret/metadata/app/db",
    "policy": "sys/policies/acl/app",
    "transit key": "transit/keys/orders",
}


def manifest(commit: str, kind: str) -> dict[str, Any]:
    lines = (releases.COMPAT / f"state-{commit}.txt").read_text().splitlines()
    rows = [line.split("\t") for line in lines if line.startswith(f"{kind}\t")]
    return {name: json.loads(value) for _, name, value in rows}


class FrozenNode(Mount):
    """A node for the data of the release `commit`."""

    def __init__(self, commit: str) -> None:
        self.address, self.http = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        super().__init__(f"acl,listen={self.address},advertise={self.address},http={self.http},hooks=,etcd=")
        self.commit, self.facts, self.expected = commit, manifest(commit, "fact"), manifest(commit, "expect")

    def open_state(self) -> None:
        releases.unpack_state(self.state, self.commit)
        self.start(spec=self.facts["cluster"])
        self.aspen("secrets", "unseal", stdin="\n".join(self.facts["shares"][-3:]).encode())

    def open_backup(self) -> None:
        packed = (releases.COMPAT / f"state-{self.commit}.backup.xz").read_bytes()
        (self.base / "backup").write_bytes(lzma.decompress(packed))
        self._restore(str(self.base / "backup"))

    def open_encrypted_backup(self) -> None:
        backup = releases.COMPAT / f"state-{self.commit}.backup.zst.age"
        self._restore("--identity", self.saved("backup.key", self.facts["backup_key"]), str(backup))

    def _restore(self, *arguments: str) -> None:
        self.aspen("restore", *arguments)
        opener = self.saved("opener.key", self.facts["opener_key"])
        self.start(f"{self.options},unseal={opener}", self.facts["cluster"])
        assert wait_for(lambda: not self.request("v1/sys/seal-status")["sealed"], 60)

    def saved(self, name: str, secret: str) -> str:
        (self.base / name).touch(0o600)
        (self.base / name).write_text(secret)
        return str(self.base / name)

    def listing(self, command: str) -> list[Any]:
        lines = [json.loads(line) for line in self.aspen(*command.split(), "--json").splitlines()]
        return lines[0] if len(lines) == 1 and isinstance(lines[0], list) else lines

    def request(self, path: str, token: str = "", **posted: str) -> dict[str, Any]:
        """Returns the fields of an answer over HTTP, and its `status`."""
        with closing(HTTPConnection(self.http, timeout=60)) as connection:
            method, body = ("POST", json.dumps(posted)) if posted else ("GET", None)
            connection.request(
                method, f"/{path}", body, {"Authorization": f"Bearer {token}"} if token else {}
            )
            with connection.getresponse() as answer:
                is_json = answer.status == 200 and "json" in answer.headers["Content-Type"]
                return {"status": answer.status} | (json.load(answer) if is_json else {})

    def vault(self, path: str, **posted: str) -> dict[str, Any]:
        answer = self.request(f"v1/{path}", self.facts["root_token"], **posted)
        return answer.get("data", answer)

    def log_in(self, path: str, **proof: str) -> str:
        return self.request(f"v1/auth/{path}", **proof).get("auth", {}).get("client_token", "refused")

    def check(self, found: dict[str, Any]) -> None:
        expected = {name: self.expected[name] for name in found}
        assert narrowed(found, expected) == expected


def digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def narrowed(found: Any, expected: Any) -> Any:
    """Drops the fields that later releases have added to an answer."""
    if isinstance(found, dict) and isinstance(expected, dict):
        return {name: narrowed(found[name], expected[name]) for name in expected if name in found}
    if isinstance(found, list) and isinstance(expected, list) and len(found) == len(expected):
        return list(map(narrowed, found, expected))
    return found


def files(mountpoint: Path) -> dict[str, Any]:
    found: dict[str, Any] = {}
    first: dict[int, str] = {}
    for path in sorted((mountpoint / "files").rglob("*")):
        name, status = str(path.relative_to(mountpoint)), path.lstat()
        one = found[f"file {ascii(name)[1:-1]}"] = {
            "mode": oct(status.st_mode),
            "uid": status.st_uid,
            "gid": status.st_gid,
            "nlink": status.st_nlink,
            "mtime_ns": status.st_mtime_ns,
        }
        if stat.S_ISLNK(status.st_mode):
            one["target"] = os.readlink(path)
        else:
            one["xattrs"] = [[key, os.getxattr(path, key).hex()] for key in sorted(os.listxattr(path))]
        if stat.S_ISREG(status.st_mode):
            one["size"], one["sha256"] = status.st_size, digest(path)
            one["same_as"] = first.setdefault(status.st_ino, name)
    return found | {"names in files": len(found)}


def listings(node: FrozenNode) -> dict[str, Any]:
    found = {name: node.listing(command) for name, command in LISTINGS.items() if name in node.expected}
    # A hook publishes a gap there once the stored events are a week old.
    for topics in (found["topics"], node.expected["topics"]):
        topics[:] = [one for one in topics if one["topic"] != "changes"]
    repository = node.mountpoint / "forge/team/app.git"
    git(repository, "fsck", "--full")
    found["refs"] = git(repository, "for-each-ref", "--format=%(objectname) %(refname)").splitlines()
    found["large message"] = hashlib.sha256(node.aspen("topic", "consume", "large", "--raw")).hexdigest()
    found["dead letters"] = node.aspen("topic", "dead", "jobs", "pool").decode()
    for hook in ("changes", "failing", "paused"):
        found[f"hook {hook}"] = (node.mountpoint / f"cluster/hooks/{hook}.toml").read_text()
    return found


def secrets(node: FrozenNode) -> dict[str, Any]:
    routes = ROUTES | {name: name for name in node.expected if re.match(r"\w+/", name)}
    found = {name: node.vault(path) for name, path in routes.items()}
    found["authority"] = node.vault("pki/cert/ca")["certificate"]
    signed = {"input": base64.b64encode(b"signed").decode(), "signature": node.facts["signature"]}
    found["signature"] = node.vault("transit/verify/signing", **signed)
    for number, text in enumerate(node.facts["ciphertexts"], 1):
        plain = node.vault("transit/decrypt/orders", ciphertext=text)["plaintext"]
        found[f"ciphertext {number}"] = base64.b64decode(plain).decode()
    for path in ("secret/app/db.d/password", "secret/other/key"):
        nobody = {"user": 65534, "group": 65534, "extra_groups": []}
        read = subprocess.run(["cat", node.mountpoint / "secrets" / path], capture_output=True, **nobody)
        found[f"nobody reads {path}"] = "refused" if read.returncode else read.stdout.decode()
    return found


def access_of_programs(node: FrozenNode) -> dict[str, Any]:
    tokens = {name: node.facts[name] for name in ("app_token", "revoked_token")}
    tokens["approle"] = node.log_in(
        "approle/login", **{one: node.facts[one] for one in ("role_id", "secret_id")}
    )
    return {
        f"{name} reads": [
            node.request(f"v1/secret/data/{one}", token)["status"] for one in ("app/db", "other/key")
        ]
        for name, token in tokens.items()
    }


def access_of_identities(node: FrozenNode) -> dict[str, Any]:
    tokens = {name: node.facts[name] for name in ("author_token", "leaver_token", "personal_token")}
    for name in ("author", "leaver"):
        tokens[f"password of {name}"] = node.log_in(f"userpass/login/{name}", password=node.facts["password"])
    for name in ("jwt", "jwt_of_another_ref"):
        tokens[name] = node.log_in("ci/login", role="job", jwt=node.facts[name])
    routes = {"reads": "v1/secret/data/{}", "clones": "forge/{}.git/info/refs?service=git-upload-pack"}
    return {
        f"{name} {verb}": {
            one: node.request(route.format(one), token)["status"] for one in node.expected[f"{name} {verb}"]
        }
        for name, token in tokens.items()
        for verb, route in routes.items()
    } | {
        "lfs locks": node.request("forge/team/art.git/info/lfs/locks", tokens["author_token"])["locks"],
        "exports": node.listing("export list"),
    }


def check_rights_follow_their_owners(node: FrozenNode) -> None:
    """Renames a person and a group, gives their names to others, and restores the policy of before."""
    policy, old = node.mountpoint / "forge/team/art/policy.toml", node.facts["author_token"]
    assert 'writers = ["@developers"]' in policy.read_text()
    for kind, name in (("entity", "author"), ("group", "developers")):
        node.vault(
            f"identity/{kind}/id/{node.vault(f'identity/{kind}/name/{name}')['id']}", name=f"first-{name}"
        )
    node.vault(
        "identity/group",
        name="developers",
        member_entity_ids=node.vault("identity/entity", name="author")["id"],
    )
    new = node.aspen("forge", "token", "author").decode().strip()
    assert 'writers = ["@first-developers"]' in policy.read_text()
    node.aspen("forge", "set", "team/art", "--writer", "root")
    node.aspen("snapshot", "restore", "second", str(policy), "--overwrite")
    push = "forge/team/art.git/info/refs?service=git-receive-pack"
    assert [node.request(push, token)["status"] for token in (old, new)] == [200, 403]
    assert node.request("forge/team/art.git/info/lfs/locks/verify", old, cursor="")["ours"]


def snapshots_and_lfs(node: FrozenNode) -> dict[str, Any]:
    head = node.mountpoint / "forge/team/art/HEAD"
    found = {f"lfs {name} as a file": digest(head / name) for name in node.facts["lfs"]}
    found["snapshot diff"] = (
        node.aspen("snapshot", "diff", "first", "second", check=False).decode().splitlines()
    )
    for name in node.expected["snapshots"]:
        top = node.mountpoint / ".snapshots" / name
        found[f"snapshot {name}"] = {
            "names": sorted(os.listdir(top / "files/site")),
            "page": digest(top / "files/site/page"),
            "unchanged": digest(top / "files/docs/several-chunks"),
            "key": (top / "kv/site/release").read_text(),
            "branch": git(top / "forge/team/art.git", "rev-parse", "live"),
        }
    return found


def check_work_goes_on(node: FrozenNode) -> None:
    """Hooks, producers, groups and quotas go on from where they were."""

    def delivered() -> list[str]:
        events = map(json.loads, node.aspen("topic", "consume", "changes").splitlines())
        return [event["subject"] for event in events if event["type"] != "gap"]

    node.aspen("kv", "put", "hooked/three", "now")
    assert wait_for(lambda: delivered() == [*node.expected["hook deliveries"], "kv/hooked/three"], 60)
    node.aspen("topic", "publish", "jobs", "--producer", "first", "job 0")  # a repetition
    waiting = [one["payload"] for one in node.expected["messages of jobs"][node.facts["jobs_done"] :]]
    assert node.aspen("topic", "consume", "jobs", "-g", "pool").decode().splitlines() == waiting
    with pytest.raises(OSError, match="quota exceeded"):
        (node.mountpoint / "files/home/ada/more").write_bytes(bytes(3 << 20))


def check_saved_client_mounts(node: FrozenNode) -> None:
    word = node.facts["client_credentials"]
    moved = credentials.decode(word.encode())._replace(addresses=(node.address,)).encode()
    assert word in node.facts["client_file"]
    with closing(Mount()) as client:
        file = node.saved("client", node.facts["client_file"].replace(word, moved))
        options = f"client={file},state_dir={client.state}"
        subprocess.run(
            [BIN / "mount.aspen", node.facts["cluster"], client.mountpoint, "-o", options], check=True
        )
        artifact = "files/builds/artifact"
        assert digest(client.mountpoint / artifact) == node.expected[f"file {artifact}"]["sha256"]
        assert os.listdir(client.mountpoint / "files") == ["builds"]


@pytest.mark.parametrize(
    ("commit", "source"),
    cases(
        (THIRD, "state"),
        (THIRD, "encrypted_backup"),
        (SECOND, "state"),
        long=[(THIRD, "backup"), (SECOND, "backup")],
    ),
)
def test_what_a_release_has_stored_opens_whole(commit: str, source: str) -> None:
    with closing(FrozenNode(commit)) as node:
        getattr(node, f"open_{source}")()
        node.check(files(node.mountpoint) | listings(node) | secrets(node))
        if IS_UNEXPIRED:
            node.check(access_of_programs(node) | {"trash": node.listing("trash list")})
            node.aspen("trash", "restore", str(node.mountpoint / "files/gone"))
            assert digest(node.mountpoint / "files/gone/deep/file") == node.facts["trashed_sha256"]
        if commit == THIRD:
            node.check(snapshots_and_lfs(node))
            node.aspen("snapshot", "restore", "first", str(node.mountpoint / "files/site"), "--overwrite")
            assert digest(node.mountpoint / "files/site/page") == node.expected["snapshot first"]["page"]
        if commit == THIRD and IS_UNEXPIRED:
            node.check(access_of_identities(node))
            if source == "state":  # a restored cluster has another CA
                check_saved_client_mounts(node)
        check_work_goes_on(node)
        if commit == THIRD and IS_UNEXPIRED and source == "state":
            check_rights_follow_their_owners(node)
        assert node.aspen("check").endswith(b"clean\n")
        assert "Traceback" not in node.new_log()


def test_the_released_metrics_paths_and_json_fields_are_there() -> None:
    """The rest of `surface-0.3.0.txt` needs no mount (`tests/test_surface.py`)."""
    with closing(FrozenNode(THIRD)) as node:
        node.open_state()
        file = node.mountpoint / "cluster/metrics"
        assert wait_for(lambda: "_hook_active" in file.read_text())  # hooks are loaded after the mount
        metrics = re.findall(r"# TYPE (.*)", file.read_text())
        missing = set(releases.surface("metric")) - set(metrics)
        assert [one for one in missing if not re.search("object store|_clock_", one)] == []  # it has no peers
        # Names with numbers are those of another cluster's commits, patches and messages.
        paths = [path for path in releases.surface("path") if not re.search(r"\d\d|\d-|ID|/\d/\d", path)]
        assert [path for path in paths if not os.path.lexists(f"{node.mountpoint}/{path}")] == []
        for command, fields in (item.split(": ") for item in releases.surface("json")):
            if command in UNLISTED:
                printed = node.aspen(*f"{command} {UNLISTED[command]} --json".split(), check=False).decode()
                wanted = re.findall(r"\w+", re.sub(r"(clocks|states_compared)\[.*?]", "", fields))  # of peers
                assert set(wanted) <= set(re.findall(r'"(\w+)":', printed)), command
