"""Histories leave the forge as they came, and git behaves there as on a plain disk."""

import json
import os
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.forge.gits import commit, git, make, refused, run
from tests.support.mount.mounting import ROOT, Mount
from tests.support.sizes import sized

SIGNATURE = b"-----BEGIN PGP SIGNATURE-----\n\nc2lnbmVk\n-----END PGP SIGNATURE-----\n"


def contents(repository: Path) -> list[bytes]:
    commands = (["for-each-ref"], ["rev-list", "--objects", "--all"])
    done = [run(repository, "git", "--no-replace-objects", *command) for command in commands]
    assert not any(one.returncode for one in done)
    return [one.stdout for one in done]


def odd_history(work: Path) -> Path:
    """What old tools and other systems leave in real histories."""

    def write(kind: str, content: bytes) -> bytes:
        return git(work, "hash-object", "-w", "--literally", "-t", kind, "--stdin", stdin=content).encode()

    make(work)
    (work / "caf\udce9\n.txt").write_bytes(b"\xff\xfeo\0\r\0\n\0")
    (work / "large").write_bytes(os.urandom(1_500_000))
    (work / "link").symlink_to("nowhere")
    commit(work, "Readme", "one\r\ntwo\r\n")
    git(work, "mv", "Readme", "README")
    commit(work, "f", "case only")
    parents = git(work, "rev-list", "main").encode().split()
    below = bytes.fromhex(git(work, "rev-parse", "main^{tree}"))
    tree = write("tree", b"160000 module\0" + b"1" * 20 + b"040000 padded\0" + below)
    tag = b"object %b\ntype commit\ntag v1\ntagger T <t@u> 1 +0000\n\nsigned\n%b" % (parents[1], SIGNATURE)
    headers = [b"tree " + tree, *(b"parent " + one for one in parents), b"author J\xf6rg <j@k> 1 +051800"]
    headers += [b"committer C <> 99999999999 -0000", b"encoding ISO-8859-1", b"HG:extra branch:x"]
    headers += [one.strip().replace(b"\n", b"\n ") for one in (b"mergetag " + tag, b"gpgsig " + SIGNATURE)]
    for ref, name in {
        "heads/caf\udce9": write("commit", b"\n".join(headers) + b"\n\nGr\xfc\xdfe\r\nno newline"),
        "heads/Main": parents[1],
        "tags/without-tagger": write("tag", b"object %b\ntype tag\ntag t\n\nx" % write("tag", tag)),
        "tags/tree": tree,
        "tags/key": write("blob", b"a key"),
    }.items():
        git(work, "update-ref", f"refs/{ref}", name.decode())
    git(work, "notes", "add", "-m", "a note")
    git(work, "replace", "--graft", "main")  # hides history that gc must keep
    return work


def test_an_odd_history_survives_push_gc_backup_and_restore(own_mount: Mount, tmp_path: Path) -> None:
    work, bare = (
        odd_history(tmp_path / "work"),
        own_mount.aspen("forge", "create", "odd", "--fsck", "objects"),
    )
    push = ("push", "--mirror", bare.decode().strip())
    refused(work, *push)
    assert "badTimezone" in own_mount.new_log()
    own_mount.aspen("forge", "set", "odd", "--fsck", "hashes", "--keep-unreachable", "3d")
    git(work, *push)
    own_mount.aspen("forge", "gc", "odd", "--prune", "now", "--force")
    own_mount.aspen("backup", str(tmp_path / "backup"))
    with closing(Mount()) as other:
        other.aspen("restore", str(tmp_path / "backup"), "--name", "demo2")
        other.start(spec="demo2")
        git(tmp_path, "clone", "--mirror", "--no-local", f"{other.mountpoint}/forge/odd.git", "back")
        assert json.loads(other.aspen("forge", "show", "odd", "--json"))["keep_unreachable_s"] == 3 * 86_400
    assert contents(tmp_path / "back") == contents(work)


def test_the_history_of_this_project_comes_and_goes_unchanged(mount: Mount, tmp_path: Path) -> None:
    if (
        not (ROOT / ".git").exists()
        or run(ROOT, "git", "rev-parse", "--is-shallow-repository").stdout != b"false\n"
    ):
        pytest.skip("this copy of the project does not have its history")
    bare = mount.aspen("forge", "create", "own").decode().strip()
    commits = git(ROOT, "rev-list", "--first-parent", "--reverse", "HEAD").split()
    head = commits[: sized(200, long=len(commits))][-1]
    git(ROOT, "push", "--no-verify", bare, f"{head}:refs/heads/main")
    git(tmp_path, "clone", "--bare", "--no-local", bare, "back")
    assert git(tmp_path / "back", "rev-list", "--objects", "main") == git(ROOT, "rev-list", "--objects", head)
    mount.aspen("forge", "delete", "own", "--yes")
