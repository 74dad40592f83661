"""What `aspen changes --undo` and `aspen kv rollback` print for pasting, and where they print no command."""

import json
import time

import pytest

from aspenfs.client.connection import ControlClient
from aspenfs.host.state_directory.paths import choose_socket
from aspenfs.stored.changes import SAVE_NS
from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.users import acting_as
from tests.support.waiting import DEADLINE_S, pause
from tools.harness.fixtures import Loopback

SMALL_LOG = True
NOBODY = 65534


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, network=Loopback(1)) as cluster:
        open_secrets(cluster.start())
        yield cluster


@pytest.fixture
def node(cluster):
    cluster.extend()
    return cluster[1]


def listed(node, path):
    return [json.loads(line) for line in node.sh(f"aspen changes {path} --json").splitlines()]


@pytest.mark.parametrize("path", ["secrets/secret/hostile", "kv/nothing"])
def test_a_list_that_ends_without_an_undo_ends_with_a_command_that_fails(node, path):
    node.sh("mkdir -p secrets/secret/hostile; cd $_; echo v > a; mv a 'x$(touch ran)'; rm x*; echo v > a")
    node.sh("rm 'secrets/.metadata/secret/hostile/x$(touch ran)'")
    said = node.sh(f"cd files; ! aspen changes {path} --undo | tail -n 1 | sh 2>&1; ls")
    assert said == "no command undoes the last line\n"


def test_the_line_says_what_its_undo_deletes(node):
    node.sh("echo 1 > kv/new; echo 1 > secrets/secret/new")
    for path in ("kv/new", "secrets/secret/new"):
        _, row, command = node.sh(f"aspen changes {path} --undo").splitlines()
        assert row.endswith("; undo deletes it")
        assert node.sh(command).startswith("deleted")


def test_a_secret_that_was_moved_into_the_listed_path_has_no_command(node):
    node.sh("cd secrets/secret; mkdir -p from/d to; echo v | tee from/a from/d/b; mv from/a from/d to/")
    lines = listed(node, "secrets/secret/to")
    assert [line["undo"] for line in lines] == [None, None]
    assert all("aspen secrets history" in line["undo_note"] for line in lines)


@pytest.mark.parametrize("path", ["kv/edited", "secrets/secret/edited"])
def test_the_own_commands_of_lines_go_back_step_by_step(node, path):
    node.sh(f"for n in 1 2 3 4 typo; do echo $n > {path}; done")
    _, series, typo = listed(node, path)
    node.sh(f"! {series['undo']}")
    assert node.sh(f"{typo['undo']} >&2; cat {path}; {series['undo']} >&2; cat {path}") == "4\n1\n"


def test_a_user_gets_no_command_that_deletes_a_key_whose_removal_is_hidden(node):
    node.sh("mkdir -p kv/swap/etc; echo 1 > kv/swap/etc/conf")
    since_ns = time.time_ns()
    node.sh("cd kv/swap; mkdir next; echo 2 > next/conf; mv etc old; mv next etc")
    with (
        acting_as(NOBODY),
        ControlClient(str(choose_socket({}, NOBODY, str(node.state))), timeout_s=DEADLINE_S) as client,
    ):
        (line,) = filter(None, client.stream("changes.list", path="kv/swap/etc", since_ns=since_ns))
    assert (line["action"], line["undo"], line["undo_burst"]) == ("created", None, None)


def test_a_key_that_was_moved_from_an_unlisted_name_says_so_and_has_no_command_that_deletes_it(node):
    node.sh("mkdir -p kv/mv/test kv/mv/live; cd kv/mv; echo 1 > live/host; echo 2 | tee test/host test/debug")
    pause(SAVE_NS / 10**9)  # a key that is renamed sooner counts as the temporary file of a save
    since_ns = time.time_ns()
    node.sh("cd kv/mv; mv test/* live/; echo 3 > live/.new; mv live/.new live/saved")
    with (
        acting_as(NOBODY),  # who may not read the earlier values of renamed keys
        ControlClient(str(choose_socket({}, NOBODY, str(node.state))), timeout_s=DEADLINE_S) as client,
    ):
        users_lines = list(filter(None, client.stream("changes.list", path="kv/mv", since_ns=since_ns)))
    for debug, host, saved in (users_lines, listed(node, "kv/mv/live")[1:]):
        assert [is_renamed(line) for line in (debug, host, saved)] == [True, True, False]
        assert [bool(line["undo"]) for line in (debug, host, saved)] == [False, True, True]
    *_, rename = (line for line in listed(node, "kv/mv") if line["path"] == "kv/mv/test/debug")
    assert node.sh(f"({rename['undo']}) >&2; ls kv/mv/*/debug") == "kv/mv/test/debug\n"


def is_renamed(line):
    return "renamed from another key" in line["detail"]


def test_a_rollback_to_a_time_prints_the_command_that_deletes_newer_keys(node):
    moment = node.sh("mkdir kv/timed; echo good > kv/timed/a; date +%s.%N").strip()
    node.sh("echo bad | tee kv/timed/a kv/timed/b")
    command = node.sh(f"aspen kv rollback timed/ --to @{moment} 2>&1").splitlines()[-1]
    node.sh(command)
    node.sh("! cat kv/timed/b")
    assert node.sh("cat kv/timed/a") == "good\n"


def test_a_revision_within_a_save_gets_the_command_for_its_start(node):
    node.sh("mkdir kv/saved; cd kv/saved; echo good > conf; sed -i s/good/bad/ conf")
    revision = listed(node, "kv/saved/conf")[-1]["detail"].removeprefix("revision ")
    said = node.sh(f"aspen kv rollback saved/ --before {revision} --dry-run 2>&1")
    warning, command, *_ = said.splitlines()
    assert "within a save" in warning
    assert node.sh(f"{command} >&2; grep -r '' kv/saved") == "kv/saved/conf:good\n"


def test_a_compaction_does_not_make_a_temporary_file_a_rename(node):
    node.sh("mkdir kv/spared; cd kv/spared; echo good > conf; sed -i s/good/bad/ conf")
    node.sh("echo 1 > kv/newest; aspen kv history --erase newest")
    command = listed(node, "kv/spared")[-1]["undo"]
    assert node.sh(f"({command}) >&2; grep -r '' kv/spared") == "kv/spared/conf:good\n"
