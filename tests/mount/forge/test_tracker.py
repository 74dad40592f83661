"""`aspen issue|patch|review` and `aspen forge policy|check|reflog` with real git; races of three mounts."""

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from click.shell_completion import ShellComplete

from aspenfs import errors
from aspenfs.cli.aspen import aspen
from tests.support.forge.gits import commit, git, make, refused, run
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.commanding import says
from tests.support.mount.mounting import Mount

ANN, BOB = 41234, 42345
POLICY = f"""readers = ["*"]
writers = [{ANN}, {BOB}]
admins = []
[[rules]]
refs = "refs/heads/main"
approvals = 1
"""


def test_an_assignee_that_the_host_does_not_know_is_refused(mount: Mount) -> None:
    says(mount, "forge create assigned")
    assert "rooot is not known" in says(mount, "issue create assigned Broken --assignee rooot", code=1)
    assert says(mount, "issue create assigned Broken --assignee daemon") == "1\n"
    assert "rooot is not known" in says(mount, "issue assign assigned 1 root rooot", code=1)
    assert json.loads(says(mount, "issue assign assigned 1 @root --json"))["assignees"] == ["@root", "daemon"]


def test_an_issue_from_its_opening_to_its_end(mount: Mount) -> None:
    says(mount, "forge create tracked")
    body = "Grüße\r\n\x1b[2J".encode("utf-8-sig")
    assert says(mount, f"issue create tracked Broken -F - --as {ANN}", stdin=body) == "1\n"
    assert says(mount, "issue create tracked Other --label idea") == "2\n"
    for line in (
        "label tracked 1 bug ui",
        "label tracked 1 ui --remove",
        "assign tracked 1 daemon",
        "comment tracked 1 -m Sen",
        "comment tracked 1 -m Seen --replace 1",
    ):
        says(mount, f"issue {line}")
    assert "iconv" in says(mount, "issue comment tracked 1 -F -", stdin=b"caf\xe9", code=1)
    assert "must be valid UTF-8" in says(mount, "issue comment tracked 1 -m caf\udce9", code=1)
    assert "has changed" in says(mount, "issue edit tracked 1 --title New --if-title Old", code=3)
    assert "neither its author" in says(mount, f"issue close tracked 1 --as {BOB}", code=1)
    assert "see issue 1" in says(mount, "patch close tracked 1", code=1)
    assert "--before 2" in says(mount, "issue list tracked --limit 1")
    assert says(mount, f"issue close tracked 1 --as {ANN}") == "issue 1: closed\n"
    shown = says(mount, "issue show tracked 1")
    assert "    Grüße\n    \\x1b[2J\n" in shown
    assert "root wrote comment 1 (edited)\n    Seen\n" in shown
    [item] = json.loads(says(mount, "issue list tracked --state all --assignee daemon --json"))
    assert (item["author"], item["labels"], item["comment_count"]) == (str(ANN), ["bug"], 1)
    shell, start = ShellComplete(aspen, {}, "aspen", ""), ["--state-dir", str(mount.state), "issue"]
    for words, typed, offer in (("show", "tracke", "tracked"), ("reopen tracked", "", "1")):
        assert offer in [one.value for one in shell.get_completions([*start, *words.split()], typed)]
    assert says(mount, "issue reopen tracked 1 --as root") == "issue 1: open\n"
    assert "has no user" in says(mount, "issue show tracked 1 --as no-such-user", code=1)
    says(mount, f"forge set tracked --reader {ANN}")
    assert "not a reader" in says(mount, f"issue show tracked 1 --as {BOB}", code=1)


def test_a_patch_from_its_push_by_path_to_its_merge(mount: Mount) -> None:
    bare = says(mount, f"forge create reviewed --writer {ANN}").strip()
    work = make(mount.base / "reviewed", uid=ANN)
    git(work, "push", bare, "main", uid=ANN)
    policy = f'{POLICY}checks = ["tests"]\n'.encode()
    assert "admin" in says(mount, f"forge policy reviewed - --as {ANN}", stdin=policy, code=1)
    says(mount, "forge policy reviewed -", stdin=policy)
    assert "approvals: 1; checks: tests" in says(mount, "forge set reviewed --protect main")
    assert json.loads(says(mount, "forge policy reviewed --json"))["rules"][0]["checks"] == ["tests"]
    heads = []
    for number, ref in enumerate(("main/topic", "main", "main%patch=1,title=Add+g")):
        heads.append(commit(work, "g", f"{number}\n", uid=ANN))
        git(work, "push", bare, f"HEAD:refs/for/{ref}", uid=ANN)
    refused(work, "push", bare, "main", uid=ANN)
    assert run(work, "rm", "-f", f"{bare}/refs/patches/1/1", uid=ANN).returncode
    git(work, "push", bare, ":refs/patches/1/1", uid=ANN)  # which does nothing
    listed = git(work, "ls-remote", bare, "refs/patches/*", "refs/for/*", uid=ANN)
    assert listed.split()[::2] == [*heads, heads[-1]]
    assert says(mount, "patch diff reviewed 1 --revision 2").endswith("\n+1\n")
    assert json.loads(says(mount, "patch diff reviewed 1 --json"))["diff"].endswith("\n+2\n")
    assert "revisions 1 to 3" in says(mount, "patch diff reviewed 1 --revision 4", code=1)
    assert "does not count" in says(mount, f"review approve reviewed 1 --as {ANN}")
    says(mount, f"review approve reviewed 1 --as {BOB} --head {heads[0]}", code=3)
    says(mount, f"review approve reviewed 1 --as {BOB} --head {heads[-1]} -m Good")
    assert [one["counts"] for one in json.loads(says(mount, "review list reviewed 1 --json"))] == [
        False,
        True,
    ]
    assert f"{heads[-1][:12]}  yes" in says(mount, "review list reviewed 1").splitlines()[2]
    assert "check tests: no result" in says(mount, "patch merge reviewed 1", code=1)
    says(mount, "forge check reviewed refs/patches/1/head tests success")
    assert json.loads(says(mount, f"forge check reviewed {heads[-1]} --json"))[0]["state"] == "success"
    says(mount, f"patch merge reviewed 1 --method squash --as {ANN}")
    assert git(Path(bare), "log", "--format=%s", "main") == "Add g (#1)\nf: 0"
    newest, oldest = json.loads(says(mount, "forge reflog reviewed main --json"))
    assert (newest["uid"], newest["old"]) == (ANN, oldest["new"])
    assert f"main  {newest['old'][:12]}  {newest['new'][:12]}" in says(mount, "forge reflog reviewed main")
    assert f"merged (commit: {newest['new'][:12]})" in says(mount, "patch show reviewed 1")
    for ref in git(Path(bare), "for-each-ref", "--format=%(refname)", "refs/patches/1/").split():
        Path(bare, ref).unlink()
    says(mount, "forge gc reviewed --prune now --force")
    refused(Path(bare), "cat-file", "-e", heads[0])


@pytest.fixture(scope="module")
def shared_three() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        yield cluster.start()


@pytest.fixture
def three(shared_three: Cluster) -> Cluster:
    shared_three.extend()
    return shared_three


def on_all(cluster: Cluster, work: Callable[[Node], Any]) -> list[Any]:
    with ThreadPoolExecutor(len(cluster)) as pool:
        return list(pool.map(work, cluster))


def call(node: Node, method: str, name: str, **params: Any) -> Any:
    return node.call(f"tracker.{method}", timeout_s=90, name=name, **params)


def test_three_hosts_open_comment_and_edit_at_once(three: Cluster) -> None:
    says(three[1], "forge create busy")
    call(three[2], "open", "busy", title="first")

    def retitle(node: Node) -> str | None:
        try:
            call(node, "edit", "busy", number=1, title=repr(node), expected={"title": "first"})
        except errors.Stale:
            return None
        return repr(node)

    def work(node: Node) -> None:
        for text in (f"{node.number}-{count}" for count in range(8)):
            issues[call(node, "open", "busy", title=text)["number"]] = text
            comments[call(node, "comment", "busy", number=1, text=text)["number"]] = text
            call(node, "label", "busy", number=1, add=[text])

    [winner] = filter(None, on_all(three, retitle))
    issues, comments = {1: winner}, dict[int, str]()
    on_all(three, work)
    assert (sorted(issues), sorted(comments)) == (list(range(1, 26)), list(range(1, 25)))
    for node in three:
        assert {
            one["number"]: one["title"] for one in json.loads(says(node, "issue list busy --json"))
        } == issues
        first = json.loads(says(node, "issue show busy 1 --json"))
        assert {one["number"]: one["text"] for one in first["timeline"] if "text" in one} == comments
        assert first["labels"] == sorted(comments.values())


def test_three_hosts_push_and_merge_the_same_patches_at_once(three: Cluster) -> None:
    bare = Path(says(three[1], "forge create merged").strip())
    git(make(three[1].base / "first"), "push", str(bare), "main")
    call(three[2], "policy", "merged", text=POLICY)

    def propose(node: Node) -> None:
        git(node.base, "clone", "--no-local", str(node.mountpoint / "forge/merged.git"))
        commit(node.base / "merged", f"n{node.number}", "new")
        git(node.base / "merged", "push", "origin", "HEAD:refs/for/main")

    def merge(node: Node) -> None:
        for number in (node.number, node.number % 3 + 1):
            try:
                outcomes.append(call(node, "merge", "merged", number=number)["number"])
            except errors.InvalidArgument as error:
                outcomes.append(str(error))

    outcomes: list[int | str] = []
    on_all(three, propose)
    on_all(
        three,
        lambda node: call(node, "review", "merged", number=node.number, verdict="approve", user=f"{BOB}"),
    )
    on_all(three, merge)
    assert set(outcomes) == {1, 2, 3, *(f"patch {number} is merged" for number in (1, 2, 3))}
    assert git(bare, "ls-tree", "--name-only", "main").split() == ["f", "n1", "n2", "n3"]
    assert git(bare, "rev-list", "--count", "--merges", "main") == "2"
    git(bare, "fsck", "--full")


def test_the_diff_of_an_unrelated_history_has_all_of_it(mount: Mount, tmp_path: Path) -> None:
    bare, other = says(mount, "forge create unrelated").strip(), make(tmp_path / "other", name="early")
    git(make(tmp_path / "work"), "push", bare, "main")
    commit(other, "late", "x")
    git(other, "push", bare, "HEAD:refs/for/main")
    assert "+++ b/early" in says(mount, "patch diff unrelated 1")
