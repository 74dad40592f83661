"""`aspen restore --path` and `--list`.

tests/mount/backup/test_backup.py compares a copy with a real mount.
"""

import json
import os
import shutil
import stat
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from aspenfs.chunks.core.locations import LOCATION, LOCATION_AT
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.cli.aspen import aspen
from aspenfs.features.files.core import layout
from aspenfs.state_machine.types import merge, patch, put, set_attributes
from tests.support.backup.backed_up import FILES, backup_of, damage, on_a_node, taken
from tests.support.files.volumes import CALLER
from tests.support.trees.subject import Mounted

REFUSED, USAGE = 1, 2
BAD_NAMES = [b"..", b"../escaped", b"link/escaped", b"", b"a\0"]


@pytest.fixture(scope="module")
def backups(tmp_path_factory):
    """A backup that is whole, one that lacks the chunk of `two`, and one that has it in an object store."""
    directory, found = tmp_path_factory.mktemp("node"), {}

    async def take(node):
        tree, store = node.tree, node.store
        small, two = (await tree.lookup(1, b"small")), (await tree.lookup(1, b"two"))
        bad = await tree.mkdir(1, b"bad", 0o755, CALLER)
        for number, name in enumerate(BAD_NAMES):
            inner = await tree.mkdir(bad.ino, b"%d" % number, 0o555, CALLER)
            await tree.symlink(inner.ino, b"link", b"../..", CALLER)
            await store.txn([], [put(layout.dirent_key(inner.ino, name), layout.DIRENT.pack(small.ino, 8))])
        loop = await tree.mkdir(bad.ino, b"loop", 0o755, CALLER)
        await store.txn([], [put(layout.dirent_key(loop.ino, b"x"), layout.DIRENT.pack(loop.ino, 4))])
        good = await tree.mkdir(1, b"good", 0o755, CALLER)
        for name, ino in ((b"a", two.ino), (b"b", two.ino), (b"c\n", small.ino)):
            await tree.link(ino, good.ino, name)
        await tree.symlink(good.ino, b"link", b"..", CALLER)
        for name in (b"closed", b"running", b"running-wal"):
            await Mounted(tree).create(b"bad/" + name, b"SQLite format 3\0")
        await tree.mknod(1, b"setuid", stat.S_IFREG | 0o6755, 0, CALLER)
        await store.txn([], [put(b"k/app/../up", b"dots"), put(b"k/app/db", b"db1"), put(b"k/app/none", b"")])
        await store.txn([], [merge(b"k/app/db", set_attributes({"mode": 0o640, "x.note": b"=kept"}))])
        await store.txn([], [merge(b"k/app/none", set_attributes({"type": "symlink"}))])
        found["whole"], _ = await taken(backup_of(node, directory))
        digest = damage(node, directory, FILES[b"two"])
        found["lost"], _ = await taken(backup_of(node, directory), skip_damaged=True)
        location = patch(LOCATION_AT, LOCATION.pack(b"o" * 16, 1, 0, len(FILES[b"two"])))
        await store.txn([], [merge(CHUNK_PREFIX + digest, location)])
        found["thin"], _ = await taken(backup_of(node, directory), keep_ms=1000)

    on_a_node(directory, take)
    return found


@pytest.fixture(autouse=True)
def in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def restore(backup, *words):
    return CliRunner().invoke(aspen, ["restore", "-", *words], input=backup)


def test_a_database_neither_leaves_its_journal_nor_gets_another(backups):
    assert "with --path files/bad" in restore(backups["whole"], "--path", "files/bad/running").stderr
    Path("closed-wal").touch()
    assert (
        "a different version of the database"
        in restore(backups["whole"], "--path", "files/bad/closed").stderr
    )
    assert os.listdir() == ["closed-wal"]
    assert restore(backups["whole"], "--path", "files/bad/closed", "--to", "other").exit_code == 0


def test_the_rows_go_to_var_tmp_and_a_lack_of_space_names_tmpdir(backups, monkeypatch):
    disks = set()
    monkeypatch.delenv("TMPDIR", raising=False)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: disks.add(path) or SimpleNamespace(free=0))
    result = restore(backups["whole"], "--path", "files/one")
    assert (result.exit_code, disks) == (REFUSED, {"/var/tmp"})
    assert "set TMPDIR to a directory with more space" in result.stderr


def test_a_file_is_taken_out_once_and_replaces_nothing(backups):
    assert restore(backups["whole"], "--path", "/files/one").exit_code == 0
    assert Path("one").read_bytes() == FILES[b"one"]
    Path("two").symlink_to("nowhere")
    for name in ("one", "two"):
        result = restore(backups["whole"], "--path", f"files/{name}")
        assert (result.exit_code, "already exists" in result.stderr) == (REFUSED, True)
    assert sorted(os.listdir()) == ["one", "two"]


def test_keys_have_the_names_and_attributes_of_the_mount(backups):
    result = restore(backups["whole"], "--path", "kv/app/", "--json")
    assert result.exit_code == REFUSED
    assert [each["path"] for each in json.loads(result.stdout)["left_out"]] == ["kv/app/none"]
    found = {str(path): path.read_bytes() for path in Path().rglob("*") if path.is_file()}
    assert found == {"app/%value": b"4", "app/%2E%2E/up": b"dots", "app/db": b"db1"}
    assert stat.S_IMODE(os.stat("app/db").st_mode) == 0o640
    assert {name: os.getxattr("app/db", name) for name in os.listxattr("app/db")} == {"user.note": b"kept"}


@pytest.mark.parametrize("name", [*range(len(BAD_NAMES)), "loop"])
def test_names_that_no_mount_makes_are_refused(backups, name):
    result = restore(backups["whole"], "--path", f"files/bad/{name}", "--to", "a/b")
    assert result.exit_code == REFUSED
    assert ("deep" if name == "loop" else "invalid file name") in result.stderr
    assert os.listdir() == []


@pytest.mark.parametrize(
    ("path", "cause"),
    [
        ("secrets/secret/app", "the backup has no secrets"),
        ("topics", "must begin with files/, kv/, secrets/ or forge/"),
        ("files/good/never", "--list --path files/good lists"),
        ("files/..", "the backup does not contain files/.."),
        ("files/good/link/small", "files/good/link is a link to .."),
        ("forge/demo", "the backup does not contain forge/demo"),
    ],
)
def test_a_path_that_cannot_be_had_is_explained(backups, path, cause):
    for words in ([], ["--list"]):
        result = restore(backups["whole"], "--path", path, *words)
        assert (result.exit_code, cause in result.stderr) == (REFUSED, True), result.output
    assert os.listdir() == []


def test_a_file_with_a_lost_chunk_is_left_out_under_all_its_names(backups):
    result = restore(backups["lost"], "--path", "files/good")
    assert result.exit_code == REFUSED
    assert "LEFT OUT: files/good/b: some of its content is missing" in result.stderr
    assert sorted(os.listdir("good")) == ["c\n", "link"]
    assert restore(backups["lost"], "--path", "files/two").exit_code == REFUSED
    assert os.listdir() == ["good"]


def test_a_thin_backup_gives_only_what_is_in_it(backups):
    result = restore(backups["thin"], "--path", "files/good")
    assert (result.exit_code, os.listdir()) == (REFUSED, [])
    assert "files/good/a are in the object store" in result.stderr
    assert restore(backups["thin"], "--path", "files/one").exit_code == 0


def test_without_root_a_file_gets_no_set_id_bits(backups, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert restore(backups["whole"], "--path", "files/setuid").exit_code == 0
    assert stat.S_IMODE(os.stat("setuid").st_mode) == 0o755


def test_a_listing_has_one_line_for_each_entry(backups):
    def names(*words):
        lines = restore(backups["whole"], "--list", "--json", *words).stdout.splitlines()
        return [(each["name"], each["size"], each["target"]) for each in map(json.loads, lines)]

    assert [name for name, _, _ in names()] == ["files", "forge", "kv"]
    assert names("--path=kv/app/db") == [("db", 3, None)]
    assert names("--path=files/good")[1:] == [("b", 100_000, None), ("c\\n", 6, None), ("link", 2, "..")]
    assert restore(backups["whole"], "--list", "--path=files/good").stdout.endswith(" link -> ..\n")
    assert restore(backups["whole"][:2000], "--list").exit_code == REFUSED
    assert os.listdir() == []


@pytest.mark.parametrize(
    "words", [["--path="], ["--to=x"], ["--list", "--name=x"], ["--path=kv", "--chunks=x"]]
)
def test_options_for_one_path_never_make_a_cluster(backups, words):
    assert CliRunner().invoke(aspen, ["--state-dir=s", "restore", "-", *words]).exit_code == USAGE
