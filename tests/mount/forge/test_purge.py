"""The manual's purge of a password, and the commands that remove and restore rules."""

import json
import re

import pytest

from tests.support.forge.gits import commit, git, make, refused, run
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import ROOT

SMALL_LOG = True
MAIN = {"refs": "refs/heads/main"}
FULL = {
    "who": ["ann", "@ops"],
    "fast_forward": True,
    "approvals": 2,
    "reviewers": ["*"],
    "checks": ["it's a"],
}


@pytest.fixture(scope="module")
def node():
    with Cluster(1) as (node,):
        node.start("create")
        yield node


def shown_rules(node, command):
    return json.loads(node.sh(f"{command} --json"))["rules"]


class Purge:
    """The manual's steps for one repository. Each call is a new shell with the first step's definitions."""

    def __init__(self, node, name, search=""):
        page = (ROOT / "docs/purging-a-password.md").read_text()
        page = page.replace("/mnt/aspen", str(node.mountpoint)).replace("team/app", name)
        page = page.replace('"$1" log ', f'"$1" log {search} ')
        steps = re.findall(r"(?s)```sh\n(.*?)```", page)[:5]
        copy, self.rewrite, self.push, self.drop, self.destroy = steps
        self._node = node
        self._definitions = re.sub(r"(?m)^(mkdir|git clone) .*", "", copy)
        self.folder = node.base / f"{name}-home" / "purge"
        self.folder.parent.mkdir()
        node.sh(f"cd {self.folder.parent}\n{copy}")

    def __call__(self, script, check=True):
        return self._node.sh(f"exec 2>&1; cd {self.folder}\n{self._definitions}\n{script}", check=check)


def refs_of(work, bare):
    return dict(line.split()[::-1] for line in git(work, "ls-remote", "--refs", bare).splitlines())


def test_the_manuals_procedure_purges_a_password_and_gc_names_what_keeps_it(node):
    node.aspen("snapshot", "create", "empty")
    bare = node.sh("aspen forge create leaky").strip()
    work = make(node.base / "leaky")
    git(work, "push", bare, "main")
    for number, name in enumerate(("harmless", ".env", "later"), 1):
        commit(work, name, f"content {number}")
        git(work, "push", bare, "HEAD:refs/for/main")
        if name != "later":
            node.sh(f"aspen patch merge leaky {number}")
            node.aspen("snapshot", "create", f"merged-{number}")
    git(work, "tag", "-am", "One", "v1", "HEAD~")
    git(work, "push", bare, "v1")
    password = git(work, "rev-parse", "HEAD:.env")
    rules = shown_rules(node, "aspen forge set leaky --protect main --approvals 1 --check tests")

    purge = Purge(node, "leaky")
    printed = purge(purge.rewrite + purge.push)
    assert shown_rules(node, re.search("aspen forge set .*", printed)[0]) == rules
    printed = node.sh("aspen forge gc leaky --prune now --force")
    assert re.findall(r"refs/patches/(\S+)", printed) == ["2/1", "2/head", "3/1", "3/head"]
    assert "kept by snapshots  merged-2\n" in printed
    assert "may still hold a leaked password" in printed

    loop, gc, last_check = purge.drop.strip().rsplit("\n", 2)
    assert purge(last_check)
    purge(loop)
    node.aspen("snapshot", "create", "without-refs")
    printed = node.sh(gc)
    assert "kept by snapshots  merged-2 without-refs\n" in printed
    assert "refs/patches" not in printed
    refused(work, "--git-dir", bare, "cat-file", "-e", password)
    assert git(work, "ls-remote", bare, "refs/patches/1/head")
    assert not purge(last_check)
    assert purge.folder.stat().st_mode & 0o077 == 0
    purge(purge.destroy)
    assert not purge.folder.exists()


def test_a_purge_changes_only_what_follows_a_leak(node):
    bare = node.sh("aspen forge create signed").strip()
    work = make(node.base / "signed")
    key = node.base / "signing-key"
    run(work, "ssh-keygen", "-qt", "ed25519", "-N", "", "-f", str(key))
    for setting in ("gpg.format ssh", f"user.signingKey {key}", "commit.gpgSign true", "tag.gpgSign true"):
        git(work, "config", *setting.split())

    def branch(name, file):
        git(work, "checkout", "-q", "-b", name, "v1")
        return commit(work, file, name)

    commit(work, "f", "released")
    git(work, "tag", "-m", "One", "v1")
    merged_later = branch("side", "side")
    git(work, "tag", "-m", "Beside the leak", "v1.1")
    branch("proposed", "proposed")
    before_second_leak = branch("second", "second")
    commit(work, ".env", "leaked again")
    git(work, "checkout", "-q", "--orphan", "unrelated")
    git(work, "commit", "-qm", "The first commit leaks")
    git(work, "checkout", "-q", "main")
    commit(work, ".env", "leaked")
    git(work, "merge", "-q", "--no-edit", "side")
    git(work, "tag", "-m", "Two", "v2")
    git(work, "push", bare, "--tags", "main", "side", "second", "unrelated")
    git(work, "push", bare, "proposed:refs/for/main")
    node.sh("aspen forge set signed --protect main")
    before = refs_of(work, bare)

    purge = Purge(node, "signed")
    purge(purge.rewrite + purge.push + purge.drop)
    after = refs_of(work, bare)
    assert after.keys() == before.keys()
    changed = {ref.rpartition("/")[2] for ref in before if before[ref] != after[ref]}
    assert changed == {"main", "second", "unrelated", "v2"}
    kept = git(work, "--git-dir", bare, "rev-parse", "main^2", "second^", "main^^").split()
    assert kept == [merged_later, before_second_leak, git(work, "rev-parse", "v1^{}")]
    assert not git(work, "--git-dir", bare, "rev-list", "--all", "--full-history", "--", ".env")
    node.sh("aspen patch merge signed 1")
    assert node.sh("ls -A forge/signed/branches/main").split() == ["f", "proposed", "side"]


def test_a_revision_whose_base_was_purged_says_how_to_compare_it(node):
    bare = node.sh("aspen forge create revised").strip()
    work = make(node.base / "revised")
    commit(work, "f", "released")
    git(work, "branch", "proposed")
    commit(work, ".env", "leaked")
    git(work, "push", bare, "main")
    git(work, "checkout", "-q", "proposed")
    first = commit(work, "proposed", "one")
    git(work, "push", bare, "proposed:refs/for/main")
    node.sh("aspen forge set revised --protect main")
    purge = Purge(node, "revised")
    purge(purge.rewrite + purge.push + purge.drop)

    commit(work, "proposed", "two")
    git(work, "push", bare, "proposed:refs/for/main")
    assert "+two" in node.sh("aspen patch diff revised 1")
    refusal = node.sh("! aspen patch diff revised 1 --since 1 2>&1")
    assert f"fetch {first} and compare it with git" in refusal
    git(make(node.base / "reviewer"), "fetch", bare, first)


def test_a_file_that_is_older_than_the_leak_stays_in_the_earlier_commits(node):
    bare = node.sh("aspen forge create older").strip()
    work = make(node.base / "older")
    harmless = commit(work, ".env", "PORT=80")
    commit(work, ".env", "PASSWORD=hunter2")
    password = git(work, "rev-parse", "HEAD:.env")
    git(work, "push", bare, "main")
    node.sh("aspen forge set older --protect main")
    purge = Purge(node, "older", search="-S hunter2")
    purge(purge.rewrite + purge.push + purge.drop)
    assert git(work, "--git-dir", bare, "rev-parse", "main^") == harmless
    refused(work, "--git-dir", bare, "cat-file", "-e", password)


@pytest.mark.parametrize(
    ("name", "right", "wrong"),
    [("failing", "filter-branch --force", "no-such-command"), ("greedy", '"$file"\'', '"$file" f\'')],
)
def test_a_wrong_rewrite_is_not_pushed(node, name, right, wrong):
    bare = node.sh(f"aspen forge create {name}").strip()
    work = make(node.base / name)
    leaked = commit(work, ".env", "leaked")
    git(work, "push", bare, "main")
    purge = Purge(node, name)
    printed = purge("set +e\n" + purge.rewrite.replace(right, wrong) + purge.push, check=False)
    assert "do not push" in printed
    assert refs_of(work, bare) == {"refs/heads/main": leaked}


def test_a_purge_does_not_overwrite_a_push_that_came_meanwhile(node):
    bare = node.sh("aspen forge create busy").strip()
    work = make(node.base / "busy")
    commit(work, ".env", "leaked")
    git(work, "push", bare, "main")
    purge = Purge(node, "busy")
    late = commit(work, "f", "late")
    git(work, "push", bare, "main")
    assert "stale info" in purge("set +e\n" + purge.rewrite + purge.push, check=False)
    assert refs_of(work, bare) == {"refs/heads/main": late}


@pytest.mark.parametrize(
    ("name", "rules"),
    [("full", [FULL]), ("forcible", [{"who": ["ann"]}]), ("twofold", [FULL, {"approvals": 1}])],
)
def test_the_printed_command_restores_every_field_of_removed_rules(node, name, rules):
    node.call("forge.create", name=name, rules=[MAIN | rule for rule in rules])
    before = shown_rules(node, f"aspen forge show {name}")
    printed = node.run("aspen", "forge", "set", name, "--unprotect", "main").stderr.decode()
    for _ in range(2):
        assert shown_rules(node, printed.splitlines()[-1]) == before


def test_an_omitted_option_of_a_rule_keeps_its_value(node):
    node.call("forge.create", name="ruled", rules=[MAIN, MAIN | FULL])
    command = "aspen forge set ruled --protect main"
    assert shown_rules(node, f"{command} --approvals 1")[1] == MAIN | FULL | {"approvals": 1}
    assert shown_rules(node, f"{command} --check ''")[1] == MAIN | FULL | {"approvals": 1, "checks": []}
    assert "--protect" in node.refused("forge", "set", "ruled", "--approvals", "1")
    assert "JSON object" in node.sh("! aspen forge set ruled --add-rule main 2>&1")
