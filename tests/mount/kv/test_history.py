"""Earlier values of keys: `aspen kv history` and `.kv-history/`, for root and for other users."""

import errno
import json
import os
import subprocess
from contextlib import closing, contextmanager, suppress

import pytest

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.features.kv.cli.kv import last_values
from aspenfs.host.paths import choose_socket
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
        cluster.start().wait_for(lambda: cluster[2].call("status")["feature_level"] >= 6)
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


def test_the_manual_undoes_a_write(pair):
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
    assert b"2\n" in by_command(node, OWNER, b"held/", prefix_end(b"held/"))
    assert "no key with this prefix" in node.refused("kv", "history", "--erase", "--prefix", "kv/held/")
    node.aspen("kv", "history", "--erase", "--prefix", "held/")
    assert by_command(pair[2], 0, b"held/", prefix_end(b"held/")) == []


@long_only
def test_a_client_has_no_history(pair):
    open_secrets(pair)
    with closing(ClientHost(1, pair[1].network)) as host:
        host.attach(make_export(pair[1], "keys", "kv"))
        assert "No such file" in host.sh("ls .kv-history 2>&1", check=False)
        assert "run this command on a member" in host.sh("aspen kv history k 2>&1", check=False)


@long_only
def test_a_node_alone_spares_values_from_a_large_archive(own_mount, tmp_path):
    own_mount.aspen("kv", "put", "conf", "good")
    bad = str(json.loads(own_mount.aspen("kv", "put", "--json", "conf", "bad"))["revision"])
    for number in range(3):
        for name in range(50):
            (tmp_path / str(name)).write_bytes(bytes([number]) * MIB)
        subprocess.run(f"tar c -C {tmp_path} . | tar x -C {own_mount.mountpoint}/kv", shell=True, check=True)
    assert wait_for(lambda: not own_mount.aspen("kv", "ls", "--revision", bad, check=False), DEADLINE_S)
    assert by_files(own_mount, 0, "conf") == [b"bad", b"good"]
