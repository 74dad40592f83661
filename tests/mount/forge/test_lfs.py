"""Stock git-lfs over HTTPS and by path, and its objects in views, snapshots, imports, mirrors and backups."""

import io
import os
import tarfile
import zipfile
from collections.abc import Iterator
from contextlib import closing
from hashlib import sha256
from pathlib import Path

import pytest
import requests

from aspenfs.features.forge.core.lfs.pointers import Pointer
from tests.support.forge.gits import git, make, run
from tests.support.mount.mounting import Mount
from tests.support.mount.smart_http import Server
from tests.support.waiting import DEADLINE_S

CONTENT = os.urandom(2**20 + 5)
LARGE = Pointer(sha256(CONTENT).hexdigest(), len(CONTENT))
LOST = Pointer("0" * 64, 5)
READER = 61001


class Scene:
    """`name` has one commit with large.bin, pushed over HTTPS by ann from `work`."""

    def __init__(self, server: Server) -> None:
        self.server, self.mount, self.forge = server, server.mount, server.mount.mountpoint / "forge"
        self.tokens = {name: server.token(name) for name in ("ann", "bob", "cy", "eve")}
        self.name = server.create(writers=["ann", "bob"], admins=["ann"], readers=["cy", str(READER)])
        self.work = make(self.mount.base / "work", 0)
        self.git(self.work, "lfs", "install")
        (self.work / ".gitattributes").write_text("*.bin filter=lfs -text\n")
        (self.work / "large.bin").write_bytes(CONTENT)
        self.git(self.work, "add", ".")
        self.git(self.work, "commit", "-m", "large")
        for name, token in self.tokens.items():
            git(self.work, "remote", "add", name, server.url(self.name, token))
        self.git(self.work, "push", "ann", "main")

    def git(self, directory, *arguments, fails=False, uid=0):
        settings = {
            "GIT_CONFIG_GLOBAL": f"{self.mount.base}/config",
            "GIT_SSL_CAINFO": self.server.certificate,
        }
        done = run(directory, "git", *arguments, uid=uid, **settings)
        assert bool(done.returncode) == fails, done.stdout.decode()
        return done.stdout.decode()

    def ask(self, who, method, path, name=None, headers=(), **more):
        url = f"{self.server.url(name or self.name)}/info/lfs/{path}"
        headers = {**dict(headers), **({"Authorization": f"Bearer {self.tokens[who]}"} if who else {})}
        return requests.request(
            method, url, headers=headers, verify=self.server.certificate, timeout=DEADLINE_S, **more
        )

    def holds(self, name):
        path = self.forge / f"{name}.git" / LARGE.path
        return path.exists() and path.read_bytes() == CONTENT


@pytest.fixture(scope="module")
def made() -> Iterator[Scene]:
    with closing(Mount(deadline_s=280)) as mount:
        server = Server(mount)
        mount.start(server.options)
        server.init_secrets()
        yield Scene(server)


@pytest.fixture
def scene(made: Scene) -> Iterator[Scene]:
    made.mount.extend()
    yield made
    made.mount.rest()
    made.mount.assert_healthy()


def test_a_clone_a_view_and_a_page_have_the_content(scene: Scene, tmp_path: Path) -> None:
    scene.git(tmp_path, "clone", scene.server.url(scene.name, scene.tokens["cy"]), "clone")
    assert (tmp_path / "clone/large.bin").read_bytes() == CONTENT
    assert (scene.forge / scene.name / "HEAD/large.bin").read_bytes() == CONTENT
    assert scene.ask("cy", "GET", f"../../../{Path(scene.name).name}/-/raw/main/large.bin").content == CONTENT
    for directory, is_advised in ((tmp_path, True), (scene.work, False)):
        setting = ("-c", "lfs.url=file:///x") * (not is_advised)
        printed = scene.server.git(directory, *setting, "ls-remote", f"aspen://{scene.name}")
        assert ("git config lfs.url file://" in printed) == is_advised
    assert scene.server.call("forge.show", name=scene.name)["lfs_bytes"] == LARGE.size

    def page(path):
        address = f"{scene.server.url(scene.name).removesuffix('.git')}/-/{path}"
        options = {"auth": ("", scene.tokens["cy"]), "verify": scene.server.certificate, "timeout": 60}
        return requests.get(address, **options).content

    assert b"In LFS" in page("tree/main/large.bin")
    assert page("raw/main/large.bin") == CONTENT
    with (
        tarfile.open(fileobj=io.BytesIO(page("archive/main.tar.gz"))) as packed,
        zipfile.ZipFile(io.BytesIO(page("archive/main.zip"))) as zipped,
    ):
        for name in (".gitattributes", "large.bin"):
            path = f"{Path(scene.name).name}-main/{name}"
            assert packed.extractfile(path).read() == zipped.read(path) == (scene.work / name).read_bytes()


def test_objects_are_verified_and_only_for_users_of_their_repository(scene: Scene) -> None:
    path, other = f"objects/{LARGE.oid}", scene.server.create()
    assert [scene.ask(who, "GET", path).status_code for who in ("", "eve", "cy")] == [401, 404, 200]
    assert scene.ask("ann", "GET", path, other).status_code == 404
    upload = {"operation": "upload", "objects": [LARGE._asdict(), {"oid": "../x", "size": 1}]}
    assert "cy may not write" in scene.ask("cy", "POST", "objects/batch", json=upload).json()["message"]
    assert scene.ask("cy", "PUT", path, data=b"x").status_code == 403
    for name, is_wanted in ((scene.name, False), (other, True)):
        good, bad = scene.ask("ann", "POST", "objects/batch", name, json=upload).json()["objects"]
        assert ("actions" in good, bad["error"]["code"]) == (is_wanted, 422)
    assert (
        "does not match its SHA-256"
        in scene.ask("ann", "PUT", path, other, data=CONTENT[1:]).json()["message"]
    )
    assert not scene.holds(other)
    for wanted, status, content in (
        ("1048570-1048577", 206, CONTENT[1048570:1048578]),
        ("1048579-", 206, CONTENT[-2:]),
        ("-3", 206, CONTENT[-3:]),
        ("9-2", 200, CONTENT),
        ("1048581-", 416, b""),
    ):
        answer = scene.ask("cy", "GET", path, headers={"Range": f"bytes={wanted}"})
        assert (answer.status_code, answer.content) == (status, content)


def test_a_lock_stops_the_pushes_of_others_until_an_admin_breaks_it(scene: Scene) -> None:
    def lfs(who, *arguments, fails=False):
        return scene.git(
            scene.work, "-c", f"remote.pushDefault={who}", "lfs", *arguments, "-r", who, fails=fails
        )

    lfs("bob", "lock", "large.bin")
    assert "locked by bob" in lfs("ann", "lock", "large.bin", fails=True)
    assert scene.ask("cy", "POST", "locks", json={"path": "x"}).status_code == 403
    (scene.work / "large.bin").write_bytes(b"changed")
    scene.git(scene.work, "commit", "-am", "changed")
    assert "large.bin - bob" in scene.git(
        scene.work, "-c", "lfs.locksverify=true", "push", "ann", "main", fails=True
    )
    scene.git(scene.work, "reset", "--hard", "HEAD~")
    own = scene.ask("ann", "POST", "locks", json={"path": "own"}).json()["lock"]
    assert scene.ask("bob", "POST", f"locks/{own['id']}/unlock", json={"force": True}).status_code == 403
    first = scene.ask("cy", "GET", "locks?limit=1").json()
    last = scene.ask("cy", "GET", f"locks?cursor={first['next_cursor']}").json()
    assert sorted(lock["path"] for lock in first["locks"] + last["locks"]) == ["large.bin", "own"]
    assert "only an admin" in lfs("ann", "unlock", "large.bin", fails=True)
    lfs("ann", "unlock", "--force", "large.bin")
    assert scene.ask("ann", "POST", f"locks/{own['id']}/unlock").json() == {"lock": own}
    assert scene.ask("cy", "GET", "locks").json() == {"locks": []}


def test_by_path_writers_push_and_readers_clone(scene: Scene) -> None:
    name, home = scene.server.create(readers=[str(READER)]), scene.mount.base / "reader"
    bare = scene.forge / f"{name}.git"
    assert "lfs" not in os.listdir(bare)
    wrong = bare / f"lfs/tmp/{LARGE.oid}1"
    wrong.write_bytes(b"wrong")
    with pytest.raises(OSError, match="Invalid argument"):
        wrong.rename(bare / LARGE.path)
    wrong.unlink()
    scene.git(scene.work, "push", f"file://{bare}", "main")
    assert [path for path in bare.glob("lfs/**/*") if path.is_file()] == [bare / LARGE.path]
    home.mkdir()
    os.chown(home, READER, READER)
    scene.git(home, "clone", str(bare), "clone", uid=READER)
    assert (home / "clone/large.bin").read_bytes() == CONTENT
    assert b"denied" in run(home, "touch", f"{bare}/lfs/tmp/x", uid=READER).stdout
    assert b"denied" in run(home, "cat", str(bare / LARGE.path), uid=READER + 1).stdout


def test_an_import_and_mirrors_copy_objects_and_report_a_missing_one(scene: Scene, tmp_path: Path) -> None:
    mount, target = scene.mount, tmp_path / "target.git"
    git(scene.work, "branch", "lost")
    blob = git(scene.work, "hash-object", "-w", "--stdin", stdin=LOST.text)
    change = f"commit refs/heads/lost\ncommitter A <> 0 +0000\ndata 0\nfrom main\nM 644 {blob} lost.bin\n"
    git(scene.work, "fast-import", "--quiet", stdin=change.replace("main", "refs/heads/main").encode())
    command = ("aspen", "--state-dir", str(mount.state), "forge", "import", str(scene.work), "imported")
    assert (
        f"(1 in all of the history, such as {LOST.oid})"
        in run(tmp_path, *command, PATH=mount.environment["PATH"]).stdout.decode()
    )
    assert scene.holds("imported")
    assert (scene.forge / "imported/branches/lost/lost.bin").read_bytes() == LOST.text
    assert f"missing LFS object {LOST.oid}" in mount.aspen("forge", "fsck", "imported").decode()
    git(tmp_path, "init", "--bare", str(target))
    for name, push in (("imported", True), ("mirrored", False)):
        mirror = scene.server.call("forge.mirror", name=name, address=str(target), push=push, every_s=0)[
            "mirror"
        ]
        assert LOST.oid in mirror["error"]
    assert mount.new_log().count("mirror failed") == 2
    mount.log_seen = (mount.state / "daemon.log").stat().st_size
    assert (scene.forge / "mirrored/branches/lost/large.bin").read_bytes() == CONTENT


def test_snapshots_and_backups_keep_what_a_collection_drops(scene: Scene, tmp_path: Path) -> None:
    mount, name, call = scene.mount, scene.name, scene.server.call
    assert call("forge.gc", name=name, keep_s=0, force=True)["lfs_dropped"] == 0
    mount.aspen("snapshot", "create", "s")
    mount.aspen("backup", str(tmp_path / "backup"))
    git(make(tmp_path / "other"), "push", "-f", f"{scene.forge / name}.git", "main")
    assert call("forge.gc", name=name, keep_s=0, force=True)["lfs_dropped"] == 1
    assert not scene.holds(name)
    assert (mount.mountpoint / f".snapshots/s/forge/{name}/HEAD/large.bin").read_bytes() == CONTENT
    mount.aspen("snapshot", "restore", "s", f"forge/{name}", "--to", "forge/copy")
    mount.aspen("snapshot", "restore", "s", f"forge/{name}/branches/main", "--overwrite")
    mount.aspen("snapshot", "delete", "s")
    call("forge.rename", name="copy", new_name="renamed")
    assert scene.holds(name)
    assert scene.holds("renamed")
    call("forge.delete", name="renamed")
    mount.aspen("restore", str(tmp_path / "backup"), "--to", str(tmp_path / "out"), "--path", f"forge/{name}")
    assert next((tmp_path / "out").rglob(LARGE.oid)).read_bytes() == CONTENT
    mount.aspen("check")
