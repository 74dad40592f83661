"""The manual's purge of a password, and the commands that remove and restore rules."""

import json
import re

import pytest

from tests.support.forge.gits import commit, git, make, refused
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


def test_the_manuals_procedure_purges_a_password_and_gc_names_what_keeps_it(node):
    section = (ROOT / "docs/git.md").read_text().partition("## Purge a leaked password")[2]
    section = section.replace("/mnt/aspen", str(node.mountpoint)).replace("team/app", "leaky")
    rewrite, delete_refs = re.findall(r"(?s)```sh\n(.*?)```", section)[:2]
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

    printed = node.sh(f"set -e; exec 2>&1; cd {node.base}\n{rewrite}")
    assert shown_rules(node, re.search("aspen forge set .*", printed)[0]) == rules
    printed = node.sh("aspen forge gc leaky --prune now --force")
    assert re.findall(r"refs/patches/(\S+)", printed) == ["2/1", "2/head", "3/1", "3/head"]
    assert "kept by snapshots  merged-2\n" in printed

    loop, gc = delete_refs.strip().rsplit("\n", 1)
    node.sh(f"set -e; repository={bare}\n{loop}")
    node.aspen("snapshot", "create", "without-refs")
    printed = node.sh(gc)
    assert "kept by snapshots  merged-2 without-refs\n" in printed
    assert "refs/patches" not in printed
    refused(work, "--git-dir", bare, "cat-file", "-e", password)
    assert git(work, "ls-remote", bare, "refs/patches/1/head")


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
