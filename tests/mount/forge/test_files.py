"""Issues, patches, checks and the policy as files, with the programs that people use on them."""

import itertools
import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.forge.gits import commit, git, make, run
from tests.support.mount.clusters import Cluster
from tests.support.mount.forking.confinement import IS_HIDDEN
from tests.support.mount.mounting import Mount

WRITER, READER = 4711, 4712
RULE = '[[rules]]\nrefs = "refs/heads/main"\napprovals = 1\nchecks = ["ci/tests"]\n'
_numbers = itertools.count(1)


def sh(directory: Path, script: str, uid: int = 0, shell: str = "bash") -> str:
    """What the script printed. It must succeed."""
    done = run(directory, shell, "-ec", script, uid=uid)
    assert done.returncode == 0, (script, done.stdout)
    return done.stdout.decode()


def why(directory: Path, script: str, uid: int = 0) -> str:
    """The reason for which the script fails."""
    assert run(directory, "bash", "-c", script, uid=uid).returncode, script
    return sh(directory, "cat error", uid)


def comments(item: Path) -> dict[str, str]:
    return {path.name: path.read_bytes().decode() for path in (item / "comments").iterdir()}


@pytest.fixture
def top(mount: Mount) -> Path:
    name = f"files{next(_numbers)}"
    mount.aspen("forge", "create", name, "--writer", str(WRITER))
    return mount.mountpoint / "forge" / name


@pytest.fixture
def issue(top: Path) -> Path:
    sh(top, r"printf '# It crashes!\n\none\n' > issues/NEW", WRITER)
    return top / "issues/1"


def propose(top: Path, work: Path) -> Path:
    git(make(work), "push", "-q", f"{top}.git", "main")
    commit(work, "g", "first\n")
    git(work, "push", "-q", f"{top}.git", "HEAD:refs/for/main")
    return top / "patches/1"


def test_an_issue_from_opening_to_closing(top: Path, issue: Path) -> None:
    sh(top, "{ echo Second; true >&2; echo more; } > issues/any.md; touch issues/NEW", READER)
    assert sorted(os.listdir(top / "issues")) == ["1-it-crashes", "2-second", "NEW"]
    assert sh(top, "cat issues/last/{title,body.md,author}", WRITER) == f"It crashes!\none\n{WRITER}\n"
    assert sh(top, "cat issues/last/body.md", READER) == "more\n"
    sh(issue, "touch labels/{a,b,a} assignees/bin; rm labels/a; mv labels/b labels/bug", WRITER)
    sh(issue, "echo Größer > title; echo closed | tee state", WRITER)
    assert sh(top / "issues/1-it-crashes", "echo labels/* assignees/*") == "labels/bug assignees/bin\n"
    assert sh(top, "grep -rx closed issues") == "issues/1-größer/state:closed\n"
    actions = [json.loads(line)["action"] for line in (issue / "events.jsonl").read_text().splitlines()]
    assert actions[-2:] == ["retitled", "closed"]
    assert not (top / "patches/1").exists()


def test_each_way_of_writing_makes_one_comment(issue: Path) -> None:
    scripts = (
        r"printf 'a\nb\n' > comments/new",
        "{ echo a; /bin/echo b; } >> comments/new",
        "exec 3> comments/new; echo a >&3; echo b >&3",
        r"printf '\357\273\277a\r\nb\r\n' | tee comments/windows > /dev/null",
        f"cp comments/0001-{READER}.md comments/copy.md",
        r"printf 'a\nb\n' > comments/.x; mv comments/.x comments/x",
        r"echo swap > comments/.x.swp; echo a > comments/x; printf 'a\nb\n' > comments/x; rm comments/.x.swp",
    )[: -1 if IS_HIDDEN else None]  # each save of a hidden editor makes a comment
    for count, (shell, script) in enumerate(itertools.product(("bash", "sh"), scripts), 1):
        sh(issue, script, READER, shell)
        assert comments(issue) == {f"{at + 1:04}-{READER}.md": "a\nb\n" for at in range(count)}, script


def test_each_way_of_editing_is_committed(issue: Path) -> None:
    sh(issue, "echo one > comments/new", WRITER)
    for name in ("body.md", f"comments/0001-{WRITER}.md"):
        for script, text in (
            ("echo two >> $f", "one\ntwo\n"),
            ("sed -i 1d $f", "two\n"),
            ("mv $f $f~; tr w o < $f~ > $f; rm $f~", "too\n"),
            ("truncate -s 2 $f", "to"),
            (": > $f; echo x >> $f", "x\n"),
            ("exec 3>> $f; echo y >> $f; echo z >&3; exec 3>&-", "x\ny\nz\n"),
        ):
            assert sh(issue, f"f={name}; {script}; cat $f", WRITER) == text, script
    assert len(comments(issue)) == 1


def test_a_refused_change_fails_the_command_and_has_a_reason(top: Path, issue: Path) -> None:
    sh(issue, "echo mine > comments/new; touch labels/bug", WRITER)
    for script, uid, reason in (
        ("echo x > body.md", READER, "only the author"),
        ("sed -i s/It/x/ title", READER, "only the author"),
        ("echo x > comments/0001-*", READER, "only the author"),
        ("rm labels/bug", READER, "writer"),
        ("echo x > ../../policy.toml", WRITER, "admin"),
        ("printf done > state", WRITER, "open, closed"),
        ("echo closed > stat", WRITER, "only the existing files"),
        ("echo > title", WRITER, "empty"),
        (r"printf 'fine\ncaf\351\n' > body.md", WRITER, "UTF-8"),
        ("seq 20000 > body.md", WRITER, "can have at most"),
        (r"touch labels/$'\xff'", WRITER, "UTF-8"),
        ("echo x > .mine; mkdir ../new", WRITER, "issues/NEW"),
    ):
        assert reason in why(issue, script, uid), script
    assert (
        sh(issue, "cat title state body.md comments/* error; ls labels")
        == "It crashes!\nopen\none\nmine\nbug\n"
    )
    assert not (issue / ".mine").exists()
    assert "colour" in why(top, "sed -i '1i colour = 1' policy.toml")
    assert sh(issue, "echo closed > state; cat error") == ""


def test_a_change_since_open_is_not_overwritten(issue: Path) -> None:
    assert "has changed" in why(issue, "exec 3> title; echo theirs > title; echo mine >&3")
    script = "exec 3< body.md; echo theirs | tee body.md; echo mine > x.tmp; mv x.tmp body.md"
    assert "has changed" in why(issue, script)
    assert sh(issue, "cat title body.md x.tmp") == "theirs\ntheirs\nmine\n"


def test_a_patch_is_reviewed_checked_and_merged(mount: Mount, top: Path) -> None:
    patch = propose(top, work := mount.base / top.name)
    sh(top, f"echo '{RULE}' >> policy.toml")
    assert "approval" in why(patch, "echo merge > ctl", WRITER)
    with (patch / "reviews/me/verdict").open("wb", 0) as verdict, (patch / "ctl").open("wb", 0) as control:
        head = commit(work, "h", "second\n")
        git(work, "push", "-q", f"{top}.git", "HEAD:refs/for/main")
        for file, word in ((verdict, b"approve\n"), (control, b"merge\n")):
            with pytest.raises(OSError, match="Stale"):
                file.write(word)
    assert sh(patch, "cat base head tree/h revisions/1/commit/tree/g") == f"main\n{head}\nsecond\nfirst\n"
    assert sh(patch, "cat diff").strip() == git(work, "diff", "HEAD~2")
    assert "h: second" in sh(patch, "cat revisions/2/range-diff")
    assert sh(patch, "echo approve > reviews/me/verdict; cat reviews/*/*", WRITER) == f"{head}\napprove\n"
    assert "reviews/me" in why(patch, f"echo withdraw > reviews/{WRITER}/verdict")
    assert "ci/tests" in why(patch, "echo merge > ctl", WRITER)
    assert "reporters" in why(patch, "echo success > checks/ci%2Ftests", READER)
    sh(patch, "echo pending > checks/ci%2Ftests; echo success https://ci.example/1 all 9 > checks/ci%2Ftests")
    assert sh(patch, "cat checks/* status") == "success https://ci.example/1 all 9\nready\n"
    assert "may not" in why(patch, "echo merge > ctl", READER)
    assert sh(patch, "{ printf merge; echo; } > ctl; cat state ../../HEAD/h", WRITER) == "merged\nsecond\n"
    assert sh(top, "grep -m1 refs/heads/main reflog | cut -f2,6") == f"{WRITER}\t{head}\n"
    sh(top, "grep -r second")


def test_hosts_see_each_others_changes_at_once() -> None:
    with Cluster(3) as cluster:
        cluster.start()[1].aspen("forge", "create", "demo")
        one, two, three = tops = [node.mountpoint / "forge/demo" for node in cluster]
        assert sh(two, "echo branches/* patches/*") == "branches/* patches/*\n"
        propose(one, work := cluster[1].base / "work")
        assert (three / "commits" / git(work, "rev-parse", "HEAD") / "tree/g").read_text() == "first\n"
        assert sh(two, "echo branches/* patches/*") == "branches/main patches/1-g-first\n"

        edit = "sed -i '$a x' body.md 2> /dev/null && echo x"
        script = f"for n in 1 2 3 4; do echo $n > comments/new; {edit}; done; true"
        sh(one, "echo old > patches/1/body.md; : > patches/1/body.md; echo start >> patches/1/body.md")
        with ThreadPoolExecutor() as pool:
            saved = "".join(pool.map(lambda top: sh(top / "patches/1", script), tops))
        assert saved
        for top in tops:
            assert len(comments(top / "patches/1")) == 12
            assert (top / "patches/1/body.md").read_text() == "start\n" + saved

        sh(two, "echo merge > patches/1/ctl")
        assert sh(three, "cat HEAD/g patches/1/state", READER) == "first\nmerged\n"
        sh(one, "sed -i 's/^readers.*/readers = []/' policy.toml")
        assert b"Permission denied" in run(three, "ls", "commits", uid=READER).stdout
