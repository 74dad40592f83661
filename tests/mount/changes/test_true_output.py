"""What rollbacks say about other writers, and the times, counts and remarks that commands print."""

import json
import shlex
import time

import pytest

from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.terminal import on_terminal
from tests.support.mount.users import aspen_as
from tests.support.secrets.people import rule
from tools.harness.fixtures import Loopback

SMALL_LOG = True
NOBODY = 65534
AS_NOBODY = f"setpriv --reuid={NOBODY} --regid={NOBODY} --clear-groups"
NOBODYS_ASPEN = shlex.join(aspen_as(NOBODY))
NOW = "$(date +%s.%N)"


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, network=Loopback(1)) as cluster:
        open_secrets(cluster.start())
        yield cluster


@pytest.fixture
def node(cluster):
    cluster.extend()
    return cluster[1]


def stderr_of(node, command):
    return node.sh(f"{command} 2>&1 >/dev/null").splitlines()


def edited_by_two(node, top):
    """The owner edits two keys. Root edits one and removes one. Returns the time before."""
    node.sh(f"install -d -o {NOBODY} kv/{top}; cd kv/{top}; {AS_NOBODY} sh -c 'echo 1 | tee a b c'")
    moment = node.sh(f"echo @{NOW}").strip()
    node.sh(f"cd kv/{top}; {AS_NOBODY} sed -i s/1/2/ a b; echo root >> b; rm c")
    return moment


@pytest.mark.parametrize("option", ["--to", "--force --before"])
def test_a_rollback_of_keys_names_each_other_writer_with_the_way_back(node, option):
    top = option[-2:]
    command = f"{NOBODYS_ASPEN} kv rollback {top}/ {option} {edited_by_two(node, top)}"
    planned = [json.loads(line) for line in node.sh(f"{command} --dry-run --json").splitlines()]
    writers = [[change["writer"] for change in outcome["discarded"]] for outcome in planned]
    assert [len(labels) for labels in writers] == [0, 1, 1]
    lines = stderr_of(node, command)
    assert node.sh(f"cat kv/{top}/[abc]") == "1\n1\n1\n"
    at = lines.index(f"aspen: this has discarded changes by {writers[1][0]}. To bring them back, run:")
    assert "root on n1" in writers[1][0]
    node.sh("\n".join(lines[at + 1 : at + 3]))
    node.catch_up()
    assert node.sh(f"cat kv/{top}/*") == "1\n2\nroot\n"


def test_the_writer_of_a_value_that_the_caller_may_not_read_is_not_named(node):
    node.sh(f"install -d -o {NOBODY} kv/own; {AS_NOBODY} sh -c 'echo 1 > kv/own/a'")
    moment = node.sh(f"echo @{NOW}").strip()
    node.sh(f"cd kv/own; (umask 77; echo hidden > t); mv t a; {AS_NOBODY} sh -c 'echo 3 > t; mv -f t a'")
    assert stderr_of(node, f"{NOBODYS_ASPEN} kv rollback own/a --to {moment}") == []
    assert node.sh("cat kv/own/a") == "1\n"


def test_a_rollback_of_a_secret_names_each_other_writer_with_the_way_back(node):
    node.sh("aspen secrets put secret/two value=1; aspen secrets allow nobody secret/two --write")
    node.sh(f"{NOBODYS_ASPEN} secrets put secret/two value=2; aspen secrets put secret/two value=3")
    remark, command = stderr_of(node, "aspen secrets rollback secret/two --version 1")
    assert "discarded changes by nobody" in remark
    assert node.sh(f"{command} >&2; cat secrets/secret/two") == "2"
    outcome = json.loads(node.sh("aspen secrets rollback secret/two --version 1 --json"))
    assert [change["command"] for change in outcome["discarded"]] == [command.strip()]


@pytest.mark.parametrize("tree", ["kv", "secrets/secret"])
def test_an_undo_does_not_report_the_chosen_change_as_discarded(node, tree):
    path = f"{tree}/made"
    undos = []
    for writer, act in enumerate([f"echo 1 > {path}", f"echo 2 > {path}", f"rm {path}"], 1):
        node.sh(f"(echo {writer} > /proc/self/loginuid; {act})")
        undos.append(json.loads(node.sh(f"aspen changes {path} --json | tail -n 1"))["undo"])
    for undo in reversed(undos):
        assert stderr_of(node, undo) == []
    node.catch_up()
    node.sh(f"test ! -e {path}")


def test_a_deny_rule_binds_the_owners_rollback(node):
    moment = edited_by_two(node, "denied")
    node.aspen("secrets", "policy", "write", "closed", "-", stdin=rule("keys/denied/b", "deny").encode())
    node.aspen("secrets", "write", "auth/unix/users/nobody", f"uid={NOBODY}", "policies=closed")
    command = f"{NOBODYS_ASPEN} kv rollback denied/ --before {moment} --force"
    said = node.sh(f"! {command} 2>&1")
    assert "hidden from you" in said
    assert "ask root" in said
    node.sh(f"{command} --keep denied/b")
    assert node.sh("cat kv/denied/[abc]") == "1\n2\nroot\n1\n"


def test_a_time_is_printed_with_its_revision_and_a_bare_number_is_a_revision(node):
    moment = node.sh(f"echo 1 > kv/timed; echo @{NOW}; echo 2 > kv/timed").strip()
    (remark,) = stderr_of(node, f"TZ=UTC aspen kv rollback timed --before {moment} --dry-run")
    shown, _, revision = remark.partition(" UTC is just before revision ")
    assert shown == time.strftime("aspen: %Y-%m-%d %H:%M:%S", time.gmtime(float(moment[1:])))
    assert node.sh(f"aspen kv rollback timed --before {revision} >&2; cat kv/timed") == "1\n"
    assert "the newest revision is" in node.refused("kv", "rollback", "timed", "--before", "1700000000")
    assert node.run("aspen", "kv", "rollback", "timed", "--before", "soon", check=False).returncode == 2


@pytest.mark.parametrize("copy", ["cp -p", "rsync -a"])
def test_the_history_has_the_time_of_the_write_and_not_that_of_the_source(node, tmp_path, copy):
    key = copy[:2]
    node.sh(f"echo old > {tmp_path}/f; touch -d 2020-05-05 {tmp_path}/f")
    node.sh(f"echo 1 > kv/{key}; {copy} {tmp_path}/f kv/{key}; echo 3 > kv/{key}")
    history = f"aspen kv history {key}"
    listing = f"ls -l --time-style=long-iso .kv-history/{key}"
    said = node.sh(f"{history}; {history} --json; {listing}; aspen kv rollback {key}")
    assert "2020-05" not in said
    assert "restored" in said


def test_the_printed_commands_undo_a_move_onto_another_secret(node):
    node.sh("mkdir secrets/secret/pay; cd $_; echo live > key; echo test | tee moved > single")
    node.sh("cd secrets/secret/pay; sleep 2; mv moved key; mv single other")
    *_, first, second, rename = map(json.loads, node.sh("aspen changes secret/pay --json").splitlines())
    assert "`aspen secrets history secret/pay/other`" in rename["undo_note"]
    assert "aspen changes" in node.refused("secrets", "rollback", "secret/pay/moved")
    node.sh(f"{second['undo']}; {first['undo']}")
    assert node.sh("cd secrets/secret/pay; cat key moved") == "live\ntest\n"
    (move,) = (line["undo"] for line in (first, second) if line["action"] == "renamed")
    assert "changed again later" in node.sh(f"! {move}")


def test_a_deletion_by_prefix_prints_its_count_only_on_a_terminal(node):
    node.sh("mkdir kv/many; cd kv/many; echo 1 | tee a1 a2 b")
    assert on_terminal(node, "kv", "delete", "--prefix", "many/a").endswith("2 keys deleted\r\n")
    assert node.sh("aspen kv delete --prefix many/b 2>&1") == ""


def test_a_competing_group_shows_no_count_of_members_on_a_terminal(node):
    node.sh("aspen topic create t; aspen topic group create t pool")
    node.sh("aspen topic group create t split --mode partitioned")
    on_screen = on_terminal(node, "topic", "groups", "t").splitlines()
    assert [line.split()[3] for line in on_screen] == ["MEMBERS", "-", "0"]
    assert [line.split()[3] for line in node.sh("aspen topic groups t").splitlines()] == ["MEMBERS", "0", "0"]


def test_a_user_learns_that_only_root_may_ask_the_daemon(node):
    aspen = f"env -u ASPEN_STATE_DIR -u XDG_STATE_HOME HOME=/nonexistent {NOBODYS_ASPEN}"
    for command in "status", "trash list", "snapshot list", "hook list", "top -n1", "files keep":
        said = node.sh(f"{aspen} {command} 2>&1 || echo exit $?")
        assert said.startswith("aspen: only root may ask the daemon of the mount at ")
        assert "sudo" in said
        assert "start the daemon" not in said
        assert said.endswith("exit 4\n")
    assert json.loads(node.sh(f"{aspen} status --json || true"))["daemon"] is None
    assert node.sh(f"{aspen} --state-dir /nonexistent status || true").startswith("not running\n")


def test_a_forced_push_has_a_remark_and_a_field(node, tmp_path):
    node.aspen("forge", "create", "app")
    git = f"git -C {tmp_path} -c user.name=n -c user.email=n@example.net"
    push = f"{git} push -qf $PWD/forge/app.git HEAD:refs/heads/topic"
    node.sh(f"{git} init -q")
    for options in ("-m 1", "-m 2", "-m 3 --amend"):
        node.sh(f"{git} commit -q --allow-empty {options}; {push}")
    lines = [json.loads(line) for line in node.sh("aspen changes forge/app --json").splitlines()]
    assert [line["forced"] for line in lines] == [None, False, True]
    assert "forced" not in node.sh("aspen changes forge/app")
    (note,) = stderr_of(node, "aspen changes forge/app")
    assert note == f"note: the push of forge/app {lines[-1]['detail']} was forced"
    assert on_terminal(node, "changes", "forge/app").endswith(f"{lines[-1]['detail']}; forced\r\n")


@pytest.mark.parametrize("command", ["history --erase gone", "compact"])
def test_the_end_of_the_exact_undo_is_announced_and_refusals_name_the_reach(node, command):
    moment = node.sh(f"echo 1 > kv/gone; echo @{NOW}; echo 2 > kv/gone; echo 3 > kv/gone").strip()
    (remark,) = stderr_of(node, f"aspen kv {command}")
    assert "for any key" in remark
    for option in ("--before", "--to"):
        assert "an exact undo is possible from 20" in node.refused("kv", "rollback", "gone", option, moment)
