"""What the releases from 0.2.0 on have stored in every tree opens whole, from states, backups and points.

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
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from aspenfs.features.client_mounts.core import credentials
from tests.support.mount import releases
from tests.support.mount.calls import as_user, error
from tests.support.mount.forking import forked
from tests.support.mount.mounting import Mount
from tests.support.mount.networks import free_port
from tests.support.object_store.servers import Rclone
from tests.support.sizes import cases
from tests.support.waiting import DEADLINE_S, wait_for
from tools.stress_runs.life_episodes.world import git

SECOND = "d8a8600"
THIRD = "909ee45"
FOURTH = "801300d"
FIFTH = "4e879c6"
SIXTH = "ef9b8d2"
SEVENTH = "cb9e7b6"
EIGHTH = "9560ed6"
NINTH = "205510e"
TENTH = "fccceae"
ELEVENTH = "1db7b56"
COMMITS = [SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH, TENTH, ELEVENTH]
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
    "draft": "patch show team/bare 1",
    "lock timeout": "lock-timeout",
}
# Commands whose JSON the manifests lack, with their arguments.
UNLISTED = {
    **dict.fromkeys(("status", "check", "sync", "member list", "chunks status", "secrets status"), ""),
    **dict.fromkeys(("hook list", "snapshot list", "identity list"), ""),
    **dict.fromkeys(("version", "backup schedule", "secrets exposed"), ""),
    **dict.fromkeys(("secrets get", "secrets history"), "secret/app/db"),
    **dict.fromkeys(("forge show", "issue list"), "team/app"),
    **dict.fromkeys(("hook show", "hook history", "hook dead"), "failing"),
    **dict.fromkeys(("topic show", "topic groups"), "jobs"),
    "snapshot diff": "first second",
    **dict.fromkeys(("identity show", "access show"), "author"),
}
# The manifest names other routes by their paths.
ROUTES = {
    **{f"secret version {number}": f"secret/data/app/db?version={number}" for number in (1, 2, 3, 4)},
    "secret metadata": "secret/metadata/app/db",
    "policy": "sys/policies/acl/app",
    "transit key": "transit/keys/orders",
    "root key": "sys/root-key",
    "secret under the new root key": "secret/data/app/later",
    "entity of the first user": "identity/entity/name/renamed",
    "entity of the second user": "identity/entity/name/taken",
    "entity of the third user": "identity/entity/name/dropped",
}
# Certificates that renew themselves. The second has expired whenever the state is opened.
LASTING, BRIEF = "secrets/pki/roles/web/www.example.com", "secrets/pki/roles/brief/brief.example.com"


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

    def is_at_least(self, commit: str) -> bool:
        return COMMITS.index(self.commit) >= COMMITS.index(commit)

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

    def open_points(self) -> None:
        """Verifies the release's continuous backups, and restores their newest point."""
        arguments = "--identity", self.saved("backup.key", self.facts["backup_key"]), "s3://reference/solo"
        with Rclone() as store, patch.dict(self.environment, store.environment):
            bucket = store.directory / "data/reference"
            store.stop()  # it caches listings
            bucket.mkdir()
            points = releases.COMPAT / f"points-{self.commit}.tar.xz"
            subprocess.run(["tar", "-xJf", points, "--strip-components=1", "-C", bucket], check=True)
            store.start()
            self.aspen("backup", "--verify", *arguments)
            self.aspen("restore", *arguments)
        self._start_restored()

    def _restore(self, *arguments: str) -> None:
        self.aspen("restore", *arguments)
        self._start_restored()

    def _start_restored(self) -> None:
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
        with closing(HTTPConnection(self.http, timeout=DEADLINE_S)) as connection:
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


def read_as(uid: int, path: Path) -> str:
    read = subprocess.run(["cat", path], capture_output=True, user=uid, group=uid, extra_groups=[])
    return "refused" if read.returncode else read.stdout.decode()


def narrowed(found: Any, expected: Any) -> Any:
    """Drops the fields that later releases have added to an answer."""
    if isinstance(found, dict) and isinstance(expected, dict):
        return {name: narrowed(found[name], expected[name]) for name in expected if name in found}
    if isinstance(found, list) and isinstance(expected, list) and len(found) == len(expected):
        return list(map(narrowed, found, expected, strict=False))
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


def checked_refs(repository: Path) -> list[str]:
    git(repository, "fsck", "--full")
    return git(repository, "for-each-ref", "--format=%(objectname) %(refname)").splitlines()


def listings(node: FrozenNode) -> dict[str, Any]:
    found = {name: node.listing(command) for name, command in LISTINGS.items() if name in node.expected}
    # A hook publishes a gap there once the stored events are a week old.
    for topics in (found["topics"], node.expected["topics"]):
        topics[:] = [one for one in topics if one["topic"] != "changes"]
    found["refs"] = checked_refs(node.mountpoint / "forge/team/app.git")
    found["large message"] = hashlib.sha256(node.aspen("topic", "consume", "large", "--raw")).hexdigest()
    found["dead letters"] = node.aspen("topic", "dead", "jobs", "pool").decode()
    for hook in ("changes", "failing", "paused"):
        found[f"hook {hook}"] = (node.mountpoint / f"cluster/hooks/{hook}.toml").read_text()
    return found


def secrets(node: FrozenNode) -> dict[str, Any]:
    routes = ROUTES | {name: name for name in node.expected if re.match(r"(?!secrets/)\w+/", name)}
    found = {name: node.vault(path) for name, path in routes.items() if name in node.expected}
    found["authority"] = node.vault("pki/cert/ca")["certificate"]
    signed = {"input": base64.b64encode(b"signed").decode(), "signature": node.facts["signature"]}
    found["signature"] = node.vault("transit/verify/signing", **signed)
    for number, text in enumerate(node.facts["ciphertexts"], 1):
        plain = node.vault("transit/decrypt/orders", ciphertext=text)["plaintext"]
        found[f"ciphertext {number}"] = base64.b64decode(plain).decode()
    for path in ("secret/app/db.d/password", "secret/other/key"):
        found[f"nobody reads {path}"] = read_as(65534, node.mountpoint / "secrets" / path)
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


def remote_draft_and_large_key(node: FrozenNode) -> dict[str, Any]:
    bare, patch = node.mountpoint / "forge/team/bare.git", node.mountpoint / "forge/team/bare/patches/1"
    large = node.mountpoint / "kv/large"
    revision = next(one["mod_revision"] for one in node.expected["keys"] if one["key"] == "large")
    before = node.aspen("kv", "get", "large", "--revision", str(revision - 1))
    return {
        "remote": git(bare, "config", "--get-regexp", r"^remote\.").splitlines(),
        "refs of the bare repository": checked_refs(bare),
        "draft as files": [
            *((patch / name).read_text() for name in ("draft", "base")),
            sorted(os.listdir(patch / "reviewers")),
        ],
        "large key": [digest(large), oct(large.stat().st_mode), large.stat().st_mtime_ns],
        "large key before chmod": hashlib.sha256(before).hexdigest(),
    }


def check_the_draft_is_merged_once_it_is_ready(node: FrozenNode) -> None:
    bare = node.mountpoint / "forge/team/bare.git"
    node.aspen("patch", "merge", "team/bare", "1", check=False)
    assert git(bare, "rev-parse", "next") != node.expected["draft"][0]["head"]
    (node.mountpoint / "forge/team/bare/patches/1/draft").write_text("no\n")
    node.aspen("patch", "merge", "team/bare", "1")
    assert git(bare, "rev-parse", "next") == node.expected["draft"][0]["head"]


def check_former_names(node: FrozenNode) -> None:
    """The first user's entity was renamed, the second has got its name, and the third's was deleted."""
    routes = {
        "clone": "forge/team/owned.git/info/refs?service=git-upload-pack",
        "template": "v1/secret/data/people/taken",
    }
    for user in ("first", "second", "third"):
        token = node.facts[f"{user}_token"]
        rights = {name: node.request(route, token)["status"] for name, route in routes.items()}
        node.check({f"rights of the {user} user": rights})
    node.aspen("identity", "inherit", "taken")
    assert node.request(routes["template"], node.facts["second_token"])["status"] == 200


def check_certificates_renew(node: FrozenNode) -> None:
    top = node.mountpoint

    def verdict(path: str) -> str:
        issuer = "-CAfile", top / "secrets/pki/ca.pem", "-CRLfile", top / "secrets/pki/crl.pem"
        done = subprocess.run(["openssl", "verify", "-crl_check", *issuer, top / path], capture_output=True)
        return done.stderr.decode() if done.returncode else "ok"

    node.check({path: verdict(path) for path in (f"{LASTING}/cert.pem", "secrets/pki/roles/web/csr/db.pem")})
    before = {LASTING: (top / LASTING / "cert.pem").read_text(), BRIEF: node.facts["brief_certificate"]}
    os.utime(top / LASTING)
    for place, text in before.items():
        assert wait_for(lambda: (top / place / "cert.pem").read_text() != text), place  # noqa: B023 – called here
        assert verdict(f"{place}/cert.pem") == "ok"
    node.check({"keys of certificates": [digest(top / place / "key.pem") for place in before]})


def check_backup_schedule(node: FrozenNode) -> None:
    (shown,) = node.listing("backup schedule")
    assert {"every": "week", "at": "03:00", "keep": 3}.items() <= shown["schedule"].items()


def check_work_goes_on(node: FrozenNode) -> None:
    """Hooks, producers, groups and quotas go on from where they were."""

    def delivered() -> list[str]:
        events = map(json.loads, node.aspen("topic", "consume", "changes").splitlines())
        return [event["subject"] for event in events if event["type"] != "gap"]

    node.aspen("kv", "put", "hooked/three", "now")
    assert wait_for(lambda: delivered() == [*node.expected["hook deliveries"], "kv/hooked/three"], 60)
    node.aspen("topic", "publish", "jobs", "--producer", "first", "job 0")  # a repetition
    waiting = [one["payload"] for one in node.expected["messages of jobs"][node.facts["jobs_done"] :]]
    printed = node.aspen("topic", "consume", "jobs", "-g", "pool", "--exec", "cat; echo")
    assert printed.decode().splitlines() == waiting
    with pytest.raises(OSError, match="quota exceeded"):
        (node.mountpoint / "files/home/ada/more").write_bytes(bytes(3 << 20))


@contextmanager
def client_mount(node: FrozenNode, text: str) -> Iterator[Path]:
    """Mounts a client whose file has `text`, with the node's present address in its credentials."""
    (word,) = re.findall(r"aspenclient1-\S+", text)
    moved = credentials.decode(word.encode())._replace(addresses=(node.address,)).encode()
    with closing(Mount()) as client:
        options = f"client={node.saved('client', text.replace(word, moved))},state_dir={client.state}"
        command = [sys.executable, "-m", "aspenfs.cli.mount", node.facts["cluster"], str(client.mountpoint)]
        environment = os.environ | client.environment
        subprocess.run(forked([*command, "-o", options], environment), env=environment, check=True)
        yield client.mountpoint


def check_saved_client_mounts(node: FrozenNode) -> None:
    with client_mount(node, node.facts["client_file"]) as top:
        artifact = "files/builds/artifact"
        assert digest(top / artifact) == node.expected[f"file {artifact}"]["sha256"]
        assert os.listdir(top / "files") == ["builds"]


def check_client_with_several_users(node: FrozenNode) -> None:
    with client_mount(node, node.facts["users_credentials"]) as top:
        home = top / "files/users/1001"
        assert as_user(1001, (home / "note").read_text) == "of 1001\n"
        assert error(as_user, 1002, (home / "note").read_text) == "EACCES"
        as_user(1001, (home / "new").touch)
        assert (node.mountpoint / "files/users/1001/new").stat().st_uid == 1001
        assert digest(top / "files/docs/100000") == node.expected["file files/docs/100000"]["sha256"]
        assert error((top / "files/docs/new").touch) == "EROFS"


def check_what_level_5_stores(node: FrozenNode, *, is_restored: bool) -> None:
    """`listings` and `secrets` have compared the draft's fields, the entities and the replaced root key."""
    node.check(remote_draft_and_large_key(node))
    check_the_draft_is_merged_once_it_is_ready(node)
    if IS_UNEXPIRED:
        check_former_names(node)
        check_certificates_renew(node)
    if not is_restored:  # a backup has neither the CA nor the schedule
        check_backup_schedule(node)
        if IS_UNEXPIRED:
            check_client_with_several_users(node)


def check_what_level_6_stores(node: FrozenNode) -> None:
    """`listings` has compared the lock timeout."""
    theory, top = node.mountpoint / "forge/team/theory", node.mountpoint / "secrets/secret"
    node.check(
        {
            "Pijul channels": {
                one.name: [(one / name).read_text() for name in ("state", "log")]
                for one in (theory / "channels").iterdir()
            },
            "Pijul changes": {one.name: digest(one) for one in (theory / "changes").iterdir()},
            "empty directory of secrets": os.listdir(top / "empty"),
            "grant by name": [read_as(uid, top / "named") for uid in (1, 2)],
        }
    )
    if IS_UNEXPIRED:
        clone, token = "forge/team/{}.git/info/refs?service=git-upload-pack", node.facts["following_token"]
        follows = [node.request(clone.format(name), token)["status"] == 200 for name in ("after", "before")]
        revoked = node.request("v1/auth/token/lookup-self", node.facts["revoked_token"])["status"]
        node.check({"a token follows its repository": follows, "revoked token": revoked})


def check_the_second_factor(node: FrozenNode) -> None:
    path = "userpass/login/careful"
    password = node.facts["password"]
    login = node.request(f"v1/auth/{path}", password=password)["auth"]
    node.check({"a password alone": [bool(login["client_token"]), "mfa_requirement" in login]})

    used, unused = node.facts["recovery_codes"][:2]
    of_app = subprocess.check_output(["oathtool", "--totp", "--base32", node.facts["totp_key"]], text=True)
    tokens = [node.log_in(path, password=password, code=code) for code in (used, unused, of_app.strip())]
    assert [token.startswith("hvs.") for token in tokens] == [False, True, True]


def check_what_level_7_stores(node: FrozenNode) -> None:
    branch = node.mountpoint / "forge/team/dated/branches/main"
    node.check({"a branch's date": [os.readlink(branch), (branch / "file-0").stat().st_mtime_ns]})
    assert "{type}: {subject}" in (node.mountpoint / "cluster/hooks/chat.toml").read_text()
    check_the_second_factor(node)
    if IS_UNEXPIRED:
        clients = node.listing("client list")[0]["clients"]
        node.check({"clients' owners": {one["name"]: one["owner"] for one in clients}})
        shared = node.request("v1/secret/data/shared/team", node.facts["author_token"])
        node.check({"grant to a group": shared["data"]["data"]})


def check_what_level_8_stores(node: FrozenNode) -> None:
    versions = node.vault("secret/metadata/shared/team")["versions"]
    node.check(
        {
            "a key's writer": node.listing("kv history written/port")[-1]["writer"],
            "a secret's writer": versions["1"]["created_by"],
            "administrators": node.listing("account admin"),
            "mutes": [[one["name"], one["reason"]] for one in node.listing("mute")],
            "exempt from the trash": node.listing("trash exempt"),
            "root's own HEAD": git(node.mountpoint / "forge/team/deployed.git", "symbolic-ref", "HEAD"),
        }
    )


def check_what_level_9_stores(node: FrozenNode, *, is_restored: bool) -> None:
    (guest,) = node.listing("identity show guest")
    node.check(
        {
            "an end date": [guest["until"]],
            "a commit in SHA-256": git(node.mountpoint / "forge/team/wide.git", "rev-parse", "main"),
            "its file": (node.mountpoint / "forge/team/wide/branches/main/README").read_text(),
        }
    )
    if not is_restored:  # a restore compacts the history
        node.aspen("kv", "rollback", "rewound/", "--before", str(node.facts["before the mistake"] + 1))
        folder = node.mountpoint / "kv/rewound/private"
        assert (folder / "port").read_text() == "5432\n"
        assert [stat.S_IMODE(path.stat().st_mode) for path in (folder, folder / "port")] == [0o750, 0o640]


def check_what_level_11_stores(node: FrozenNode) -> None:
    def has_former_contents(name: str, contents: bytes) -> bool:
        (history,) = node.listing(f"files history {node.mountpoint}/files/drafts/{name}")
        former = [version for version in history["versions"] if version["state"] != "current"]
        return any(Path(version["path"]).read_bytes() == contents for version in former)

    drafts = {"report.txt": b"first draft\n", "table.bin": bytes(range(256)) * 4096}
    jobs = node.listing("topic jobs invoices billing")
    fields = ("job", "key", "attempts", "reason", "behind")
    pasted = node.aspen("kv", "history", "written/pasted", check=False)
    node.check(
        {
            "the history of files has the drafts": [has_former_contents(*draft) for draft in drafts.items()],
            "waiting jobs": [[job[field] for field in fields] for job in jobs],
            "a forgotten value is gone": b"gone" in pasted and b"a password" not in pasted,
        }
    )


def check_what_level_12_stores(node: FrozenNode) -> None:
    folder = node.mountpoint / "kv/released"
    (export,) = [one for one in node.listing("export list") if one["name"] == "drafts"]
    node.check(
        {
            "a renamed folder of keys": len(os.listdir(folder)),
            "the time of a folder of keys": int(folder.stat().st_mtime),
            "an export for logins": export["trust"],
        }
    )


@pytest.mark.parametrize(
    ("commit", "source"),
    cases(
        (ELEVENTH, "state"),
        (ELEVENTH, "encrypted_backup"),
        (ELEVENTH, "points"),
        (THIRD, "state"),
        (SECOND, "state"),
        long=[
            (TENTH, "state"),
            (TENTH, "encrypted_backup"),
            (TENTH, "points"),
            (NINTH, "state"),
            (NINTH, "encrypted_backup"),
            (NINTH, "points"),
            (EIGHTH, "state"),
            (SEVENTH, "state"),
            (SIXTH, "state"),
            (FIFTH, "state"),
            (FOURTH, "state"),
            *((commit, "encrypted_backup") for commit in (EIGHTH, SEVENTH, SIXTH, FIFTH, FOURTH, THIRD)),
            *((commit, "backup") for commit in COMMITS),
        ],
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
        if commit != SECOND:
            node.check(snapshots_and_lfs(node))
            node.aspen("snapshot", "restore", "first", str(node.mountpoint / "files/site"), "--overwrite")
            assert digest(node.mountpoint / "files/site/page") == node.expected["snapshot first"]["page"]
        if commit != SECOND and IS_UNEXPIRED:
            node.check(access_of_identities(node))
            if source == "state":  # a restored cluster has another CA
                check_saved_client_mounts(node)
        if node.is_at_least(FOURTH):
            check_what_level_5_stores(node, is_restored=source != "state")
        if node.is_at_least(FIFTH):
            check_what_level_6_stores(node)
        if node.is_at_least(SIXTH):
            check_what_level_7_stores(node)
        if node.is_at_least(SEVENTH):
            check_what_level_8_stores(node)
        if node.is_at_least(EIGHTH):
            check_what_level_9_stores(node, is_restored=source != "state")
        if node.is_at_least(NINTH):
            node.check({"the retention of keys": node.listing("kv retention")[0]["retention_s"]})
        if node.is_at_least(TENTH):
            check_what_level_11_stores(node)
        if node.is_at_least(ELEVENTH):
            check_what_level_12_stores(node)
        if source != "state":
            node.aspen("hook", "resume", "changes")
        check_work_goes_on(node)
        if commit != SECOND and IS_UNEXPIRED and source == "state":
            check_rights_follow_their_owners(node)
        assert node.aspen("check").endswith(b"clean\n")
        assert "Traceback" not in node.new_log()


def test_the_released_metrics_paths_and_json_fields_are_there() -> None:
    """The rest of `surface-0.11.0.txt` needs no mount (`tests/test_surface.py`)."""
    with closing(FrozenNode(ELEVENTH)) as node:
        node.open_state()
        file = node.mountpoint / "cluster/metrics"
        assert wait_for(lambda: "_hook_active" in file.read_text())  # hooks are loaded after the mount
        assert wait_for(lambda: "_history_bytes" in file.read_text())  # and the history is measured
        metrics = re.findall(r"# TYPE (.*)", file.read_text())
        missing = set(releases.surface("metric")) - set(metrics)
        assert [one for one in missing if not re.search("object store|_clock_", one)] == []  # it has no peers
        # Names with numbers are those of another cluster's commits, patches and messages.
        paths = [path for path in releases.surface("path") if not re.search(r"\d\d|\d-|ID|/\d/\d", path)]
        assert [path for path in paths if not os.path.lexists(f"{node.mountpoint}/{path}")] == []
        for command, fields in (item.split(": ") for item in releases.surface("json")):
            if command in UNLISTED:
                printed = node.aspen(*f"{command} {UNLISTED[command]} --json".split(), check=False).decode()
                # These lists are empty, since the node has no peers, and has only just started.
                wanted = re.findall(r"\w+", re.sub(r"(clocks|states_compared|events)\[.*?]", "", fields))
                assert set(wanted) <= set(re.findall(r'"(\w+)":', printed)), command
