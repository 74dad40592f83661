"""Earlier values of keys: `aspen kv history`, `aspen kv rollback` and `.kv-history/`, for all users."""

import errno
import json
import os
import re
import shlex
import subprocess
import sys
import time
from contextlib import closing, contextmanager, suppress

import pytest

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.features.kv.cli.kv import last_values
from aspenfs.host.state_directory.paths import choose_socket
from aspenfs.limits import MIB
from aspenfs.state_machine.types import prefix_end
from tests.support.mount import users
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.sessions import sessions, type_in
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
OWNER, MEMBER, NOBODY, GROUP = 4001, 4002, 65534, 4100


@pytest.fixture(scope="module")
def shared():
    with Cluster(2, network=Loopback(2)) as cluster:
        cluster.start().wait_for(lambda: cluster[2].call("status")["feature_level"] >= 7)
        yield cluster


@pytest.fixture
def pair(shared):
    shared.extend()
    return shared


@contextmanager
def acting_as(uid):
    with users.acting_as(uid, [GROUP] if uid == MEMBER else []):
        yield


def connect(node, uid):
    with acting_as(uid):
        client = ControlClient(str(choose_socket({}, uid, str(node.state))), timeout_s=DEADLINE_S)
        client.call("lease.list")
    return client


def by_command(node, uid, key, end=None):
    with connect(node, uid) as client, suppress(errors.AccessDenied):
        return [record.value for record, _ in last_values(client, key, end or key + b"\0")]
    return []


def by_files(node, uid, path):
    directory, found = node.mountpoint / ".kv-history" / path, []
    for name in sorted(os.listdir(directory), key=int, reverse=True):
        with acting_as(uid), suppress(PermissionError, FileNotFoundError):
            found.append((directory / name).read_bytes())
    return found


def spare_all(node):
    node.call("kv.erase", start=b"none", end=b"none\0")


def test_the_manual_reads_and_erases_earlier_values(pair):
    shown = [one for one in sessions("docs/kv.md") if any("kv history" in command for command, _ in one)]
    type_in(pair[1], [("cd /mnt/aspen; mkdir kv/app\n", ""), *shown[0], *shown[1]])


def test_ten_values_outlast_compaction_and_come_back_on_another_host(pair):
    writer, reader = pair
    writer.sh("mkdir kv/ten; for n in $(seq 14); do echo $n > kv/ten/k; chmod 644 kv/ten/k; done")
    writer.sh("for n in $(seq 12); do touch kv/ten/k; done; rm -r kv/ten")
    wanted = [b"%d\n" % number for number in range(14, 4, -1)]
    for _ in range(2):
        assert by_command(reader, NOBODY, b"ten/k") == by_files(reader, NOBODY, "ten/k") == wanted
        spare_all(reader)
    listed = [json.loads(line) for line in reader.aspen("kv", "history", "--json", "ten/k").splitlines()]
    assert [one["state"] for one in listed] == ["deleted", *["replaced"] * 9]
    assert listed == list(
        map(json.loads, reader.aspen("kv", "history", "--json", "--prefix", "te").splitlines())
    )
    revision = listed[3]["mod_revision"]
    assert reader.aspen("kv", "get", "ten/k", "--revision", str(revision)) == b"11\n"
    assert "compacted" in reader.refused("kv", "ls", "--revision", str(revision))
    assert reader.sh("find . -path '*ten*'; grep -rs 11 kv/ten* || :; ls -a . kv | grep history || :") == ""
    with open(reader.mountpoint / f".kv-history/ten/k/{revision}", "rb", buffering=0) as file:
        reader.restart()
        assert file.read() == b"11\n"
    assert by_command(reader, NOBODY, b"ten/k") == by_files(reader, NOBODY, "ten/k") == wanted
    reader.sh(f"mkdir kv/ten; cp .kv-history/ten/k/{revision} kv/ten/k")
    assert writer.sh("stat -c %a kv/ten/k; cat kv/ten/k") == "644\n11\n"
    assert "Read-only" in reader.sh(f"(echo x > .kv-history/ten/k/{revision}) 2>&1", check=False)
    assert b"the same state" in writer.aspen("check", "--cluster")
    writer.aspen("kv", "compact")
    assert by_files(reader, 0, "ten/k") == [b"11\n"]


def test_a_key_that_is_a_directory_or_a_revision_has_its_own_values(pair):
    node = pair[1]
    revision = json.loads(node.aspen("kv", "put", "--json", "both", "old"))["revision"]
    for key, value in ("both", "new"), (f"both/{revision}", "below"), ("%/.kv-history", "odd"):
        node.aspen("kv", "put", key, value)
    assert by_files(node, NOBODY, "both/%value") == [b"new", b"old"]
    assert by_files(node, NOBODY, f"both/{revision}") == [b"below"]
    assert by_files(node, NOBODY, "%25/.kv-history") == [b"odd"]
    assert "no such key" in node.refused("kv", "history", "absent")
    assert not (node.mountpoint / ".kv-history/absent").exists()


EXCHANGE = (
    f"{shlex.quote(sys.executable)} -c "
    """'import ctypes; ctypes.CDLL(None).renameat2(-100, b"k", -100, b"new", 2)'"""
)
# What root does in a directory of its own, and the values of its key k that a member of GROUP may read.
CASES = {
    "public": ("echo 1 > k; echo 2 > k; rm k", "21"),
    "opened later": ("echo 1 > k; chmod 600 k; echo 2 > k; chmod 644 k", "2"),
    "closed later": ("echo 1 > k; echo 2 > k; chmod 600 k", ""),
    "closed and deleted": ("echo 1 > k; echo 2 > k; chmod 600 k; rm k", ""),
    "made again": ("(umask 77; echo 1 > k); rm k; echo 2 > k", "2"),
    "by its group": (f"echo 1 > k; chgrp {GROUP} k; chmod 640 k; echo 2 > k", "21"),
    "denied to its group": (f"echo 1 > k; chgrp {GROUP} k; chmod 604 k; echo 2 > k; chgrp 0 k", "2"),
    "directory of its group": (f"chgrp {GROUP} .; chmod 750 .; echo 1 > k; echo 2 > k", "21"),
    "directory opened later": ("chmod 700 .; echo 1 > k; echo 2 > k; chmod 755 .", "2"),
    "directory closed later": ("echo 1 > k; echo 2 > k; chmod 700 .", ""),
    "private directory removed": ('chmod 700 .; echo 1 > k; rm -r "$PWD"', ""),
    "renamed": ("echo 1 > k; echo 2 > k; mv k new", ""),
    "renamed and back in use": ("echo 1 > k; echo 2 > k; mv k new; echo 2 > k; echo 3 > k", "32"),
    "deleted and later renamed": ("echo 1 > k; rm k; echo 2 > k; mv k new; echo 3 > k", "31"),
    "directory renamed": ('echo 1 > k; mv "$PWD" "$PWD.2"; mkdir "$PWD"; echo 2 > "$PWD/k"', "2"),
    "directory moved by copying": (
        'echo 1 > k; truncate -s 1M a b; mv "$PWD" "$PWD.2"; chmod 700 "$PWD.2"',
        "",
    ),
    "large directory renamed": ('echo 1 > k; touch $(seq 70); mv "$PWD" "$PWD.2"; chmod 700 "$PWD.2"', ""),
    "moved out": ("echo 1 > k; echo 2 > k; mv k ../../files/moved; echo 3 > k", "3"),
    "directory moved out": ('echo 1 > k; mv "$PWD" ../../files/', ""),
    "exchanged": (f"echo 1 > k; echo 2 > new; {EXCHANGE}", "2"),
    "saved by editors": ("echo 1 > k; mv k k~; echo 2 > k; rm k~; sed -i.bak s/2/3/ k", "321"),
    "backup closed": ("echo 1 > k; mv k k.old; chmod 600 k.old; echo 2 > k", "2"),
    "backup renamed": ("echo 1 > k; mv k k.old; mv k.old new; echo 2 > k", "2"),
    "own directory removed": ("mkdir -m 700 k; echo 1 > k/%value; rm -r k; echo 2 > k", "2"),
}


def test_a_user_reads_only_what_it_could_read_then_and_can_read_now(pair):
    writer, reader = pair
    for name, (script, _) in CASES.items():
        writer.sh(f"mkdir 'kv/{name}'; cd 'kv/{name}'; {script}")
    wanted = {name: [f"{one}\n".encode() for one in readable] for name, (_, readable) in CASES.items()}
    for event in (reader.catch_up, lambda: spare_all(writer), reader.restart):
        event()
        assert {name: by_command(reader, MEMBER, f"{name}/k".encode()) for name in CASES} == wanted
        assert {name: by_files(reader, MEMBER, f"{name}/k") for name in CASES} == wanted
        assert all(by_files(reader, 0, f"{name}/k")[-1] == b"1\n" for name in CASES)
    with acting_as(MEMBER):
        assert not os.path.exists(reader.mountpoint / ".kv-history/private directory removed")
    with connect(reader, MEMBER) as client, pytest.raises(errors.AspenError, match="root"):
        client.call("kv.erase", start=b"public/k", end=b"public/k\0")


def test_a_held_directory_keeps_no_right_and_a_range_hides_temporary_names(pair):
    node = pair[1]
    node.sh(f"install -d -o {OWNER} kv/held; echo 1 > kv/held/k; sed -i s/1/2/ kv/held/k")
    with acting_as(NOBODY):
        held = os.open(node.mountpoint / ".kv-history/held/k", os.O_RDONLY)
    try:
        name = os.listdir(held)[0]
        pair[2].sh("chmod 600 kv/held/k")
        with acting_as(NOBODY), pytest.raises(OSError, match=os.strerror(errno.ESTALE)):
            os.open(name, os.O_RDONLY, dir_fd=held)
    finally:
        os.close(held)
    assert by_command(node, NOBODY, b"held/", prefix_end(b"held/")) == []
    assert by_command(node, OWNER, b"held/", prefix_end(b"held/")) == []
    node.sh("echo 3 > kv/held/gone; cp kv/held/gone kv/held/.k.swp; rm kv/held/gone kv/held/.k.swp")
    assert [by_command(node, uid, b"held/", b"held0") for uid in (NOBODY, OWNER)] == [[], [b"3\n"]]
    assert "no key with this prefix" in node.refused("kv", "history", "--erase", "--prefix", "kv/held/")
    node.aspen("kv", "history", "--erase", "--prefix", "held/")
    assert by_command(pair[2], 0, b"held/", prefix_end(b"held/")) == []


@pytest.mark.parametrize(
    ("name", "script"),
    [("k", "mv k new"), ("k", f"echo 2 > new; {EXCHANGE}"), ("new~", "cp new~ new; rm new~")],
    ids=["renamed", "exchanged", "copy"],
)
def test_a_read_or_watch_at_a_revision_follows_a_value_to_its_present_key(pair, request, name, script):
    node, folder = pair[1], f"at-{request.node.callspec.id}"
    key = f"{folder}/{name}".encode()
    revision = json.loads(node.aspen("kv", "put", "--json", key.decode(), "pin"))["revision"]
    node.sh(f"cd kv/{folder}; {script}")
    for mode, is_shown in ("644", True), ("600", False):
        node.sh(f"chmod {mode} kv/{folder}/new")
        with connect(node, NOBODY) as client:
            assert (client.get(key, revision=revision) is not None) == is_shown
            items = client.stream("kv.watch", start=key, end=key + b"\0", from_revision=revision)
            assert (next(one for one in items if one["events"])["revision"] == revision) == is_shown


def test_the_steps_of_an_open_file_are_one_value_through_a_restart_and_compaction(pair):
    node, path = pair[1], pair[1].mountpoint / "kv/steps"
    path.write_bytes(b"good")
    with open(path, "r+b", buffering=0) as file:
        for part in (b"g", b"a"):  # the first changes nothing
            file.write(part)
        file.truncate()
    with open(path, "ab", buffering=0) as file:
        for number in range(15):
            file.write(b".")
            if event := {0: node.restart, 3: lambda: pair[2].sh("chmod 664 kv/steps"), 6: node.crash}.get(
                number
            ):
                event()
        pair[2].aspen("kv", "put", "steps", "put")
        file.write(b"!")
    for _ in range(2):
        assert by_command(pair[2], NOBODY, b"steps") == [b"put!", b"put", b"ga" + b"." * 15, b"ga", b"good"]
        spare_all(node)


def rolled_back(node, uid, key, **params):
    with connect(node, uid) as client:
        items = filter(None, client.stream("kv.rollback", key=key.encode(), **params))
        return {one["name"].decode().rpartition("/")[2]: one["action"] for one in items}


LISTING = "cd kv/{}; find . -printf '%p %M %U %G %l\\n' | sort; grep -r '' . | sort"


def test_a_removed_folder_returns_as_it_was_on_another_host(pair):
    writer, reader = pair
    writer.sh(
        f"install -d -m 750 -g {GROUP} kv/tree; cd kv/tree; echo old > old; rm old; mkdir -m 700 sub;"
        f"echo 1 > sub/k; chown {OWNER} sub/k; ln -s sub/k link; : > empty; echo 1 > k; sed -i.bak s/1/2/ k"
    )
    before = writer.sh(LISTING.format("tree"))
    writer.sh("rm -r kv/tree")
    spare_all(writer)
    assert b"would restore tree/sub/k from revision" in reader.aspen("kv", "rollback", "-n", "tree")
    assert not (reader.mountpoint / "kv/tree").exists()
    assert b"skipped tree/old: it was deleted before" in reader.aspen("kv", "rollback", "tree")
    assert writer.sh(LISTING.format("tree")) == before
    assert "not empty" in reader.refused("kv", "rollback", "tree")
    writer.sh("rm -r kv/tree")
    reader.restart()
    assert b"mode of tree/ are no longer known" in reader.aspen("kv", "rollback", "tree/")
    assert writer.sh("stat -c %a kv/tree kv/tree/k") == "700\n644\n"


def check_going_back(node, *, is_compacted):
    node.sh("mkdir kv/at; cd kv/at; echo 1 | tee same edited copied busy removed early; rm early")
    then = node.sh("date -Ins").strip()
    node.sh(
        "cd kv/at; chmod 664 same; sed -i s/1/2/ edited; echo 3 >> edited; cp -a /etc/passwd copied;"
        "rm removed; echo 2 > new; for n in $(seq 2 14); do echo $n > busy; done"
    )
    if is_compacted:
        spare_all(node)
    lines = node.aspen("kv", "rollback", "at/", "--json", "--to", then, check=False).splitlines()
    assert {one["name"][3:]: one["action"] for one in map(json.loads, lines)} == {
        **dict.fromkeys(("edited", "copied", "removed"), "restored"),
        "same": "unchanged",
        "busy": "not kept" if is_compacted else "restored",
        "new": "skipped",
    }
    assert node.sh("cd kv/at; cat edited copied removed busy").split() == [
        "1",
        "1",
        "1",
        "14" if is_compacted else "1",
    ]
    if is_compacted:
        assert "1 of 6 entries cannot be rolled back" in node.refused("kv", "rollback", "at/", "--to", then)


def test_a_folder_goes_back_to_a_time_after_compaction(pair):
    check_going_back(pair[1], is_compacted=True)


def test_a_folder_goes_back_to_a_time_on_a_new_single_node():
    with Cluster(1, network=Loopback(1)) as cluster:
        check_going_back(cluster.start()[1], is_compacted=False)


def test_a_second_rollback_stops_at_an_undone_removal(pair):
    writer, reader = pair
    writer.sh(
        f"install -d -o {OWNER} kv/twice; cd kv/twice; for n in 1 2; do echo $n | tee k aside saved; done;"
        f"chown {OWNER} *; rm k; mv aside aside.bak; mv saved saved~; echo 2 > saved; rm saved~"
    )
    for name in ("k", "aside", "saved"):
        reader.aspen("kv", "rollback", f"twice/{name}")
    for event in (reader.catch_up, lambda: writer.sh("touch kv/twice/k"), lambda: spare_all(writer)):
        event()
        for uid, name in (OWNER, "k"), (0, "aside"):
            assert rolled_back(reader, uid, f"twice/{name}") == {name: "failed"}
    assert writer.sh("cd kv/twice; cat k aside saved").split() == ["2", "2", "1"]
    revision = re.search(rb"--revision (\d+)", reader.aspen("kv", "rollback", "twice/k", check=False))[1]
    assert writer.sh(f"cp .kv-history/twice/k/{int(revision)} kv/twice/k; cat kv/twice/k") == "1\n"
    assert rolled_back(reader, OWNER, "twice/k") == {"k": "restored"}


def test_a_key_that_was_created_empty_goes_back_to_that_or_is_named(pair):
    writer, reader = pair
    names = "filled appended replaced removed again"
    writer.sh(
        f"umask 0; mkdir kv/empty; cd kv/empty; echo 1 > again; rm again; : | tee {names} ../spared;"
        "echo 2 > ../older"
    )
    with open(writer.mountpoint / "kv/empty/open", "ab", buffering=0) as file:
        file.write(b"1")
        os.fsync(file)
        then_ns = time.time_ns()
        file.write(b"2")
    writer.sh(
        "cd kv/empty; echo 2 | tee filled removed again ../spared; echo 2 >> appended; mv ../older replaced;"
        "rm removed; cp -a /etc/passwd new"
    )
    wanted = dict.fromkeys(names.split(), "restored") | {"open": "not kept", "new": "skipped"}
    assert rolled_back(reader, OWNER, "empty/", to_ns=then_ns) == wanted
    assert writer.sh(f"cd kv/empty; cat {names} open") == "12"
    spare_all(writer)
    assert rolled_back(reader, 0, "spared", to_ns=then_ns) == {"spared": "not kept"}


def test_a_rollback_needs_the_rights_of_its_user_and_gives_no_value_new_readers(pair):
    node, began_ns = pair[1], time.time_ns()
    node.sh(
        f"install -d -o {OWNER} kv/own; cd kv/own; mkdir -m 700 sub; echo 1 | tee k sub/k; echo 2 > k;"
        f"chown -R {OWNER} .; rm -r sub; (umask 77; echo pin > opened); echo 2 > opened; chmod 666 opened;"
        "echo pin > moved; mv moved closed; chmod 600 closed"
    )
    assert rolled_back(node, NOBODY, "own/k") == {"k": "failed"}
    assert rolled_back(node, OWNER, "own/opened") == {"opened": "failed"}
    assert "closed" not in rolled_back(node, OWNER, "own/", to_ns=began_ns)
    for uid, key in (NOBODY, "own/sub/"), (OWNER, "own/moved"):
        with pytest.raises(errors.NotFound):
            rolled_back(node, uid, key)
    for uid, key in (OWNER, "k"), (OWNER, "sub"), (0, "opened"), (0, "moved"):
        assert [*rolled_back(node, uid, f"own/{key}").values()] == ["restored"]
    assert pair[2].sh("cd kv/own; cat k; stat -c %a:%u sub sub/k opened moved").split() == (
        ["1", f"700:{OWNER}", f"644:{OWNER}", "622:0", "600:0"]
    )


def test_a_rollback_names_the_unreadable_keys_only_to_the_user_who_has_removed_them(pair):
    node = pair[1]
    node.sh(
        f"install -d -o {OWNER} kv/mixed; cd kv/mixed; echo 1 | tee open closed gone;"
        "chmod 600 closed gone; rm gone"
    )
    first = node.call("status")["revision"] + 1
    subprocess.run(["rm", "-f", "open", "closed"], cwd=node.mountpoint / "kv/mixed", user=OWNER, check=True)
    outcomes = {"open": "restored", "closed": "failed"}
    assert rolled_back(node, OWNER, "mixed/", dry_run=True) == outcomes
    assert rolled_back(node, OWNER, "mixed/", first=first, last=node.call("status")["revision"]) == outcomes


def test_a_client_has_no_history_and_its_steps_count_once_at_any_member(pair):
    open_secrets(pair)
    with closing(ClientHost(1, pair[1].network)) as host:
        host.attach(make_export(pair[1], "keys", "kv"))
        assert "No such file" in host.sh("ls .kv-history 2>&1", check=False)
        assert "run this command on a member" in host.sh("aspen kv history k 2>&1", check=False)
        assert "run this command on a member" in host.sh("aspen kv rollback k 2>&1", check=False)
        host.sh("echo good > kv/remote; echo more >> kv/remote")
        with open(host.mountpoint / "kv/remote", "ab", buffering=0) as file:
            for event in (pair[1].restart, pair[2].restart, host.restart, file.close):
                file.write(b".")
                os.fsync(file)
                event()
        pair[2].aspen("kv", "rollback", "remote")
        assert host.sh("cat kv/remote") == "good\nmore\n"


@long_only
def test_a_node_alone_spares_values_from_a_large_archive(own_mount, tmp_path):
    own_mount.aspen("kv", "put", "conf", "good")
    bad = str(json.loads(own_mount.aspen("kv", "put", "--json", "conf", "bad"))["revision"])
    for number in range(8):  # the replaced values exceed the history's 256 MiB
        for name in range(50):
            (tmp_path / str(name)).write_bytes(bytes([number]) * MIB)
        subprocess.run(f"tar c -C {tmp_path} . | tar x -C {own_mount.mountpoint}/kv", shell=True, check=True)
    assert wait_for(lambda: not own_mount.aspen("kv", "ls", "--revision", bad, check=False), DEADLINE_S)
    assert by_files(own_mount, 0, "conf") == [b"bad", b"good"]
