"""`aspen forge`: making, changing and deleting repositories, and rules that hold where a ref changes."""

import itertools
import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.control.calling import REFUSED, Aspen
from tests.support.forge.gitea_answers import CREATED_NS, TOKEN, FakeGitea, at, issue, written
from tests.support.forge.gits import PLAIN, commit, git, make, refused, run
from tests.support.mount.forking import forked
from tests.support.mount.mounting import BIN, Mount
from tests.support.mount.users import acting_as
from tests.support.waiting import DEADLINE_S

_numbers = itertools.count(1)
ALICE, BOB = 1234, 2345


def says_no(mount: Mount, *arguments: str) -> str:
    environment = {**os.environ, **mount.environment}
    done = subprocess.run(
        forked([str(BIN / "aspen"), *arguments], environment),
        env=environment,
        input=b"",
        capture_output=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 1, done
    return done.stderr.decode()


def sh(mount: Mount, script: str) -> str:
    environment = {**os.environ, **mount.environment, "PATH": f"{BIN}:{os.environ['PATH']}"}
    return subprocess.check_output(
        ["bash", "-ec", script], cwd=mount.mountpoint, env=environment, text=True, timeout=DEADLINE_S
    )


def test_ssh_is_refused_for_an_account_that_is_privileged_or_cannot_log_in(mount: Mount) -> None:
    for account, cause in {
        "root": "neither root",
        "nobody": "cannot run commands",
        "absent": "useradd",
    }.items():
        assert cause in says_no(mount, "forge", "sshd", account)
    assert not (mount.state / "ssh.json").exists()


def test_create_list_show_rename_and_delete(mount: Mount) -> None:
    path = Path(
        mount.aspen("forge", "create", "team/app", "--description", "It works", "--branch", "trunk")
        .decode()
        .strip()
    )
    assert path.is_dir()
    assert path.parent.name == "team"
    assert git(path, "symbolic-ref", "HEAD") == "refs/heads/trunk"
    assert (path / "description").read_text() == "It works\n"
    work = make(mount.base / f"commands{next(_numbers)}", 2)
    git(work, "push", "-q", str(path), "main:trunk")
    shown = json.loads(mount.aspen("forge", "show", "team/app", "--json"))
    assert (shown["branch"], shown["branches"], shown["tags"]) == ("trunk", 1, 0)
    assert [one["name"] for one in json.loads(mount.aspen("forge", "list", "team", "--json"))] == ["team/app"]

    assert "already" in says_no(mount, "forge", "create", "team/app")
    assert "folder" in says_no(mount, "forge", "create", "team")
    assert "repository" in says_no(mount, "forge", "create", "team/app/more")
    for name in ("", "..", "a/../b", "a b", "-x/", "a.git/b", "é", "x" * 300):
        assert "invalid repository name" in says_no(mount, "forge", "create", "--", name)

    mount.aspen("forge", "rename", "team/app", "app")
    moved = mount.mountpoint / "forge/app.git"
    assert git(moved, "rev-parse", "trunk") == git(work, "rev-parse", "main")
    assert not path.exists()
    assert not path.parent.exists()
    mount.aspen("forge", "delete", "app", "--yes")
    assert not moved.exists()
    assert "there is no repository app" in says_no(mount, "forge", "show", "app")
    assert json.loads(mount.aspen("check", "--json"))["clean"]


def test_import_brings_branches_tags_and_ids(mount: Mount) -> None:
    source = make(mount.base / f"commands{next(_numbers)}", 3)
    git(source, "tag", "-a", "v1", "-m", "one")
    git(source, "checkout", "-q", "-b", "side/way")
    (source / "caf\u00e9 \u2603").write_bytes(b"\xff\r\n")
    commit(source, "x", "x")
    path = Path(mount.aspen("forge", "import", str(source), "imported").decode().splitlines()[-1])
    assert git(path, "for-each-ref") == git(source, "for-each-ref")
    assert git(path, "rev-list", "--objects", "--all") == git(source, "rev-list", "--objects", "--all")
    assert git(path, "symbolic-ref", "HEAD") == "refs/heads/side/way"
    assert "could not fetch" in says_no(mount, "forge", "import", "/nonexistent", "nothing")
    assert "there is no repository" in says_no(mount, "forge", "show", "nothing")


@pytest.mark.parametrize("line", ["import {source} {name}", "mirror {name} {source}"])
def test_a_copy_is_private_until_the_printed_command_opens_it(mount: Mount, tmp_path: Path, line) -> None:
    name = f"copy{next(_numbers)}"
    printed = sh(mount, f"aspen forge {line.format(source=make(tmp_path / 'source'), name=name)} 2>&1")
    branch = mount.mountpoint / f"forge/{name}/branches/main"
    with acting_as(BOB), pytest.raises((PermissionError, FileNotFoundError)):
        os.listdir(branch)
    sh(mount, re.search("`(.*)` opens", printed)[1])
    with acting_as(BOB):
        assert os.listdir(branch)


@pytest.mark.parametrize("saving", ["> forge/$N/policy.toml", "| aspen forge policy $N -"])
def test_a_policy_with_one_list_takes_effect_and_a_typo_fails(mount: Mount, saving) -> None:
    name = f"partial{next(_numbers)}"
    sh(mount, f"aspen forge create {name} --writer ann; aspen forge set {name} --protect main")
    assert sh(mount, f"""N={name}; echo 'reader = ["root"]' {saving} || echo refused""") == "refused\n"
    sh(mount, f"""N={name}; echo 'readers = ["root"]' {saving}""")
    shown = json.loads(mount.aspen("forge", "show", name, "--json"))
    assert (shown["readers"], shown["writers"], len(shown["rules"])) == (["root"], ["ann"], 1)


def test_two_lists_take_effect_where_a_shell_would_ignore_their_refusal(mount: Mount) -> None:
    name = f"partial{next(_numbers)}"
    sh(mount, f"aspen forge create {name} --writer ann --writer bob; aspen forge set {name} --protect main")
    sh(mount, f"""printf 'readers = ["ann"]\\nwriters = ["ann"]\\n' > forge/{name}/policy.toml""")
    shown = json.loads(mount.aspen("forge", "show", name, "--json"))
    assert (shown["readers"], shown["writers"], len(shown["rules"])) == (["ann"], ["ann"], 1)
    assert "admins: is missing, so it stays" in sh(mount, f"cat forge/{name}/error")


@pytest.mark.parametrize(
    "editing",
    [
        "sed -i '/^readers/d' forge/$N/policy.toml",
        "sed 's/^writers/# writers/' forge/$N/policy.toml > $T && cp $T forge/$N/policy.toml",
        "aspen forge policy $N | sed '/^readers/d' | aspen forge policy $N -",
        "aspen forge policy $N | sed '/^readers/d' > $T && aspen forge import forge/$N.git $N-2 --policy $T",
    ],
)
def test_a_policy_without_one_of_its_lines_is_refused(mount: Mount, tmp_path: Path, editing: str) -> None:
    name = f"partial{next(_numbers)}"
    sh(mount, f"aspen forge create {name} --writer ann")
    before = mount.aspen("forge", "policy", name)
    assert sh(mount, f"N={name} T={tmp_path}/edited; {editing} || echo refused") == "refused\n"
    assert mount.aspen("forge", "policy", name) == before


def test_an_import_names_what_it_leaves_behind(mount: Mount, tmp_path: Path) -> None:
    source = make(tmp_path / "source")
    assert "not imported" not in import_notes(mount, source, "complete")
    commit(source, "large", f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 5\n")
    commit(source, "large", "The pointer is only in the history.\n" * 5)
    for ref in ("refs/pull/1/head", "refs/pull/2/head", "refs/stash"):
        git(source, "update-ref", ref, "main")
    notes = import_notes(mount, source, "incomplete")
    assert "Git LFS files (1 in" in notes
    assert "refs/pull/* (2), refs/stash (1)" in notes


def import_notes(mount: Mount, source: Path, name: str) -> str:
    command = ("aspen", "--state-dir", str(mount.state), "forge", "import", str(source), name)
    done = run(source, *command, PATH=mount.environment["PATH"])
    assert done.returncode == 0, done.stdout
    return done.stdout.decode()


def test_an_import_from_gitea_is_continued_and_repeated(mount, tmp_path, monkeypatch) -> None:
    for name, value in {**PLAIN, "GITEA_TOKEN": TOKEN}.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "ann").mkdir()
    source, aspen = make(tmp_path / "ann/app.git"), Aspen(mount.state)
    base = git(source, "rev-parse", "HEAD")
    git(source, "checkout", "-q", "--detach")
    reviewed = commit(source, "f", "replaced by a forced push\n")
    git(source, "reset", "-q", "--hard", base)
    git(source, "update-ref", "refs/pull/3/head", head := commit(source, "f", "from a fork\n"))
    git(source, "checkout", "-q", "main")
    with FakeGitea(tmp_path) as gitea:
        gitea.answers |= {
            "/issues": [
                issue(3, "Pull", pull_request={"merged": False}),
                issue(2, "Done", state="closed", closed_at=at(5), assets=[{}]),
                issue(1, "Bug", labels=[{"name": "bug"}], assignees=[{"login": "bob"}]),
            ],
            "/issues/comments": [written(n, "bob", f"c{n}", n, issue_url="/issues/1") for n in (1, 2, 3)],
            "/issues/2/timeline": [written(9, "cy", "", type="close")],
            "/pulls/3": {
                "state": "open",
                "merge_base": base,
                "base": {"ref": "main"},
                "head": {"repo_id": 8},
            },
            "/pulls/3/reviews": [
                written(1, "bob", "Good", state="APPROVED", commit_id=reviewed, comments_count=1),
                written(2, "ann", "A draft", state="PENDING", comments_count=0),
            ],
            "/pulls/3/reviews/1/comments": [written(4, "bob", "Why?", path="f", position=1, diff_hunk="+x")],
            "/releases": [{"id": 1}],
        }
        gitea.faults |= {"/issues": [(429, {"Retry-After": 0})], "/pulls/3": [(500, {})]}
        line = f"forge import {gitea.url} moved --gitea --user bob=robert"
        assert "imported: refs (1), new issues (2)" in aspen(line, REFUSED)
        assert aspen("issue create moved Ours") == "4\n"
        gitea.answers["/issues"].insert(0, issue(4, "Theirs"))
        said = aspen(line)
        for text in (
            "unchanged (2), new patches (1)",
            "#4 has the number 5",
            "attachments (1)",
            "releases (1)",
        ):
            assert text in said
        assert "keeps its author" not in said
        said = aspen(f"forge import {gitea.url} moved --gitea --user cy=cyril")  # and bob stays robert
        assert "imported: unchanged (4)\n" in said
        assert "note: --user is new for cy: what was imported before keeps its author\n" in said
        said = aspen(f"forge import {gitea.url} mistyped --gitea --user Ann=anna --user bbo=robert")
        assert "note: --user matches nobody for bbo\n" in said
        aspen("forge create local")
        assert "--existing" in aspen(f"forge import {gitea.url} local --gitea", REFUSED)
    shown = json.loads(aspen("forge show moved --json"))
    assert (shown["readers"], shown["description"]) == ([], "An app")
    found = json.loads(aspen("issue list moved --state all --json"))
    assert [one["title"] for one in found] == ["Theirs", "Ours", "Done", "Bug"]
    fields = [found[-1][name] for name in ("author", "created_ns", "labels", "assignees", "comment_count")]
    assert fields == ["gitea:ann", CREATED_NS, ["bug"], ["robert"], 3]
    assert "gitea:cy closed" in aspen("issue show moved 2")
    patch = json.loads(aspen("patch show moved 3 --json"))
    assert ([one["commit"] for one in patch["revisions"]], patch["reviews"]) == ([reviewed, head], [])
    assert [(one["text"], one["thread"]) for one in patch["timeline"] if "text" in one] == [
        ("Good", 0),
        ("Why?", 1),
    ]
    assert "+from a fork" in aspen("patch diff moved 3")
    assert json.loads(aspen("check --json"))["clean"]


def test_rules_hold_where_the_ref_changes(mount: Mount) -> None:
    name = f"rules{next(_numbers)}"
    path = Path(
        mount.aspen("forge", "create", name, "--writer", str(ALICE), "--writer", f"@{BOB}").decode().strip()
    )
    mount.aspen("forge", "set", name, "--protect", f"main={ALICE}", "--protect", "release-*")
    (mount.base / name).mkdir()
    (mount.base / name).chmod(0o777)
    alice = make(mount.base / name / "alice", 3, uid=ALICE)
    bob = make(mount.base / name / "bob", 1, uid=BOB)
    git(alice, "push", "-q", str(path), "main", "main:release-1", "main:free", uid=ALICE)

    # Only alice pushes to main, and even she cannot take commits away; root neither.
    assert "failed to update ref" in refused(bob, "push", str(path), "+main", uid=BOB)
    git(bob, "push", "-q", str(path), "main:bobs", uid=BOB)
    git(bob, "push", "-q", str(path), "+main:free", uid=BOB)
    for who, branch in ((ALICE, "main"), (ALICE, "release-1"), (BOB, "release-1")):
        assert refused(
            alice if who == ALICE else bob, "push", str(path), f"+main~0^{{/^f: 0}}:{branch}", uid=who
        )
        assert refused(alice if who == ALICE else bob, "push", str(path), f":{branch}", uid=who)
    assert refused(path, "update-ref", "refs/heads/main", "main~1")
    new = commit(alice, "g", "more", uid=ALICE)
    git(alice, "push", "-q", str(path), "main", uid=ALICE)
    assert git(path, "rev-parse", "main") == new
    assert "may only be fast-forwarded" in mount.new_log()

    mount.aspen("forge", "set", name, "--unprotect", "main")
    git(path, "update-ref", "refs/heads/main", "main~1")


def test_many_packs_become_few_and_no_object_is_lost(mount: Mount) -> None:
    name = f"packs{next(_numbers)}"
    path = Path(mount.aspen("forge", "create", name).decode().strip())
    work = make(mount.base / name)
    for number in range(6):
        new = commit(work, "f", f"{number}")
        git(work, "push", "-q", str(path), "main")
    git(path, "update-ref", "refs/heads/main", "main~1")
    loose = git(path, "hash-object", "-w", "--stdin", stdin=b"of nobody")
    with next(path.glob("objects/pack/*.pack")).open("rb") as reader:
        assert json.loads(mount.aspen("forge", "show", name, "--json"))["packs"] == 6
        mount.aspen("forge", "gc", name)
        assert json.loads(mount.aspen("forge", "show", name, "--json"))["packs"] == 2  # one for `loose`
        assert len(reader.read()) == os.fstat(reader.fileno()).st_size
    assert len(list(path.glob("objects/pack/*.pack"))) == 2
    assert git(path, "cat-file", "-t", new) == "commit"
    assert git(path, "cat-file", "-p", loose) == "of nobody"
    assert mount.aspen("forge", "fsck", name) == b"clean\n"
    git(work, "push", "-q", str(path), "main")
    assert git(path, "fsck", "--full", "--no-dangling") == ""
    assert json.loads(mount.aspen("check", "--json"))["clean"]


@pytest.mark.parametrize("option", [["--writer", "a b"], ["--reader", "@"], ["--branch", "a..b"]])
def test_wrong_settings_are_refused_by_name(mount: Mount, option: list[str]) -> None:
    said = says_no(mount, "forge", "create", "wrong", *option)
    assert option[1] in said
    assert "there is no repository" in says_no(mount, "forge", "show", "wrong")


def test_an_import_that_cannot_be_whole_leaves_nothing(mount: Mount, tmp_path: Path) -> None:
    git(tmp_path, "clone", "--depth=1", f"file://{make(tmp_path / 'deep', 2)}", "cut")
    assert "--unshallow" in says_no(mount, "forge", "import", str(tmp_path / "cut"))
    assert not (mount.mountpoint / "forge/cut.git").exists()


def test_mirror_creates_updates_and_stops(mount: Mount, tmp_path: Path) -> None:
    source, path = make(tmp_path / "source"), mount.mountpoint / "forge/mirrored.git"
    mount.aspen("forge", "mirror", "mirrored", str(source), "--every", "2d")
    new = commit(source, "f", "more")
    mount.aspen("forge", "mirror", "mirrored")
    assert git(path, "rev-parse", "main") == new
    shown = mount.aspen("forge", "show", "mirrored").decode()
    assert all(text in shown for text in (str(source), "every 2 d", "refs changed: 1"))
    assert "own mount" in says_no(mount, "forge", "mirror", "other", str(path))
    mount.aspen("forge", "mirror", "mirrored", "--stop")
    assert "Replace the branches" in says_no(mount, "forge", "mirror", "mirrored", str(source))


def test_a_repository_is_deleted_only_after_a_yes(mount: Mount) -> None:
    aspen = Aspen(mount.state)
    assert json.loads(aspen("forge create asked/app --json"))["name"] == "asked/app"
    assert json.loads(aspen("forge set asked/app --description Dear --json"))["description"] == "Dear"
    assert "main is not protected" in aspen("forge set asked/app --unprotect main", REFUSED)
    assert "Delete it?" in aspen("forge delete asked/app", REFUSED, "\n")
    assert aspen("forge list asked").splitlines()[1].split() == ["asked/app", "0", "0", "0", "B", "Dear"]
    aspen("forge delete asked/app", stdin="y\n")
    assert aspen("forge list asked") == "no repositories\n"


def test_fsck_names_a_malformed_object_until_gc_drops_it(mount: Mount) -> None:
    aspen = Aspen(mount.state)
    path = Path(aspen("forge create malformed").strip())
    tree = git(path, "hash-object", "-w", "-t", "tree", "--stdin", stdin=b"")
    text = f"tree {tree}\nauthor no address\ncommitter no address\n\nx\n".encode()
    malformed = git(path, "hash-object", "-w", "-t", "commit", "--literally", "--stdin", stdin=text)
    assert "--force drops them too" in aspen("forge gc malformed --prune now")
    assert malformed in aspen("forge fsck malformed", REFUSED)
    assert f"malformed: error in commit {malformed}" in aspen("forge fsck", REFUSED)
    assert json.loads(aspen("forge gc malformed --prune now --force --json"))["dropped"]
    assert aspen("forge fsck malformed").endswith("clean\n")


def test_a_mirror_shows_its_failure_until_it_succeeds(mount: Mount, tmp_path: Path) -> None:
    aspen, line = Aspen(mount.state), f"forge mirror late 'file://{tmp_path}/a%20b' --every 0"
    for refused_line in ("forge mirror late", f"{line} --push"):
        assert "there is no repository late" in aspen(refused_line, REFUSED)
    assert "interval must be at least" in aspen(f"{line} --every 1s", REFUSED)
    assert "tries again" in aspen(line, REFUSED)
    assert "last failure" in aspen("forge show late")
    mount.new_log()
    make(tmp_path / "a b")
    assert "last failure" not in aspen(line)
    assert json.loads(aspen(f"{line} --json"))["branches"] == 1  # no question: the address is the same
    aspen("forge mirror late --stop")
    assert "late is not a mirror" in aspen("forge mirror late", REFUSED)
