"""Repositories with SHA-256 on two members: the first push, reviews, deploys, and the ways back."""

import json
import os
from contextlib import closing

import pytest

from tests.support.forge.first_pushes import push_without_asking
from tests.support.forge.gits import commit, git, make, refused
from tests.support.forge.sequences import serving
from tests.support.mount.clusters import Cluster
from tests.support.mount.commanding import says
from tests.support.mount.mounting import Mount
from tests.support.mount.networks import ProxyNetwork

SMALL_LOG = True
NOBODY = 65534


@pytest.fixture(scope="module")
def members():
    with Cluster(2, network=ProxyNetwork(2), deadline_s=280) as cluster:
        yield serving(cluster)


@pytest.fixture
def work(tmp_path):
    return make(tmp_path / "work", object_format="sha256")


def format_of(server, name):
    return server.call("forge.show", name=name)["object_format"]


def path_of(server, name):
    return server.mount.mountpoint / f"forge/{name}.git"


def test_a_new_project_is_reviewed_deployed_reverted_and_restored(members, work, tmp_path):
    first, second = members
    name = first.create(writers=["ann", "root"])
    token = first.token("ann")
    assert "objectformat" not in (path_of(second, name) / "config").read_text()
    assert "ok refs/heads/main" in push_without_asking(first, name, token, work, "refs/heads/main")
    assert git(path_of(second, name), "rev-parse", "--show-object-format") == "sha256"

    says(first.mount, f"forge set {name} --protect main --approvals 1 --check tests")
    head = commit(work, "f", "changed\n")
    first.git(work, "push", first.url(name, token), "HEAD:refs/for/main")
    assert "64 hex digits" in second.ask(f"{name}.git/checks/{head[:40]}", token)[1]
    says(second.mount, f"forge check {name} {head[:40]} tests success")  # the command completes a short id
    says(second.mount, f"review approve {name} 1")
    says(second.mount, f"patch merge {name} 1 --method merge")
    deployed = f"forge/{name}/branches/main/f"
    assert (first.mount.mountpoint / deployed).read_text() == "changed\n"

    says(first.mount, f"forge set {name} --unprotect main")
    assert says(first.mount, f"patch revert {name} 1") == "2\n"
    says(first.mount, f"patch merge {name} 2")
    assert (second.mount.mountpoint / deployed).read_text() == "0\n"

    first.mount.aspen("backup", str(tmp_path / "backup"))
    with closing(Mount()) as other:
        other.aspen("restore", str(tmp_path / "backup"), "--name", "restored")
        other.start(spec="restored")
        restored = other.mountpoint / f"forge/{name}.git"
        git(restored, "fsck", "--full", "--strict")
        assert git(restored, "show-ref") == git(path_of(first, name), "show-ref")
    first.mount.aspen(
        "restore", str(tmp_path / "backup"), "--path", f"forge/{name}.git", "--to", f"{tmp_path}/out"
    )
    [extracted] = (tmp_path / "out").rglob("*.git")
    git(extracted, "fsck", "--full")


def test_a_refused_first_push_leaves_the_format_open(members, work, tmp_path):
    server = members[0]
    token = server.token("ann")
    name = server.create(rules=[{"refs": "refs/heads/main", "approvals": 1}])
    for ref in ("refs/for/main", "refs/heads/main"):
        assert f"ng {ref}" in push_without_asking(server, name, token, work, ref)
    assert "ng refs/heads/a" in push_without_asking(
        server, name, token, work, "refs/heads/a", is_damaged=True
    )
    server.git(make(tmp_path / "old"), "push", server.url(name, token), "main:a")
    assert "uses SHA-1" in push_without_asking(server, name, token, work, "refs/heads/b")


def test_a_library_that_splits_at_spaces_finds_each_capability_once(members):
    """That is how go-git reads them. It refuses a second `object-format`, and any unknown capability."""
    server = members[0]
    token = server.token("ann")

    def capabilities(name):
        answer = server.ask(f"{name}.git/info/refs?service=git-receive-pack", token)[1]
        return answer.partition("\0")[2].partition("\n")[0]

    def names(text):
        return [one.partition("=")[0] for one in text.split(" ")]

    undecided = capabilities(server.create())
    assert [one for one in undecided.split() if "object-format" in one] == [
        "object-format=sha1",
        "object-format=sha256",
    ]
    name = server.create(object_format="sha1")
    assert "It must use SHA-1." in server.ask(name, token)[1]
    chosen = capabilities(name)
    assert "sha256" not in chosen
    assert names(undecided) == names(chosen)


def test_only_an_admin_changes_the_format_and_only_without_objects(members, work):
    first, second = members
    name = first.create(writers=["*"])
    refused(path_of(first, name), "config", "extensions.objectformat", "sha256", uid=NOBODY)
    assert format_of(first, name) == "sha1"
    assert "sha256" in says(first.mount, f"forge set {name} --object-format sha256")
    git(work, "push", path_of(second, name), "main")
    assert "has objects in SHA-256" in says(first.mount, f"forge set {name} --object-format sha1", code=1)
    refused(path_of(first, name), "config", "--unset", "extensions.objectformat")
    git(path_of(first, name), "remote", "add", "up", work, uid=NOBODY)
    git(path_of(second, name), "fsck", uid=NOBODY)


def test_git_init_chooses_the_format_also_after_mkdir_and_keeps_it_when_repeated(members):
    server = members[0]
    bare = path_of(server, "initialized")
    bare.mkdir()
    git(bare, "init", "--bare", "--object-format=sha256")
    git(bare, "init", "--bare")
    assert format_of(server, "initialized") == "sha256"


def test_clones_of_both_formats_follow_each_other_in_both_protocols(members, work, tmp_path):
    server = members[1]
    token = server.token("ann")
    for source, object_format in ((make(tmp_path / "old"), "sha1"), (work, "sha256")):
        name = server.create(object_format=object_format)
        server.git(source, "push", server.url(name, token), "main")
        for version in (0, 2):
            clone = tmp_path / f"{object_format}-{version}"
            server.git(tmp_path, "-c", f"protocol.version={version}", "clone", server.url(name, token), clone)
            assert git(clone, "rev-parse", "HEAD") == git(source, "rev-parse", "HEAD")


def test_a_snapshot_and_a_rollback_bring_commits_back(members, work, tmp_path):
    server = members[0]
    mount = server.mount
    name = server.create(object_format="sha256")
    bare = path_of(server, name)
    old = git(work, "rev-parse", "HEAD")
    git(work, "push", bare, "main")
    new = commit(work, "large", os.urandom(100_000).hex())
    git(work, "push", bare, "main")
    says(mount, "snapshot create before")
    says(mount, f"forge rollback {name} main --undo {old[:40]}..{new[:40]}")
    assert json.loads(says(mount, f"forge gc {name} --prune now --force --json"))["dropped"] == 3
    git(mount.mountpoint / f".snapshots/before/forge/{name}.git", "fsck", "--full")

    branch = f"forge/{name}.git/refs/heads/main"
    says(mount, f"snapshot restore before {branch} --overwrite")
    says(mount, f"snapshot restore before forge/{name} --to forge/copy")
    empty = server.create()
    says(mount, f"snapshot restore before {branch} --to forge/{empty}.git/refs/heads/main")
    for one in (name, "copy", empty):
        assert git(path_of(members[1], one), "rev-parse", "main") == new
        says(mount, f"forge fsck {one}")
    other = server.create(object_format="sha1")
    mixing = f"snapshot restore before {branch} --to forge/{other}.git/refs/heads/main"
    assert "cannot mix" in says(mount, mixing, code=1)


def test_a_mirror_pushes_only_to_its_own_format(members, work, tmp_path):
    server = members[0]
    name = server.create(object_format="sha256")
    git(work, "push", path_of(server, name), "main")
    git(tmp_path, "init", "--bare", "--object-format=sha1", "other")
    assert "uses SHA-256 too" in says(
        server.mount, f"forge mirror {name} {tmp_path}/other --push --yes", code=1
    )
    git(tmp_path, "init", "--bare", "--object-format=sha256", "target")
    says(server.mount, f"forge mirror {name} {tmp_path}/target --push --yes")
    assert git(tmp_path / "target", "rev-parse", "main") == git(work, "rev-parse", "main")
