"""Several users on one client, with and without an export that trusts them."""

import os
import shlex
import shutil
import sqlite3
import struct
import subprocess
from collections.abc import Iterator
from contextlib import closing

import pytest

from aspenfs.vfs import acl
from tests.support.mount import releases
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.places import ext4_directory
from tests.support.mount.users import acting_as
from tests.support.waiting import pause
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = pytest.mark.mount
ANN, BOB, EVE, TEAM = 1234, 1235, 1236, 4000
DENIED = "Permission denied"


@pytest.fixture(scope="module")
def member() -> Iterator[Node]:
    with Cluster(1, network=Loopback(1), options="acl") as cluster:
        open_secrets(cluster.start())
        yield cluster[1]


@pytest.fixture
def host(member: Node) -> Iterator[ClientHost]:
    member.extend()
    with closing(ClientHost(1, member.network)) as host:
        yield host


def run(host: ClientHost, uid: int, script: str) -> str:
    """Returns the output and the errors of a user's commands. Ann and Bob are in the team."""
    groups = f"--groups {TEAM}" if uid in (ANN, BOB) else "--clear-groups"
    command = f"setpriv --reuid {uid} --regid {uid} {groups} bash -c {shlex.quote(script)} 2>&1"
    return " ".join(host.sh(command, check=False).split())


def test_a_user_owns_what_it_has_made_also_after_the_next_mount(member: Node, host: ClientHost) -> None:
    places = "files/tmp", "kv/tmp"
    member.sh("install -d -o 1000 -g 1000 -m 1777 files/tmp kv/tmp")
    host.attach(make_export(member, "tmp", *places))
    for place in places:
        assert run(host, ANN, f"cd {place}; umask 077; echo a > f; mkdir d; ln -s f l; cp -p f d") == ""
    host.stop()
    host.start()
    for place in places:
        assert member.sh(f"stat -c %u:%g {place}/f") == "1000:1000\n"
        assert DENIED in run(host, BOB, f"cat {place}/f")
        assert "not permitted" in run(host, BOB, f"rm -f {place}/f")
        assert "not permitted" in run(host, 0, f"chown 0 {place}/f")
        script = f"cd {place}; echo b >> f; chown {ANN}:{ANN} f; cat l d/f; stat -c %u:%g f; rm -r f d l"
        assert run(host, ANN, script) == f"a b a {ANN}:{ANN}"


def test_trusted_users_have_their_own_rights_and_root_has_none(member: Node, host: ClientHost) -> None:
    member.sh(
        f"install -d -o {ANN} -m 700 files/home/ann; install -d -g {TEAM} -m 770 files/home/team kv/team"
    )
    member.aspen("secrets", "put", "secret/home/db", "value=pw")
    host.attach(
        make_export(member, "home", "files/home", "kv/team", "secrets/secret/home", "--trust", "users")
    )
    for place in ("files/home/team", "kv/team"):
        assert (
            run(host, ANN, f"cd {place}; mkdir d; chgrp {TEAM} d; chmod g+s d; umask 7; echo a > d/f") == ""
        )
        assert run(host, BOB, f"cd {place}; echo b >> d/f; touch d/f; cat d/f; ls") == "a b d"
        assert {one.sh(f"stat -c %u:%g {place}/d/f") for one in (member, host)} == {f"{ANN}:{TEAM}\n"}
        assert run(host, ANN, f"install -m 604 /etc/passwd {place}/d/g; stat -c %a {place}/d/g") == "604"
        for uid in (EVE, 0):
            assert run(host, uid, f"ls {place}; cat {place}/d/f; mkdir {place}/new").count(DENIED) == 3
    assert DENIED in run(host, 65534, "cat secrets/secret/home/db")
    assert run(host, 0, "cat secrets/secret/home/db") == "pw"

    unnamed = "import os; print(os.fstat(os.open('files/home/ann', os.O_TMPFILE | os.O_RDWR)).st_uid)"
    assert run(host, ANN, f'/usr/bin/python3 -ISc "{unnamed}"; echo a > files/home/ann/f') == str(ANN)

    member.sh(f"install -d -g {TEAM} files/home/acl; echo a > files/home/acl/f")
    entries = (acl.USER_OBJ, 7), (acl.USER, 5), (acl.GROUP_OBJ, 0), (acl.MASK, 5), (acl.OTHER, 0)
    packed = b"".join(struct.pack("<HHi", tag, bits, EVE if tag == acl.USER else -1) for tag, bits in entries)
    os.setxattr(member.mountpoint / "files/home/acl", acl.ACCESS, b"\2\0\0\0" + packed)
    assert run(host, EVE, "cat files/home/acl/f") == "a"
    assert DENIED in run(host, BOB, "cat files/home/acl/f")


TEAMWORK = f"""
umask 022; echo 100 > pay; chgrp {TEAM} pay; chmod 600 pay; setfacl -m u:{EVE}:rw pay
sed -i s/100/120/ pay; cp -a pay copy; cp pay plain; setfacl -b copy; rsync -A pay synced
mkdir team; chgrp {TEAM} team; setfacl -m d:g::rwx team; chmod -R g+ws team plain
echo a > team/f; mkdir team/d; mkfifo team/fifo; setfacl -k team; echo a > team/masked
chmod g+s team/f; echo b >> team/f; ../../tool; getfacl -n pay copy plain synced team team/*
"""


def test_trusted_users_have_the_permissions_of_a_local_disk(member: Node, host: ClientHost) -> None:
    with ext4_directory() as disk:
        disk.chmod(0o755)
        for top in (disk, "files/work"):
            member.sh(f"install -d -o {ANN} {top}/a/b; install -m 711 /bin/true {top}/tool")
        host.attach(make_export(member, "work", "files/work", "--trust", "users"))
        expected = run(member, ANN, f"set -e; cd {disk}/a/b; {TEAMWORK}")
    assert "# file: team/masked" in expected
    assert run(host, ANN, f"set -e; cd files/work/a/b; {TEAMWORK}") == expected
    for reader in (member, host):
        assert run(reader, EVE, "cat files/work/a/b/pay") == "120"
        assert DENIED in run(reader, BOB, "cat files/work/a/b/pay")
    assert run(host, ANN, "cd files/work/a/b; chmod +x plain; stat -c %a plain") == "771"
    assert "not permitted" in run(host, ANN, "chmod g+s files/work/a/b/plain")


EDITING = """
umask 022; sed -i s/1/2/ pay; cp -p pay copy; cp pay plain; setfacl -b copy; cp -p pay ../outside
setfacl -m u:$UID:r,g:$(id -g):r plain; echo a > f; mkdir d; mkfifo fifo; cp -a d e; cd ..; echo a > masked
"""


def test_a_default_client_leaves_the_same_acls_and_groups_as_the_member(
    member: Node, host: ClientHost
) -> None:
    """The client's user has the number of a colleague, and its group that of the team."""
    for side in "member", "client":
        member.sh(f"""install -d -o {ANN} files/edit/{side}; cd files/edit/{side}
            install -d -o {ANN} -g {TEAM} -m 2770 team; setfacl -m d:g:{EVE}:rwx team; cd team
            echo 1 > pay; chown {ANN} pay; setfacl --set u::rw,u:{BOB}:r,g::r,g:{TEAM}:rw,o::- pay""")
    host.options = f"uid={BOB},gid={TEAM}"
    host.attach(make_export(member, "edit", "files/edit", "--user", f"{ANN}:{ANN}"))
    for node, side, ids in (member, "member", (ANN, ANN)), (host, "client", (BOB, TEAM)):
        script = shlex.quote(f"set -e; cd files/edit/{side}/team; {EDITING}")
        node.sh(f"setpriv --reuid {ids[0]} --regid {ids[1]} --clear-groups bash -c {script}")
    listing = "getfacl -n $(find . -mindepth 1 | sort)"
    expected = member.sh(f"cd files/edit/member; {listing}")
    assert f"# file: team/pay\n# owner: {ANN}\n# group: {TEAM}\nuser::rw-\nuser:{BOB}:r--" in expected
    assert member.sh(f"cd files/edit/client; {listing}") == expected
    assert "not supported" in run(host, BOB, f"setfacl -m d:u:{EVE}:r files/edit/client/team/d")


def test_root_keeps_the_group_of_what_it_edits_and_gives_no_other(member: Node, host: ClientHost) -> None:
    for place in "files/conf", "kv/conf":
        member.sh(f"""install -d -o {ANN} {place}; cd {place}; echo 1 | tee team root foreign
            chown {ANN}:{TEAM} team; chown {ANN}:0 root; chown {EVE}:{EVE} foreign; chmod 644 *""")
    host.attach(make_export(member, "conf", "files/conf", "kv/conf", "--user", f"{ANN}:{ANN}"))
    for place in "files/conf", "kv/conf":
        host.sh(f"cd {place}; sed -i s/1/2/ team root; cp -p team copy")
        assert member.sh(f"cd {place}; stat -c %g team copy root").split() == [str(TEAM), str(TEAM), "0"]
        assert "not permitted" in run(host, 0, f"cd {place}; chgrp {EVE} copy < foreign")


def test_an_acl_lets_a_user_in_and_files_without_one_cost_no_call(member: Node, host: ClientHost) -> None:
    member.sh(
        f"mkdir files/many; cd files/many; touch $(seq 200); echo a > f; chmod 600 f; setfacl -m u:{ANN}:rw f"
    )
    host.attach(make_export(member, "many", "files/many", "--user", f"{ANN}:{ANN}"))
    calls_before = host.figure("calls_total")
    host.sh("getfacl files/many/[0-9]*")
    assert host.figure("calls_total") - calls_before < 200
    assert run(host, 0, "echo b >> files/many/f; getfacl -cn files/many/f").startswith("user::rw- user:0:rw-")


@pytest.fixture
def older_mount() -> Iterator[tuple[Node, ClientHost]]:
    """Yields a member, and a client that release 0.10.0 has mounted. Its kernel has stayed without ACLs."""
    with (
        closing(releases.TENTH()) as oldest,
        closing(releases.PREVIOUS()) as previous,
        Cluster(1, network=Loopback(1), options="acl") as cluster,
        closing(ClientHost(1, cluster.network)) as host,
    ):
        member = cluster[1]
        previous.used_by(member)
        open_secrets(cluster.start())
        member.sh(f"install -d -o {ANN} -g {TEAM} files/plain")
        line = make_export(member, "plain", "files/plain", "--user", f"{ANN}:{TEAM}", "--older-snapshots")
        previous.used_by(host)
        host.attach(line).stop()
        oldest.used_by(host)
        host.start()
        previous.used_by(host)
        host.restart()
        for one in (host, member):
            releases.upgrade(one)
            one.restart()
        host.wait_connected()
        yield member, host


def test_an_older_mount_copies_without_an_acl_and_lets_nobody_new_in(older_mount) -> None:
    member, host = older_mount
    acls = {
        "named": f"u:{EVE}:rw,g::-,o::-",
        "denied": f"u:{BOB}:-,g::r,o::r",
        "wider": f"u:{EVE}:rw,g::r,o::r",
    }
    for name, entries in acls.items():
        member.sh(f"cd files/plain; echo 1 > {name}; chown {ANN}:{TEAM} {name}; setfacl -m {entries} {name}")
    assert run(host, 0, "stat -c %a files/plain/named") == "600"
    member.aspen("snapshot", "create", "acls")
    host.sh("cp -p .snapshots/acls/files/plain/named files/plain/restored; cd files/plain; sed -i s/1/2/ *")
    assert member.sh("cd files/plain; stat -c %a named restored denied wider").split() == [
        "600",
        "600",
        "600",
        "644",
    ]


def test_a_colleague_touches_a_file_while_the_member_stands_still(member: Node, host: ClientHost) -> None:
    member.sh(f"install -D -o {ANN} -g {TEAM} -m 664 /dev/null files/cache/f")
    host.attach(make_export(member, "cache", "files/cache", "--trust", "users"))
    # After access(2) the kernel needs no other call, so the one that sets the times is the one that waits.
    script = (
        r'$| = 1; open F, $ARGV[0]; access $ARGV[0], W_OK; print "\n"; <STDIN>; exit !utime undef, undef, *F'
    )
    command = ["perl", "-MPOSIX", "-e", script, host.mountpoint / "files/cache/f"]
    with subprocess.Popen(
        command, user=BOB, group=TEAM, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as job:
        job.stdout.readline()
        member.pause()
        job.stdin.close()
        pause(2.5)
        member.resume()
    assert job.returncode == 0
    assert "not permitted" in run(host, BOB, "touch -d 2001-01-01 files/cache/f")


@pytest.mark.parametrize("mode", ["open", "strict"])
def test_the_trash_leaves_out_what_a_program_had_deleted(member: Node, host: ClientHost, mode: str) -> None:
    member.sh(f"mkdir -p files/{mode}/app")
    member.aspen("trash", "keep", "1h")
    host.options = f"consistency={mode}"
    app = host.attach(make_export(member, mode, f"files/{mode}")).mountpoint / f"files/{mode}/app"
    for remove in (lambda path: host.run("rm", "-r", str(path)), shutil.rmtree):
        with closing(sqlite3.connect(app / "db")) as database:
            database.executescript("create table if not exists t(n); insert into t values(1)")
        host.sh(f"touch {app}/old; rm {app}/old")
        remove(app)
        member.call("trash.restore", path=f"files/{mode}/app".encode())
        assert os.listdir(app) == ["db"]


def test_setxattr_runs_as_its_caller_while_another_user_works(member: Node, host: ClientHost) -> None:
    member.sh(f"mkdir files/share; echo a > files/share/notes; install -o {ANN} /dev/null files/share/own")
    host.attach(make_export(member, "share", "files/share", "--trust", "users"))
    share = host.mountpoint / "files/share"
    reading = ["sh", "-c", f"echo; while read line < {share}/notes; do :; done"]
    with subprocess.Popen(reading, cwd="/", user=BOB, stdout=subprocess.PIPE) as reader:
        try:
            reader.stdout.readline()
            with acting_as(ANN):
                for number in range(20):
                    os.setxattr(share / "own", f"user.{number}", b"1", os.XATTR_CREATE)
        finally:
            reader.kill()
    assert len(os.listxattr(share / "own")) == 20
