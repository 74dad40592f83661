"""A deleted repository returns from a backup by the printed command, with its policy."""

import json
import shlex

import pytest
from click.testing import CliRunner

from aspenfs.cli.aspen import aspen
from aspenfs.features.forge.cli import remotes
from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster

SMALL_LOG = True
pytestmark = pytest.mark.mount
POLICY = b"""
readers = ["ann", "bob"]
writers = ["www-data"]
admins = []
[[rules]]
refs = "refs/heads/*"
approvals = 1
"""


@pytest.fixture(scope="module")
def node():
    with Cluster(1) as cluster:
        open_secrets(cluster.start())
        yield cluster[1]


def settings(node, name):
    shown = node.call("forge.show", name=name)
    fields = "readers writers admins rules description fsck keep_unreachable_s branch branches kind"
    return {field: shown[field] for field in fields.split()}


def delete_and_extract(node, name, directory):
    """Returns what the extraction says, and its commands."""
    backup = str(directory / "backup")
    node.aspen("backup", backup)
    node.aspen("forge", "delete", name, "--yes")
    folder = name.partition("/")[0]
    done = node.run("aspen", "restore", backup, "--path", f"forge/{folder}", "--to", f"{directory}/it's here")
    said = done.stderr.decode()
    return said, [shlex.split(line)[1:] for line in said.splitlines() if line.startswith("    aspen ")]


def test_the_printed_import_applies_the_policy_and_nobody_reads_before(node, tmp_path, monkeypatch):
    options = "--description=Ann's app", "--fsck=strict", "--keep-unreachable=now"
    node.aspen("forge", "create", "team/app", *options)
    node.sh(f"""
        git init -q -b trunk {tmp_path}/work; cd {tmp_path}/work
        git -c user.name=a -c user.email=a@example.net commit -q --allow-empty -m first
        git push -q {node.mountpoint}/forge/team/app.git trunk trunk:stable
    """)
    node.aspen("issue", "create", "team/app", "Login fails", "-m", "Since Monday.")
    node.aspen("secrets", "write", "identity/entity", "name=bob")
    node.aspen("forge", "policy", "team/app", "-", stdin=POLICY)
    node.aspen("secrets", "delete", "identity/entity/name/bob")  # a later bob must gain nothing
    before = settings(node, "team/app")
    said, (command,) = delete_and_extract(node, "team/app", tmp_path)
    assert "not in the copy of team/app: issues (1), the reflog" in said

    readers_meanwhile = []
    fetch = remotes._fetch

    def fetch_and_look(*arguments):
        fetch(*arguments)
        readers_meanwhile.append(list(settings(node, "team/app")["readers"]))

    monkeypatch.setattr(remotes, "_fetch", fetch_and_look)
    done = CliRunner().invoke(aspen, ["--state-dir", str(node.state), *command])
    assert done.exit_code == 0, done.output
    assert readers_meanwhile == [[]]
    assert settings(node, "team/app") == before

    plain = *command[:3], "other"
    assert "approvals" in node.refused(*plain, "--policy", "-", stdin=POLICY.replace(b"1", b"-1"))
    assert "without --policy" in json.loads(node.aspen(*plain, "--json"))["report"][0]
    assert not settings(node, "other")["rules"]


def test_the_printed_commands_give_a_pijul_repository_its_policy(node, tmp_path):
    node.aspen("forge", "create", "lab/notes", "--pijul", "--reader", "ann")
    before = settings(node, "lab/notes")
    for command in delete_and_extract(node, "lab/notes", tmp_path)[1]:
        node.aspen(*command)
    assert settings(node, "lab/notes") == before
