"""What release 0.2.0 has stored in every tree opens whole (`tests/compat/state-d8a8600.txt`)."""

import base64
import hashlib
import json
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.mount import releases
from tests.mount.life.world import connect, git, vault
from tests.mount.mounting import Mount
from tests.mount.networks import free_port


def manifest(kind: str) -> dict[str, Any]:
    lines = (releases.COMPAT / "state-d8a8600.txt").read_text().splitlines()
    rows = [line.split("\t") for line in lines if line.startswith(f"{kind}\t")]
    return {name: json.loads(value) for _, name, value in rows}


FACTS, EXPECTED = manifest("fact"), manifest("expect")


@pytest.fixture
def mount() -> Iterator[Mount]:
    address = f"127.0.0.1:{free_port()}"
    mount = Mount(f"acl,listen={address},advertise={address}")
    try:
        releases.unpack_second_state(mount.state)
        yield mount.start(spec=FACTS["cluster"])
    finally:
        mount.close()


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
            one["size"], one["sha256"] = status.st_size, hashlib.sha256(path.read_bytes()).hexdigest()
            one["same_as"] = first.setdefault(status.st_ino, name)
    return found | {"names in files": len(found)}


def listings(mount: Mount) -> dict[str, Any]:
    commands = {
        "keys": "kv ls",
        "leases": "kv lease list",
        "quotas": "quota list",
        "trash": "trash list",
        "repositories": "forge list",
        "patch 1": "patch show team/app 1",
        "reviews": "review list team/app 1",
        "issue 2": "issue show team/app 2",
        "issue 3": "issue show team/app 3",
        "topics": "topic list",
        "messages of jobs": "topic consume jobs",
        "offsets of jobs": "topic lag jobs",
        "offsets of orders": "topic lag orders",
    }
    found = {}
    for name, command in commands.items():
        lines = [json.loads(line) for line in mount.aspen(*command.split(), "--json").splitlines()]
        found[name] = lines[0] if len(lines) == 1 and isinstance(lines[0], list) else lines
    return found


def secrets(mount: Mount) -> dict[str, Any]:
    mount.aspen("secrets", "unseal", stdin="\n".join(FACTS["shares"][-3:]).encode())
    with connect(mount) as client:
        found = {
            "secret version 1": vault(client, "read", "secret/data/app/db", version=1),
            "secret version 4": vault(client, "read", "secret/data/app/db"),
            "secret metadata": vault(client, "read", "secret/metadata/app/db"),
            "policy": vault(client, "read", "sys/policies/acl/app"),
            "transit key": vault(client, "read", "transit/keys/orders"),
            "authority": vault(client, "read", "pki/cert/ca")["certificate"],
        }
        for number, text in enumerate(FACTS["ciphertexts"], 1):
            plain = vault(client, "update", "transit/decrypt/orders", ciphertext=text)["plaintext"]
            found[f"ciphertext {number}"] = base64.b64decode(plain).decode()
    return found


def test_state_of_release_0_2_0_opens_whole(mount: Mount) -> None:
    repository = mount.mountpoint / "forge/team/app.git"
    git(repository, "fsck", "--full")
    found = files(mount.mountpoint) | listings(mount) | secrets(mount)
    found["refs"] = git(repository, "for-each-ref", "--format=%(objectname) %(refname)").splitlines()
    found["large message"] = hashlib.sha256(mount.aspen("topic", "consume", "large", "--raw")).hexdigest()
    found["dead letters"] = mount.aspen("topic", "dead", "jobs", "pool").decode()
    for hook in ("changes", "failing", "paused"):
        found[f"hook {hook}"] = (mount.mountpoint / f"cluster/hooks/{hook}.toml").read_text()
    expected = {name: EXPECTED[name] for name in found}
    assert narrowed(found, expected) == expected

    mount.aspen("trash", "restore", "files/gone")
    restored = (mount.mountpoint / "files/gone/deep/file").read_bytes()
    assert hashlib.sha256(restored).hexdigest() == FACTS["trashed_sha256"]
    assert b"clean" in mount.aspen("check")
