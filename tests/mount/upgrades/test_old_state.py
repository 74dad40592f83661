"""What release 0.1.0 has stored opens whole."""

import hashlib
import json
import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from aspenfs.cluster.raft.types import EntryKind
from aspenfs.cluster.wal.log import Wal
from aspenfs.host.disk import RealDisk
from aspenfs.host.state_directory import identity
from aspenfs.state_machine import commands, levels
from aspenfs.state_machine.commands import Command
from tests.support.mount import releases
from tests.support.mount.mounting import Mount
from tests.support.mount.releases import Release
from tests.support.waiting import wait_for

KINDS = {"d": stat.S_ISDIR, "l": stat.S_ISLNK, "p": stat.S_ISFIFO, "-": stat.S_ISREG}


@pytest.fixture(scope="module")
def release() -> Iterator[Release]:
    with closing(releases.FIRST()) as release:
        yield release


@pytest.fixture
def old_state() -> Iterator[Mount]:
    """A node that release 0.1.0 has made and left, not yet mounted."""
    mount = Mount("acl")
    try:
        releases.unpack_state(mount.state)
        yield mount
    finally:
        mount.close()


def manifest() -> dict[str, list[dict[str, Any]]]:
    """Its sections by the first word of their titles."""
    sections: dict[str, list[dict[str, Any]]] = {}
    for line in (releases.COMPAT / "state-61cef80.txt").read_text().splitlines():
        if line.startswith("#"):
            section = sections.setdefault(line[2:].split()[0].strip("/:"), [])
        elif line.startswith("{"):
            section.append(json.loads(line))
    return sections


def described(root: Path, wanted: Mapping[str, Any]) -> dict[str, Any]:
    """The file at `wanted["path"]` below `root`, told as the manifest does it."""
    path = root / wanted["path"]
    found = path.lstat()
    told: dict[str, Any] = {
        "path": wanted["path"],
        "type": next(kind for kind, holds in KINDS.items() if holds(found.st_mode)),
        "mode": oct(stat.S_IMODE(found.st_mode)),
        "uid": found.st_uid,
        "gid": found.st_gid,
        "nlink": found.st_nlink,
        "mtime_ns": found.st_mtime_ns,
    }
    if path.is_symlink():
        told["target"] = os.readlink(path)
    elif path.is_file():
        told["size"] = found.st_size
        told["sha256"] = hashlib.sha256(path.read_bytes()).hexdigest()
    names = [] if path.is_symlink() else os.listxattr(path)
    if names:
        told["xattrs_hex"] = {name: os.getxattr(path, name).hex() for name in sorted(names)}
    if "hard_link_to" in wanted:
        assert found.st_ino == (root / wanted["hard_link_to"]).lstat().st_ino
        told["hard_link_to"] = wanted["hard_link_to"]
    return told


def check_contents(mount: Mount) -> None:
    sections = manifest()
    files = mount.mountpoint / "files"
    assert [described(files, wanted) for wanted in sections["files"]] == sections["files"]
    found = {str(path.relative_to(files)) for path in files.rglob("*")}
    assert found == {wanted["path"] for wanted in sections["files"]} - {"."}
    keys = [json.loads(line) for line in mount.aspen("kv", "ls", "--json").splitlines()]
    for key, wanted in zip(keys, sections["keys"], strict=True):
        if "value_sha256" in wanted:
            digest = hashlib.sha256(key.pop("value").encode()).hexdigest()
            assert digest.startswith(wanted.pop("value_sha256"))
        assert key == wanted
    leases = [json.loads(line) for line in mount.aspen("kv", "lease", "list", "--json").splitlines()]
    used = {key["lease"] for key in keys} - {0}  # the other one was that of the mount
    assert used
    assert used <= {lease["lease"] for lease in leases}


def test_state_of_release_0_1_0_opens_whole(old_state: Mount) -> None:
    old_state.start("acl", spec="reference")
    check_contents(old_state)
    assert b"clean" in old_state.aspen("check")


def raise_level(directory: Path) -> None:
    """As a node does that dies before its state has the entry."""
    node = identity.read(directory)
    assert node is not None
    wal = Wal.open(RealDisk(directory), "wal", node.cluster_id, background=False)
    raised = commands.encode(Command(commands.LEVEL, 1, None, (levels.KNOWN,)))
    wal.append(int(EntryKind.NORMAL), 1, wal.last_index + 1, raised)
    wal.close()


def test_release_0_1_0_refuses_a_log_that_has_raised_the_level_and_leaves_it_as_it_is(
    old_state: Mount, release: Release
) -> None:
    raise_level(old_state.state)
    release.used_by(old_state)
    with pytest.raises(RuntimeError, match="a newer release of aspenfs wrote it; upgrade this node"):
        old_state.start("acl", spec="reference")
    releases.upgrade(old_state)
    old_state.start("acl", spec="reference")
    check_contents(old_state)
    assert f"feature_level: {levels.KNOWN}\n" in (old_state.mountpoint / "cluster" / "status").read_text()


def test_its_level_rises_and_its_rows_get_checksums_whoever_kills_the_node_meanwhile(
    old_state: Mount,
) -> None:
    def figures() -> dict[str, int]:
        return json.loads(old_state.aspen("status", "--json", check=False))["daemon"]["figures"]

    old_state.start("acl", spec="reference")
    old_state.kill()
    old_state.start("acl", spec="reference")
    assert figures()["feature_level"] == levels.LOWEST_SERVED
    check_contents(old_state)
    assert wait_for(lambda: figures()["state_sealed"], 20)
    check_contents(old_state)
    assert b"clean" in old_state.aspen("check")
