"""Client mounts as their users meet them: the commands, the trees of an export, fstab, and the status.

`tests/mount/manual/test_readme.py` types the page on clients.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from aspenfs.features.client_mounts.core import credentials
from aspenfs.host.state_directory.paths import client_directory
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import BIN, ROOT, alive, kill_with_keeper
from tests.support.mount.networks import without_mounts
from tests.support.sizes import sized
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.mount


@pytest.fixture(scope="module")
def shared_member() -> Iterator[Node]:
    with Cluster(1, network=Loopback(1)) as cluster:
        assert "aspen secrets init" in cluster.start()[1].refused("export", "create", "all", "files")
        open_secrets(cluster)
        make_export(cluster[1])
        yield cluster[1]


@pytest.fixture
def member(shared_member: Node) -> Node:
    shared_member.extend()
    return shared_member


@pytest.fixture
def host(member: Node) -> Iterator[ClientHost]:
    with closing(ClientHost(1, member.network)) as host:
        yield host


def test_a_client_sees_its_export_and_nothing_else(member: Node, host: ClientHost) -> None:
    member.sh("install -d -o 1000 -g 1000 files/a/b files/a/c kv/app; echo 1 > kv/app/k; echo 2 > kv/other")
    member.aspen("secrets", "put", "secret/ci/db", "value=hunter2")
    member.aspen("secrets", "put", "secret/prod/db", "value=other")
    make_export(member, "part", "files/a/b", "kv/app:ro", "secrets/secret/ci:ro")
    host.attach(add_client(member, "part", "ci-1"))

    assert host.sh(
        "echo x > files/a/b/x; find . -type f | LC_ALL=C sort; cat kv/app/k secrets/secret/ci/db"
    ).split() == [
        *("./files/a/b/x", "./kv/app/k", "./secrets/.env/secret/ci/db", "./secrets/secret/ci/db"),
        "1",
        "hunter2",
    ]
    assert member.sh("cat files/a/b/x; stat -c %u:%g files/a/b/x").split() == ["x", "1000:1000"]
    for path in ("kv/app/k", "files/a/new", "secrets/secret/ci/db"):
        assert "Read-only file system" in host.sh(f"(echo y > {path}) 2>&1", check=False)
    records = map(json.loads, member.aspen("audit", "tail", "-n", "1000").splitlines())
    assert [
        record["result"] for record in records if record.get("client") == "ci-1" and record["version"]
    ] == ["ok"]

    member.aspen("client", "revoke", "ci-1")
    assert wait_for(lambda: "Permission denied" in host.sh("cat files/a/b/x 2>&1", check=False), DEADLINE_S)


def test_an_export_acts_as_root_only_on_request_or_for_paths_of_root(member: Node) -> None:
    def user(*arguments: str) -> tuple[int, int]:
        made = json.loads(member.aspen("export", "create", *arguments, "--json"))["export"]
        return made["uid"], made["gid"]

    member.sh("mkdir kv/roots; install -d -o 1000 files/anns")
    assert user("mixed", "kv/roots", "files/anns:ro") == (1000, 65534)
    assert user("roots", "kv/roots") == (0, 0)
    wider = "roots", "kv/roots", "files/anns", "--replace"
    assert "--user root" in member.refused("export", "create", *wider)
    assert user(*wider, "--user", "root") == user(*wider) == (0, 0)


def test_a_replacement_makes_a_path_writable_only_on_request(member: Node) -> None:
    def writable(*arguments: str) -> list[str]:
        made = json.loads(member.aspen("export", "create", "web", *arguments, "--json"))["export"]
        return [path["path"] for path in made["paths"] if not path["read_only"]]

    member.sh("mkdir -p files/site/pages files/assets files/logs files/cache")
    assert writable("files/site/pages", "--read-only") == []
    assert writable("files/site/pages", "files/assets", "--replace") == []
    assert writable("files/site/pages", "files/logs:rw", "--replace") == ["files/logs"]
    assert writable("./files//site/", "files/logs", "files/cache", "--replace") == [
        "files/logs",
        "files/cache",
    ]
    assert writable(f"{member.mountpoint}/files/site/pages", "files/logs", "--replace") == ["files/logs"]


def test_a_line_does_not_adopt_the_mount_of_another_client(member: Node, host: ClientHost) -> None:
    second = add_client(member, "all", "second")
    left_over = host.base / "second.client"
    left_over.write_text(second)
    host.attach(add_client(member, "all", "first"))
    attach = "attach", str(host.mountpoint), "--file", str(left_over), "-o", f"state_dir={host.state}"
    assert f"`umount {host.mountpoint}`" in host.refused(*attach, stdin=second.encode())
    assert "run it on a member" in host.refused("export", "list")


def test_a_running_client_keeps_the_cleaning_of_tmp_out_of_its_directory(
    member: Node, host: ClientHost
) -> None:
    host.attach(add_client(member, "all", "tidy")).restart()
    assert host.sh(f"flock --nonblock {host.state} true || echo spared") == "spared\n"


def test_the_status_names_a_member_that_has_just_gone_silent(member: Node, host: ClientHost) -> None:
    host.attach(add_client(member, "all", "silent"))
    member.pause()
    try:
        status = host.run(str(BIN / "aspen"), "status", check=False).stdout.decode()
    finally:
        member.resume()
    assert "not connected" in status
    assert "umount" not in status


def test_an_export_that_cannot_work_is_refused_with_the_next_step(member: Node) -> None:
    member.sh("mkdir files/there; ln -s there files/link")
    for arguments, advice in {
        ("new", "files/absent"): "create it first",
        ("new", "files/link"): "not contain a symbolic link",
        ("new", "forge/app.git"): "git over HTTPS",
        ("new", "secrets/transit"): "not in a KV engine",
        ("new", "files", "files/there"): "overlap",
        ("New", "files"): "lowercase letters",
        ("all", "files"): "aspen client add all",
        ("new", "files", "--client", "all"): "aspen client revoke all",
        ("new", "files", "--replace"): "aspen export list",
    }.items():
        assert advice in member.refused("export", "create", *arguments)
    assert "new" not in [one["name"] for one in json.loads(member.aspen("export", "list", "--json"))]


def test_a_mount_that_cannot_work_is_refused_and_leaves_no_credentials(
    member: Node, host: ClientHost
) -> None:
    line = add_client(member, "all", "refused")
    attach = "attach", str(host.mountpoint), "--file", host.credentials_file, "-o", f"state_dir={host.state}"
    assert "damaged or cut off" in host.refused(*attach, stdin=line[:-3].encode())
    assert "is for members" in host.refused(*attach, "-o", "nowsync", stdin=line.encode())
    assert "does not exist" in host.refused(*attach, "--subtree", "/files/absent", stdin=line.encode())
    member.aspen("client", "revoke", "refused")
    assert "aspen client add all refused" in host.refused(*attach, stdin=line.encode())
    assert not os.path.exists(host.credentials_file)
    assert not host.is_mounted()


def test_a_refused_line_does_not_replace_the_credentials_of_a_mount(member: Node, host: ClientHost) -> None:
    host.attach(old := add_client(member, "all", "twice"))
    member.aspen("client", "revoke", "twice")
    assert wait_for(lambda: host.member() is None, DEADLINE_S)
    host.attach(add_client(member, "all", "twice"))
    assert host.member() == member.number  # at once
    saved = Path(host.credentials_file).read_bytes()
    with pytest.raises(AssertionError, match="cannot save the credentials: the token is unknown"):
        host.attach(old)
    assert Path(host.credentials_file).read_bytes() == saved


def test_if_missing_still_saves_a_rotated_token(member: Node, host: ClientHost) -> None:
    attach = "attach", str(host.mountpoint), "--file", host.credentials_file, "-o", f"state_dir={host.state}"

    def has_changed(line: bytes) -> bool:
        return json.loads(host.aspen(*attach, "--if-missing", "--json", stdin=line))["changed"]

    host.attach(line := add_client(member, "all", "repeated"))
    assert not has_changed(line.encode())
    rotated = member.aspen("client", "rotate", "repeated", "--overlap", "1h", "-q")
    assert [has_changed(rotated), has_changed(rotated)] == [True, False]


def test_restarts_of_a_client_fail_no_call_by_path(member: Node, host: ClientHost) -> None:
    """A restart outdates all names, so the next one falls between refusals and their repetitions."""
    host.attach(add_client(member, "all", "restarted"))
    loop = "while [ ! -e $1 ]; do mkdir -p $0/a; : > $0/a/t; mv $0/a/t $0/a/u; ls $0/a/u; done > /dev/null"
    stop, places = host.base / "stop", [host.mountpoint / f"files/restarted/{n}" for n in range(6)]
    host.sh("mkdir files/restarted")
    loops = [subprocess.Popen(["bash", "-c", loop, one, stop], stderr=subprocess.PIPE) for one in places]
    host.left.extend(loops)
    for _ in range(sized(4, long=20)):
        host.restart()
    stop.touch()
    assert [one.communicate(timeout=DEADLINE_S)[1] for one in loops] == [b""] * len(loops)


def test_members_list_and_count_their_clients(member: Node, host: ClientHost) -> None:
    host.attach(add_client(member, "all", "listed"))
    calls = member.figure("clients_calls_total")
    with open(host.mountpoint / "files/open", "w"):
        sessions = json.loads(member.aspen("client", "list", "--json"))["sessions"]
        assert [(one["member"], one["open_files"]) for one in sessions if one["client"] == "listed"] == [
            ("n1", 1)
        ]
    assert member.figure("clients_calls_total") > calls
    assert "aspen_clients_connected 1" in member.sh("cat cluster/metrics")
    assert "clients: 1 connected" in member.aspen("status").decode()
    assert "has no session" in member.refused("client", "evict", "nobody")


def test_the_token_is_in_no_command_line_environment_or_log(member: Node, host: ClientHost) -> None:
    line = add_client(member, "all", "hidden")
    host.attach(line).sh("ls files")
    texts = [(place / "daemon.log").read_bytes() for place in (host.state, member.state)]
    texts.append(host.aspen("status", "--json") + member.aspen("client", "list", "--json"))
    for path in (*Path("/proc").glob("[0-9]*/cmdline"), Path(f"/proc/{host.pid}/environ")):
        with suppress(OSError):
            texts.append(path.read_bytes())
    for secret in (line, credentials.decode(line.encode()).token):
        assert not [text for text in texts if secret.encode() in text]
    assert os.stat(host.credentials_file).st_mode & 0o777 == 0o600


FSTAB = """
mount --bind $BASE/sbin "$(readlink -f /sbin)"; mount -t tmpfs none /var/lib; mount --bind $BASE/run /run
mkdir $BASE/one $BASE/two
echo "demo $BASE/one aspen client=$BASE/credentials,_netdev,nofail 0 0
.:/files/service $BASE/two aspen client=$BASE/credentials,ro,uid=33,gid=33 0 0" > $BASE/fstab
mount --all --fstab $BASE/fstab
stat -c %u $BASE/one/files/service/key $BASE/two/key
setpriv --reuid 33 --regid 33 --clear-groups cat $BASE/two/key
aspen status | grep -c 'connected to n1'
aspen restart $BASE/two | grep -c "^$BASE/two is served"
aspen status $BASE/two --json | grep -o '"takeovers": *[0-9]*' | tr -d ' '
aspen kv get key 2>&1 | grep -c 'is a client'
ls -A /var/lib
cat /run/aspenfs/*/keeper.pid > $BASE/keepers
umount $BASE/one $BASE/two
"""


def test_fstab_mounts_clients_that_the_commands_find_without_a_state_directory(
    member: Node, host: ClientHost
) -> None:
    member.sh("mkdir files/service; (umask 077; echo hunter2 > files/service/key)")
    Path(host.credentials_file).write_text(
        f"\ufeff{add_client(member, 'all', 'fstab')}\r\n", encoding="utf-8"
    )
    os.chmod(host.credentials_file, 0o400)
    for name in ("run", "sbin"):
        (host.base / name).mkdir()
    (host.base / "sbin/mount.aspen").write_text(f'#!/bin/sh\nexec {BIN / "mount.aspen"} "$@"\n')
    (host.base / "sbin/mount.aspen").chmod(0o755)
    environment = {"PATH": host.environment["PATH"], "PYTHONPATH": str(ROOT), "BASE": str(host.base)}
    try:
        command = ["unshare", "--mount", "bash", "-c", without_mounts() + FSTAB]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=90)
        # Without its helper, umount(8) returns while the daemons remove their files. The keepers end last.
        one, two = map(int, (host.base / "keepers").read_text().split())
        assert wait_for(lambda: not (alive(one) or alive(two)), 60)
    finally:
        for directory in host.base.glob("run/aspenfs/*"):
            kill_with_keeper(directory)
    assert done.stdout.split() == ["0", "33", "hunter2", "2", "1", '"takeovers":1', "1"], done.stderr
    # In a container, a mount says what it cannot see of its callers.
    assert [line for line in done.stderr.splitlines() if "sync FILE" not in line] == []


def test_attach_warns_that_it_ignores_the_global_state_directory(member: Node, host: ClientHost) -> None:
    line, given = add_client(member, "all", "placed").encode(), ("--state-dir", str(member.state))
    attach = str(BIN / "aspen"), *given, "attach", str(host.mountpoint), "--file", host.credentials_file
    own = client_directory(os.geteuid(), str(host.mountpoint)).path
    try:
        done = host.run(*attach, stdin=line)
        assert b"ignores --state-dir" in done.stderr
        assert (host.mountpoint / "files").is_dir()
        assert b"mounted already" in host.run(*attach, stdin=line).stdout
    finally:
        kill_with_keeper(own)
        host.run("umount", "--lazy", str(host.mountpoint), check=False)
        shutil.rmtree(own, ignore_errors=True)


def test_a_mountpoint_chooses_the_member_that_serves_it(member: Node, host: ClientHost) -> None:
    status = json.loads(member.aspen("status", str(member.mountpoint), "--json", check=False))
    assert status["state_directory"] == str(member.state)
    for other in (host.mountpoint, member.mountpoint / "files"):
        assert "nor a client of yours" in member.refused("restart", str(other))
