"""A backup of a real mount under load, restored and mounted: the same tree, the same keys, and it goes on."""

import json
import os
import shutil
import subprocess
import threading
from pathlib import Path

from click.testing import CliRunner

from aspenfs.cli.aspen import aspen
from tests.support.mount.mounting import Mount
from tests.support.mount.sample_tree import fill, tree
from tests.support.waiting import wait_for


def git(directory: Path, *words: object) -> bytes:
    command = ["git", "-C", directory, "-c", "user.name=a", "-c", "user.email=a@example.net", *words]
    return subprocess.run([str(word) for word in command], check=True, capture_output=True).stdout


def push_a_repository(mount: Mount, work: Path) -> None:
    """Gives team/demo a pack of several chunks, one within its row, and a loose object that a tag names."""
    mount.aspen("forge", "create", "team/demo")
    bare = mount.mountpoint / "forge/team/demo.git"
    git(work.parent, "init", "-b", "trunk", work)
    for name, size in (("large", 2_500_000), ("small", 10)):
        (work / name).write_bytes(os.urandom(size))
        git(work, "add", name)
        git(work, "commit", "-m", name)
        git(work, "push", bare, "trunk")
    git(bare, "tag", "-a", "-m", "first", "v1", "trunk")


def check_single_paths(mount: Mount, backup: Path, out: Path, files: dict[str, tuple[object, ...]]) -> None:
    for path in ("files", "kv/app", "forge/team/demo"):
        mount.aspen("restore", str(backup), "--path", path, "--to", str(out))
    assert {name: what for name, what in tree(out / "files").items() if "load" not in name} == files
    assert (out / "files/sparse").stat().st_blocks < 100
    assert (out / "app/db").read_bytes() == b"two"
    git(out / "demo.git", "fsck", "--strict")
    git(out, "clone", "demo.git")
    assert git(out / "demo", "describe") == b"v1\n"
    assert (out / "demo/large").read_bytes() == (out.parent / "work/large").read_bytes()


def test_a_backup_taken_under_load_is_mounted_again_elsewhere(own_mount: Mount, tmp_path: Path) -> None:
    files, target = own_mount.mountpoint / "files", tmp_path / "demo.aspen"
    fill(files)
    own_mount.aspen("kv", "put", "app/db", "one")
    own_mount.aspen("kv", "put", "app/db", "two")
    push_a_repository(own_mount, tmp_path / "work")
    (files / "former").write_bytes(former := os.urandom(1_200_000))
    own_mount.aspen("snapshot", "create", "monday")
    own_mount.aspen("snapshot", "schedule", "yearly=1")
    own_mount.aspen("topic", "create", "changes")
    for hook in ("tell", "unused"):
        own_mount.aspen("hook", "put", hook, "--on", "kv.*", "--prefix", "kv/told", "--topic", "changes")
    own_mount.aspen("hook", "pause", "unused")
    (files / "former").unlink()
    wanted = tree(files)
    stop = threading.Event()

    def load() -> None:
        for number in range(10_000):
            if stop.is_set():
                return
            path = own_mount.mountpoint / "files" / f"load{number % 20}"
            path.write_bytes(os.urandom(60_000))
            if number % 3 == 2:
                path.unlink()

    writer = threading.Thread(target=load)
    writer.start()
    try:
        told = json.loads(own_mount.aspen("backup", "--json", str(target)))
    finally:
        stop.set()
        writer.join()
    assert told["lost"] == []
    own_mount.aspen("backup", "--verify", str(target))
    own_mount.assert_healthy()
    own_mount.stop()
    check_single_paths(own_mount, target, tmp_path / "out", wanted)

    other = Mount()
    try:
        assert b"aspen hook resume tell\n" in other.aspen("restore", str(target))
        shutil.rmtree(other.state)
        done = CliRunner().invoke(aspen, ["--state-dir", str(other.state), "restore", str(target), "--json"])
        assert json.loads(done.stdout)["state_directory"] == str(other.state)
        assert "revoked since the backup is valid again" in done.stderr
        shutil.rmtree(other.state)
        printed = other.aspen("restore", str(target), "--name", "demo2")
        assert b"aspen pruning resume" in printed
        assert b"revoked since the backup is valid again" in printed
        assert b"aspen identity revoke NAME" in printed
        other.start(spec="demo2")
        assert other.aspen("hook", "list").count(b"paused") == 2
        assert wait_for(lambda: b"`aspen hook resume tell`" in other.aspen("status"))
        other.aspen("hook", "resume", "tell")
        assert other.aspen("hook", "list").count(b"paused") == 1
        assert wait_for(lambda: b"hook resume" not in other.aspen("status"))
        restored = tree(other.mountpoint / "files")
        assert {name: what for name, what in restored.items() if "load" not in name} == wanted
        assert other.aspen("kv", "get", "app/db") == b"two"
        assert (other.mountpoint / ".snapshots/monday/files/former").read_bytes() == former
        (other.mountpoint / "files/new").write_bytes(os.urandom(100_000))
        other.aspen("kv", "put", "app/db", "three")
        assert (other.mountpoint / ".snapshots/monday/kv/app/db").read_bytes() == b"two"
        assert b"clean" in other.aspen("check")
        status = json.loads(other.aspen("status", "--json"))
        assert status["healthy"], status
        assert "pruning is paused" in str(status["warnings"])
        assert other.aspen("pruning", "resume") == b"pruning is resumed\n"
        assert b"pruning" not in other.aspen("status")
        other.assert_healthy()
        other.stop()
        assert b"clean" in other.aspen("check", "--offline")
    finally:
        other.close()
