"""git, mkdir and mv manage repositories in forge/ as on a disk (docs/reference/git.md)."""

import base64
import json
import re
import threading
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.support.forge.everyday import differences
from tests.support.forge.gits import commit, git, make, refused, run
from tests.support.sizes import long_only

NOBODY = 65534
POLICY = b"""
path "forge/unprivileged/*" { capabilities = ["create"] }
path "forge/team/*"         { capabilities = ["create", "sudo"] }
path "forge/home/nobody/*"  { capabilities = ["create", "delete", "sudo"] }
"""


@pytest.mark.timeout(400)
@long_only
@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
def test_everyday_commands_end_as_on_a_disk(mount, ext4, object_format):
    folder = mount.mountpoint / "forge" / object_format
    found = list(differences(folder, ext4 / object_format, step=mount.extend, object_format=object_format))
    assert not found, "\n".join(found)


def test_the_umask_decides_whether_a_repository_is_private(mount):
    forge = mount.mountpoint / "forge"
    for umask in ("022", "077"):
        assert not run(forge, "sh", "-c", f"umask {umask}; git init --bare u{umask}.git").returncode
    git(forge, "ls-remote", "u022.git", uid=NOBODY)
    refused(forge, "ls-remote", "u077.git", uid=NOBODY)
    assert json.loads(mount.aspen("forge", "show", "u077", "--json"))["readers"] == ["root"]
    assert not run(forge, "sh", "-c", "umask 022; mkdir u.git; umask 077; git init --bare u.git").returncode
    refused(forge, "ls-remote", "u.git", uid=NOBODY)


def test_mkdir_takes_a_mode_that_roles_can_express(mount):
    forge = mount.mountpoint / "forge"
    assert not run(forge, "mkdir", "-m", "700", "m700.git").returncode
    refused(forge, "ls-remote", "m700.git", uid=NOBODY)
    (forge / "m755.git").mkdir()
    for mode in (0o700, 0o775):
        with pytest.raises(PermissionError):
            (forge / "m755.git").chmod(mode)


def test_neither_a_pruning_fetch_nor_rm_takes_anything_from_a_patch(mount, tmp_path):
    forge, work = mount.mountpoint / "forge", make(tmp_path / "work")
    bare, patch = forge / "pruned.git", forge / "pruned/patches/1"
    git(work, "branch", "gone")
    git(forge, "clone", "--mirror", work, bare)
    git(work, "branch", "-d", "gone")
    git(work, "checkout", "--detach")
    git(work, "commit", "--allow-empty", "-m", "proposed")
    git(work, "push", bare, "HEAD:refs/for/main")
    for name in (names := ("labels/bug", "assignees/root", "reviewers/nobody")):
        (patch / name).touch()
    (patch / "state").write_text("closed")
    git(bare, "config", "fetch.prune", "true")
    git(bare, "remote", "update")
    assert not (bare / "refs/heads/gone").exists()
    git(bare, "branch", "extra")
    git(forge, "-C", bare, "fetch", "--prune", work, "+refs/*:refs/*")
    assert not (bare / "refs/heads/extra").exists()
    git(bare, "fetch", "--atomic", "--prune", "--no-write-fetch-head", work, "+refs/*:refs/*")
    git(work, "push", "--mirror", "--receive-pack=git receive-pack", bare)  # under another name
    (patch / "state").write_text("open")  # that needs its refs
    (patch / "labels/other").touch()
    (patch / "labels/other").unlink()

    assert run(forge, "rm", "-rf", "pruned").returncode
    run(patch, "find", "title", *names, "-exec", "rm", "{}", ";")
    assert all((patch / name).exists() for name in names)


def test_a_mirror_of_a_repository_with_patches_comes_back_without_their_refs(mount, tmp_path):
    work, bare = make(tmp_path / "work"), mount.mountpoint / "forge/restored.git"
    git(work, "update-ref", "refs/patches/1/head", "main")
    git(work, "clone", "--mirror", work, bare)
    commit(work, "f", "later")
    git(bare, "remote", "update")
    assert git(bare, "for-each-ref") == git(work, "for-each-ref", "refs/heads")


def test_a_commit_from_a_work_tree_does_not_undo_that_of_another_user(mount):
    bare = mount.aspen("forge", "create", "dotfiles", "--writer", "*").decode().strip()
    (work := mount.base / "dotfiles").mkdir()
    there = f"--git-dir={bare}", f"--work-tree={work}"

    def add(name, uid, outcome=git):
        (work / name).write_text(name)
        git(work, *there, "add", name, uid=uid)
        outcome(work, *there, "commit", "-m", name, uid=uid)

    add("a", 0)
    add("b", 0)
    for name, uid in (("c", NOBODY), ("d", 0)):
        add(name, uid, refused)
        refused(work, *there, "commit", "-am", name, uid=uid)
        assert "`git read-tree HEAD`" in mount.new_log()
        git(work, *there, "read-tree", "HEAD", uid=uid)
        add(name, uid)
    git(work, *there, "rm", "a")
    git(work, *there, "commit", "-m", "Remove a", "a")
    git(work, *there, "reset", "--soft", "HEAD~")
    add("e", 0)
    assert git(work, *there, "ls-tree", "--name-only", "main").split() == ["b", "c", "d", "e"]


def test_a_commit_from_a_work_tree_does_not_undo_an_own_push_and_the_advice_keeps_it(mount):
    bare = mount.aspen("forge", "create", "pushed-dotfiles").decode().strip()
    (work := mount.base / "pushed-dotfiles").mkdir()
    there = f"--git-dir={bare}", f"--work-tree={work}"
    for names in ("a", "bc", "d"):  # a partial commit leaves `c` in the index
        for name in names:
            (work / name).write_text(name)
        git(work, *there, "add", *names)
        git(work, *there, "commit", "-m", names, names[0])
    git(work, "clone", bare, clone := mount.base / "pushed-clone")
    commit(clone, "pushed", "text")
    git(clone, "push")
    (work / "a").write_text("edited")
    refused(work, *there, "commit", "-am", "edit")
    for advised in re.findall("`git (.*?)`", mount.new_log())[-2:]:
        git(work, *there, *advised.split())
    git(work, *there, "commit", "-am", "edit")
    assert git(work, *there, "ls-tree", "--name-only", "main").split() == [*"abd", "pushed"]
    assert git(work, *there, "show", "main:a") == "edited"


def test_a_commit_from_a_work_tree_is_refused_if_the_base_of_its_index_was_pruned(mount):
    bare = mount.aspen("forge", "create", "pruned-dotfiles").decode().strip()
    (work := mount.base / "pruned-dotfiles").mkdir()
    there = f"--git-dir={bare}", f"--work-tree={work}"
    for name in "ab":
        (work / name).write_text(name)
        git(work, *there, "add", name)
        git(work, *there, "commit", "-m", name)
    git(work, *there, "reset", "--soft", "HEAD~")
    git(work, "clone", bare, clone := mount.base / "pruned-clone")
    commit(clone, "pushed", "text")
    git(clone, "push")
    mount.aspen("forge", "gc", "pruned-dotfiles", "--prune", "now", "--force")
    refused(work, *there, "commit", "-am", "again")
    assert "may have changed without your index" in mount.new_log()


def test_staged_changes_of_a_work_tree_can_be_committed_after_an_unmount_unless_the_branch_has_moved(mount):
    bare = mount.aspen("forge", "create", "staged-dotfiles", "--writer", "*").decode().strip()
    (work := mount.base / "staged-dotfiles").mkdir()
    there = f"--git-dir={bare}", f"--work-tree={work}"
    for name in "abc":
        (work / name).write_text(name)
    git(work, *there, "add", "a")
    git(work, *there, "commit", "-m", "a")
    git(work, *there, "read-tree", "HEAD", uid=NOBODY)
    git(work, *there, "add", "b")
    git(work, *there, "add", "c", uid=NOBODY)
    mount.stop()
    mount.start()
    git(work, *there, "commit", "-m", "b")
    refused(work, *there, "commit", "-m", "c", uid=NOBODY)
    assert git(work, *there, "ls-tree", "--name-only", "main").split() == ["a", "b"]


class WithPassword(BaseHTTPRequestHandler):
    """Serves the repository `server.work` to ann:hunter2, by version 2 of git's protocol."""

    def do_GET(self):
        self.answer("advertisement", b"", "--advertise-refs")

    def do_POST(self):
        self.answer("result", self.rfile.read(int(self.headers["Content-Length"])))

    def answer(self, kind, request, *options):
        is_known = self.headers["Authorization"] == "Basic " + base64.b64encode(b"ann:hunter2").decode()
        self.send_response(200 if is_known else 401)
        self.send_header("WWW-Authenticate", 'Basic realm="git"')
        self.send_header("Content-Type", f"application/x-git-upload-pack-{kind}")
        self.end_headers()
        if is_known:
            command = "git", "upload-pack", "--stateless-rpc", *options, "."
            self.wfile.write(run(self.server.work, *command, stdin=request, GIT_PROTOCOL="version=2").stdout)


def test_a_clone_uses_its_password_and_stores_none(mount):
    work, bare = make(mount.base / "served", 0), mount.mountpoint / "forge/served.git"
    head = commit(work, "f", "text")
    with HTTPServer(("127.0.0.1", 0), WithPassword) as server:
        server.work, address = work, f"127.0.0.1:{server.server_port}/x"
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            refused(work, "clone", "--mirror", f"http://ann:hunter1@{address}", str(bare))
            git(work, "clone", "--mirror", f"http://ann:hunter2@{address}", str(bare))
        finally:
            server.shutdown()
    assert git(bare, "rev-parse", "HEAD") == head
    assert git(bare, "remote", "get-url", "origin") == f"http://{address}"


def test_a_writer_deploys_a_protected_branch_across_a_crash(own_mount):
    mount = own_mount
    work, bare = make(mount.base / "deployed", uid=NOBODY), mount.mountpoint / "forge/deployed.git"
    mount.aspen("forge", "create", "deployed")
    mount.aspen("forge", "set", "deployed", "--writer", "*", "--protect", "main")
    as_writer = partial(git, uid=NOBODY)
    run(work, "mkdir", "site", uid=NOBODY)

    def deploy():
        as_writer(work, "push", str(bare), "main")
        as_writer(bare, f"--work-tree={work}/site", "checkout", "-f", "main")
        return [path.name for path in (work / "site").iterdir()]

    assert deploy() == ["f"]
    as_writer(bare, "remote", "add", "own", str(work))
    assert (git(bare, "ls-files"), git(bare, "remote")) == ("", "")
    mount.crash()
    as_writer(work, "mv", "f", "g")
    as_writer(work, "commit", "-m", "Rename")
    assert (deploy(), as_writer(bare, "remote")) == (["g"], "own")


def test_a_user_creates_and_renames_what_the_policies_allow(own_mount):
    forge = own_mount.mountpoint / "forge"

    def succeeds(line):
        return not run(forge, "sh", "-c", line, uid=NOBODY).returncode

    assert not succeeds("mkdir sealed.git")
    own_mount.aspen("secrets", "init", "--shares", "1", "--threshold", "1")
    own_mount.aspen("secrets", "policy", "put", "people", "-", stdin=POLICY)
    own_mount.aspen("identity", "link", "nobody", "unix:nobody")
    own_mount.aspen("identity", "group", "developers", "--add=nobody", "--policies", "people")
    work = make(own_mount.base / "work", uid=NOBODY)
    assert not succeeds(f"git clone --bare -b none {work} team/a.git")
    assert succeeds(f"git clone --bare {work} team/a.git && git init --bare home/nobody/b.git")
    (forge / "home/nobody/roots.git").mkdir()
    for line in (
        "mkdir top.git",
        "mkdir other",
        "mkdir -p unprivileged/c.git",
        "mv team/a.git home/nobody/",
        "mv home/nobody/b.git .",
        "mv home/nobody/roots.git team/",
    ):
        assert not succeeds(line), line
    assert succeeds("cd home/nobody && mkdir -p x/y && mv b.git x/y/ && mv x z && mv z/y/b.git ../../team/")
    assert "home/nobody/z/y/b" in [
        json.loads(line).get("details", {}).get("new_name")
        for line in own_mount.aspen("audit", "search", "nobody", "--json").splitlines()
    ]
    listed = {one["name"]: one["admins"] for one in json.loads(own_mount.aspen("forge", "list", "--json"))}
    assert listed == {"home/nobody/roots": ["root"], "team/a": ["nobody"], "team/b": ["nobody"]}

    add = "aspen", "--state-dir", str(own_mount.state), "account", "add", "team"
    assert b"forge/team/ contains" in run(work, *add, **own_mount.environment).stdout
    own_mount.aspen("identity", "link", "team", "userpass:team")
    own_mount.aspen(*add[3:])
