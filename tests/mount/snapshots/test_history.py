"""The history of files on a member and its clients: finding versions, and who may open them."""

import errno
import os
import re
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest

from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.file_history import (
    start_without_scheduled_moments,
    take_moment,
    without_scheduled_moments,
)
from tests.support.mount.scripts import orphans
from tests.support.mount.storing import ask, aspen, refused
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.mount
ANN = "setpriv --reuid 1001 --regid 1001 --groups 2000"
BOB = "setpriv --reuid 1002 --regid 1002 --groups 2000"


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Cluster]:
    with Cluster(1, network=Loopback(1), options="allow_other,acl") as cluster:
        open_secrets(start_without_scheduled_moments(cluster))
        yield cluster


@pytest.fixture
def node(shared_cluster: Cluster) -> Iterator[Node]:
    shared_node = shared_cluster[1]
    shared_node.extend()
    yield shared_node
    aspen(shared_node, "snapshot", "delete", "--all")
    shared_node.call("files.keep", keep_s=0)
    shared_node.sh("find files kv -mindepth 1 -delete")
    shared_node.assert_healthy()


@pytest.fixture(scope="module")
def trusted_client(shared_cluster: Cluster) -> Iterator[ClientHost]:
    member = shared_cluster[1]
    make_export(member, "trusted", "files", "--trust", "root")
    with closing(ClientHost(1, member.network, "allow_other")) as client:
        yield client.attach(add_client(member, "trusted", "server"))


@pytest.fixture(params=["member", "client"])
def host(request, node: Node) -> Node:
    if request.param == "member":
        return node
    client = request.getfixturevalue("trusted_client")
    client.extend()
    return client


def link(host: Node, name: str) -> str:
    return os.readlink(host.mountpoint / ".snapshots" / name)


def error_of(path: Path) -> int:
    with pytest.raises(OSError, match="Errno") as raised:
        path.read_bytes()
    return raised.value.errno


def present(host: Node) -> str:
    """Requests a moment of the present state, as a rollback does."""
    try:
        last = link(host, "~latest")
    except FileNotFoundError:
        last = "~"
    names = []

    def has_come() -> bool:
        with suppress(BlockingIOError):
            names.append(link(host, "~next" + last))
        return bool(names)

    assert wait_for(has_come, DEADLINE_S)
    return names[0]


def wait_until_at_rest(node: Node) -> None:
    """A client holds the removed files of earlier tests for a while, and their deletion is a change."""
    assert wait_for(lambda: not orphans(node), DEADLINE_S)


def test_a_new_cluster_has_the_history_on(node: Node) -> None:
    assert node.call("files.keep")["keep_s"] == 7 * 86_400


def test_links_lead_to_moments_which_have_only_files_and_are_never_listed(node: Node, host: Node) -> None:
    node.sh("echo one > files/a; echo key > kv/k")
    first = take_moment(node)
    node.sh("echo two > files/a")
    second = take_moment(node)
    node.sh("rm files/a")
    assert (link(host, "~oldest"), link(host, "~latest")) == (first, second)
    first_s = int(datetime.fromisoformat(first[1:]).timestamp())
    assert link(host, f"~{first_s}") == first
    assert error_of(host.mountpoint / f".snapshots/~{first_s - 1}") == errno.ENOENT
    assert host.sh(f"cat .snapshots/{first}/files/a .snapshots/{second}/files/a") == "one\ntwo\n"
    assert host.sh(f"ls .snapshots .snapshots/{first}").split() == [
        ".snapshots:",
        f".snapshots/{first}:",
        "files",
    ]
    assert error_of(host.mountpoint / f".snapshots/{first}/kv/k") == errno.ENOENT
    assert error_of(host.mountpoint / ".snapshots/@latest") == errno.ENOENT
    assert ask(node, "snapshot", "list")["snapshots"] == []
    node.call("files.keep", keep_s=0)
    assert error_of(host.mountpoint / ".snapshots/~latest") == errno.EOPNOTSUPP


def test_rsync_copies_from_a_moment(node: Node, host: Node) -> None:
    node.sh("mkdir -p files/site/doc; echo plan > files/site/doc/plan")
    moment = take_moment(node)
    node.sh("rm -r files/site")
    host.sh(f"rsync -a .snapshots/{moment}/files/site/ files/site/")
    assert host.sh("cat files/site/doc/plan") == "plan\n"
    # Newer releases of rsync walk like this, so the kernel cannot repeat the path after an ESTALE.
    walk = "import os; print(*os.listdir(os.open('.', os.O_RDONLY, dir_fd=os.open('doc', os.O_PATH))))"
    script = f'cd .snapshots/{moment}/files/site; {sys.executable} -Sc "{walk}"'
    assert [host.sh(script) for _ in range(3)] == ["plan\n"] * 3


def test_reading_files_and_changing_keys_takes_no_moment(node: Node) -> None:
    wait_until_at_rest(node)
    node.sh("echo one > files/a; touch -a -d 2001-01-01 files/a; echo 1 > kv/k")
    moment = take_moment(node)
    aspen(node, "snapshot", "create")
    node.sh("echo 2 > kv/k; dd if=files/a iflag=direct of=/dev/null bs=4k")
    assert take_moment(node) == moment
    node.sh("chmod 600 files/a")
    assert take_moment(node) != moment


def test_callers_share_one_extra_moment_each_ten_seconds(node: Node, trusted_client: ClientHost) -> None:
    wait_until_at_rest(node)
    node.sh("echo one > files/a")
    scheduled = take_moment(node)
    assert present(trusted_client) == scheduled
    trusted_client.sh("echo two > files/a")
    extra = node.sh(f"{BOB} readlink -v .snapshots/~next{scheduled}").strip()
    assert node.sh(f"cat .snapshots/{extra}/files/a") == "two\n"
    node.sh("echo three > files/a")
    assert link(trusted_client, "~next" + scheduled) == extra  # its first look came before that one too
    shared = present(trusted_client)
    assert node.sh(f"cat .snapshots/{shared}/files/a") == "three\n"
    waited = datetime.fromisoformat(shared[1:]) - datetime.fromisoformat(extra[1:])
    assert waited.seconds >= 8


# Each case has the mode of Ann's dir/f at the moment, what Ann and then Bob do, and whether Bob may read it.
_CASES = {
    "shared": ("664", "echo new > dir/f", "", True),
    "only-readable": ("644", "echo new > dir/f", "", False),
    "shared-later": ("644", "chmod 666 dir/f", "", False),
    "closed": ("664", "chmod 600 dir/f", "", False),
    "closed-by-acl": ("664", "setfacl -m u:1002:- dir/f", "", False),
    "directory-closed": ("664", "chmod 700 dir", "", False),
    "directory-moved-away": ("664", "mkdir -m 700 own; mv dir own", "", False),
    "moved-away": ("664", "mkdir -m 700 own; mv dir/f own", "", False),
    "saved-and-moved-away": ("664", "sed -i s/o/O/ dir/f; mkdir -m 700 own; mv dir/f own", "", False),
    "moved-by-copying": ("664", "install -m 600 dir/f own; rm dir/f; install -m 666 own dir/f", "", False),
    "saved-by-ann": ("664", "sed -i s/o/O/ dir/f", "", False),
    "saved-by-bob": ("664", "", "sed -i s/o/O/ dir/f", True),
    "deleted-by-ann": ("664", "rm -r dir", "", False),
    "deleted-by-bob": ("664", "", "rm -r dir", True),
    "only-readable-and-deleted": ("644", "", "rm -f dir/f", False),
    "closed-and-deleted": ("664", "chmod 600 dir/f", "rm -rf dir", False),
    "closed-by-acl-and-deleted": ("664", "setfacl -m u:1002:- dir/f", "rm -rf dir", False),
    "read-only": ("444", "", "", False),
    "read-only-and-deleted-by-ann": ("444", "rm -f dir/f", "", False),
    "read-only-and-deleted-by-bob": ("444", "", "rm -f dir/f", True),
    "unreadable-and-deleted": ("400", "", "rm -f dir/f", False),
    "read-only-corrected-and-deleted": (
        "444",
        "cp -p dir/f t; chmod 644 dir/f; echo new > dir/f; chmod 444 dir/f; touch -r t dir/f",
        "rm -f dir/f",
        False,
    ),
}


def test_a_colleague_opens_a_version_of_what_he_could_write_and_still_has_or_has_removed(
    node: Node, host: Node
) -> None:
    def in_each(where: Node, user: str, scripts: dict[str, str]) -> None:
        lines = "\n".join(f"(cd files/{name}; {script or ':'})" for name, script in scripts.items())
        where.sh(f"umask 002; {user} sh -ec '{lines}'")

    node.sh("install -d -o 1001 -g 2000 -m 2775 " + " ".join(f"files/{name}" for name in _CASES))
    making = {name: f"mkdir dir; echo old > dir/f; chmod {case[0]} dir/f" for name, case in _CASES.items()}
    in_each(node, ANN, making)
    moment = take_moment(node)
    in_each(node, ANN, {name: case[1] for name, case in _CASES.items()})
    in_each(host, BOB, {name: case[2] for name, case in _CASES.items()})
    take_moment(node)  # it waits until the removed files are deleted
    outcomes = {}
    for name in _CASES:
        path = f".snapshots/{moment}/files/{name}/dir/f"
        assert host.sh(f"cat {path}; {ANN} cat {path}") == "old\nold\n"
        outcomes[name] = host.sh(f"{BOB} cat {path} 2>&1", check=False).strip().rpartition(": ")[2]
    assert outcomes == {name: "old" if case[3] else "Permission denied" for name, case in _CASES.items()}


def test_a_hard_link_in_a_closed_directory_does_not_open_a_version_for_a_colleague(node: Node) -> None:
    node.sh("cd files; mkdir -m 700 own; echo old > own/f; chmod 666 own/f; ln own/f shared")
    top = f".snapshots/{take_moment(node)}/files"
    node.sh("rm files/shared")
    # Both names are one inode, and root's is the last that was looked up.
    script = f"exec 3< {top}/shared; cat {top}/own/f; {BOB} cat /dev/fd/3 2>&1"
    assert node.sh(script, check=False).splitlines() == ["old", "cat: /dev/fd/3: Permission denied"]


def test_a_remover_loses_the_version_when_the_file_is_closed_or_removed_anew(node: Node) -> None:
    node.sh("install -d -m 777 files/d; echo old | tee files/d/trashed files/d/saved; chmod 666 files/d/*")
    node.sh("chown 1001 files/d/*; aspen trash keep 1h")
    reading = f"cd .snapshots/{take_moment(node)}/files/d; {BOB} grep -s old saved trashed"
    node.sh(f"cd files/d; {BOB} rm trashed; {BOB} sed -i s/o/O/ saved")
    assert node.sh(reading) == "saved:old\ntrashed:old\n"
    assert aspen(node, "check").endswith(b"clean\n")
    node.sh(f"aspen trash restore files/d/trashed; {ANN} rm files/d/trashed; chmod 000 files/d/saved")
    assert node.sh(reading, check=False) == ""
    node.sh("aspen trash empty files/d; aspen trash keep 0")


def test_the_rights_on_a_version_outlast_a_takeover(node: Node) -> None:
    node.sh("echo old | tee files/shared files/private; chmod 666 files/shared")
    top = f".snapshots/{take_moment(node)}/files"
    script = f"{BOB} cat {top}/shared {top}/private 2>/dev/null"
    assert node.sh(script, check=False) == "old\n"
    with without_scheduled_moments(node):
        node.restart()
    assert node.sh(script, check=False) == "old\n"


def test_forgetting_ends_each_way_to_a_former_content(node: Node, host: Node) -> None:
    node.sh("mkdir files/app; echo hunter2 > files/app/env; echo kept > files/other")
    node.sh("setfattr -n user.note -v hunter2 files/app/env; setfacl -m u:1002:- files/app/env")
    first = take_moment(node)
    node.sh("(echo hunter3; head -c 2M /dev/urandom) > files/app/new; mv files/app/new files/app/env")
    second = take_moment(node)
    node.sh("echo fixed > files/app/env; echo changed > files/other")
    third = take_moment(node)
    paths = [host.mountpoint / f".snapshots/{moment}/files/app/env" for moment in (first, second, third)]
    with open(paths[1], "rb", buffering=0) as opened_before:
        assert opened_before.read(7) == b"hunter3"
        assert paths[0].read_bytes() == os.getxattr(paths[0], "user.note") + b"\n"
        assert node.call("files.forget", path=b"files/app/env")["files"] == 2

        def cannot_read() -> bool:
            try:
                assert os.pread(opened_before.fileno(), 7, 0) == b"hunter3"  # and never zeros
            except OSError as error:
                return error.errno == errno.ENODATA
            return False

        assert wait_for(cannot_read, DEADLINE_S)
    assert [error_of(path) for path in paths[:2]] == [errno.ENODATA] * 2
    assert os.listxattr(paths[0]) == ["system.posix_acl_access"]
    assert paths[2].read_text() == "fixed\n"
    assert host.sh(f"cat .snapshots/{first}/files/other") == "kept\n"
    assert aspen(node, "check").endswith(b"clean\n")


def test_forgetting_a_deleted_directory_covers_what_was_moved_out_of_it(node: Node) -> None:
    node.sh("mkdir -p files/app/deep; echo 1 > files/app/deep/a; echo 2 > files/app/b")
    top = node.mountpoint / ".snapshots" / take_moment(node) / "files/app"
    node.sh("mv files/app/b files; echo 3 > files/b; rm -r files/app")
    assert node.call("files.forget", path=b"files/app")["files"] == 2
    assert [error_of(top / name) for name in ("deep/a", "b")] == [errno.ENODATA] * 2
    assert node.sh("cat files/b") == "3\n"


def test_forgetting_names_what_still_has_the_contents_and_works_once_those_are_gone(node: Node) -> None:
    aspen(node, "trash", "keep", "7d")
    node.sh("echo hunter2 > files/env")
    version = node.mountpoint / ".snapshots" / take_moment(node) / "files/env"
    aspen(node, "snapshot", "create", "monday")
    node.sh("echo hunter3 > files/env; rm files/env")
    assert aspen(node, "files", "forget", "files/env").decode().splitlines() == [
        "the history has no former contents of files/env to forget",
        "former contents may still be in:",
        "  the snapshot monday: aspen snapshot delete monday",
        "  the trash (1 item): aspen trash empty files/env",
        "once you have removed them there, run `aspen files forget files/env` again",
    ]
    assert node.sh("cat .snapshots/monday/files/env") == "hunter2\n"
    node.sh("aspen snapshot delete monday; aspen trash empty files/env; aspen trash keep 0")
    assert aspen(node, "files", "forget", "files/env") == b"forgot the former contents of 1 file\n"
    assert error_of(version) == errno.ENODATA
    assert b"erased the former contents of files/env" in aspen(node, "changes")
    assert "is not in the history" in refused(node, "files", "forget", "files/typo")


def test_only_root_on_a_member_forgets_or_shortens(node: Node, trusted_client: ClientHost) -> None:
    node.sh(f"install -o 1001 /dev/null files/own; {ANN} sh -c 'echo old > files/own'")
    moment = take_moment(node)
    node.sh("echo new > files/own")
    for words in ("files forget files/own", "files keep off", "pruning pause"):
        for host, user in ((node, ANN), (trusted_client, "")):
            assert host.sh(f"{user} aspen {words} >/dev/null 2>&1 || echo refused") == "refused\n"
    assert node.sh(f"cat .snapshots/{moment}/files/own") == "old\n"


def test_the_read_only_paths_of_an_export_have_snapshots_but_no_versions(node: Node) -> None:
    node.sh("mkdir files/site files/uploads; echo password | tee files/site/conf files/uploads/f")
    make_export(node, "web", "files/site:ro", "files/uploads")
    node.aspen("snapshot", "create", "named")
    node.sh("touch files/uploads/f")
    moment = take_moment(node)
    node.sh("echo removed > files/site/conf")
    with closing(ClientHost(2, node.network)) as client:
        client.attach(add_client(node, "web", "web-server"))
        assert error_of(client.mountpoint / ".snapshots" / moment / "files/site/conf") == errno.ENOENT
        assert client.sh(f"cat .snapshots/{moment}/files/uploads/f") == "password\n"
        assert client.sh("cat .snapshots/named/files/site/conf") == "password\n"


def test_an_export_shows_its_paths_in_the_moments_since_it_was_made(node: Node) -> None:
    node.sh("mkdir -p files/home/ada files/other; chmod 700 files/home; echo secret > files/home/ada/f")
    older = take_moment(node)
    node.sh("echo old > files/home/ada/f; chmod 666 files/home/ada/f")
    take_moment(node)
    make_export(node, "ada", "files/home/ada", "--user", "1003:1003")
    with closing(ClientHost(2, node.network)) as client:
        client.attach(add_client(node, "ada", "laptop"))
        for hidden in (older, "~latest", "~oldest"):
            assert error_of(client.mountpoint / ".snapshots" / hidden) == errno.ENOENT
        moment = present(client)  # it is a new one, although nothing has changed
        assert link(client, "~oldest") == moment
        client.sh("echo new > files/home/ada/f")
        assert client.sh(f"cd .snapshots/{moment}/files; ls; cat home/ada/f") == "home\nold\n"
        client.stop()
        client.start(spec="demo:/files/home/ada")
        assert client.sh("cat .snapshots/~latest/f") == "old\n"


@pytest.mark.parametrize("spec", ["demo", "demo:/files/zone"])
def test_a_client_reads_a_time_in_its_own_zone(node: Node, spec: str) -> None:
    node.sh("mkdir files/zone")
    export = f"zone{len(spec)}"
    make_export(node, export, "files/zone")
    node.sh("echo listed > files/zone/f")
    node.aspen("snapshot", "create", "listed")
    moment = take_moment(node)
    in_tokyo = datetime.fromisoformat(moment[1:]).astimezone(timezone(timedelta(hours=9)))
    node.sh("echo later > files/zone/f")
    take_moment(node)
    with closing(ClientHost(2, node.network)) as client:
        client.environment["TZ"] = "JST-9"
        client.attach(
            add_client(node, export, f"{export}-laptop"), *(["--subtree", "/files/zone"] * (spec != "demo"))
        )
        assert link(client, f"~{in_tokyo:%F %T}") == moment
        assert link(client, moment.replace("T", " ")) == moment
        assert link(client, f"@{in_tokyo:%F %T}") == "listed"
        too_early = in_tokyo - timedelta(hours=1)
        assert error_of(client.mountpoint / f".snapshots/@{too_early:%F %T}") == errno.ENOENT


def test_the_commands_that_forget_prints_can_be_pasted_for_any_name(node: Node) -> None:
    name = "files/Screenshot 9.41\u202fAM.png"  # as macOS names them
    aspen(node, "trash", "keep", "7d")
    node.sh(f"echo hunter2 > '{name}'")
    version = node.mountpoint / ".snapshots" / take_moment(node) / name
    node.sh(f"rm '{name}'; aspen trash keep 0")
    commands = re.findall(r"aspen (?:trash|files) [^`\n]*", aspen(node, "files", "forget", name).decode())
    node.run("bash", "-ec", "; ".join([f"cd {node.mountpoint}", *commands]))
    assert error_of(version) == errno.ENODATA


def test_a_later_backup_lacks_a_password_once_forget_names_no_other_place(node: Node, tmp_path: Path) -> None:
    aspen(node, "trash", "keep", "7d")
    node.sh("cd files; echo hunter2-brief > .env; sed -i d .env; setfattr -n user.a -v hunter2-tag .env")
    node.sh("cd files; cat /dev/null > new; mv new .env; echo hunter2-swap | tee .env.swp .env~")
    node.sh("cd files; echo hunter2-open-swap > .env.swo; echo other > env~")
    node.sh("cd files; (echo hunter2-chunk; seq 50000) | dd of=.env bs=1M iflag=fullblock status=none")
    moment = take_moment(node)
    node.sh("cd files; rm .env.swp .env~ env~; echo fixed fixed fixed | dd of=.env conv=notrunc status=none")
    node.sh("cd files; echo hunter2-brief-swap > .env.swn; rm .env.swn; aspen trash keep 0")
    take_moment(node)
    said = aspen(node, "files", "forget", "files/.env").decode()
    assert "remove files/.env.swo" in said
    assert "1 file that was changed in place" in said
    node.sh("; ".join(["rm files/.env.swo", "sed -i '' files/.env", *re.findall("aspen trash .*", said)]))
    assert b"may still be" not in aspen(node, "files", "forget", "files/.env")
    node.aspen("backup", str(tmp_path / "later"))
    assert re.findall(rb"hunter2[-a-z]*", (tmp_path / "later").read_bytes()) == []
    assert node.sh(f"cat .snapshots/{moment}/files/env~; aspen trash empty files >/dev/null") == "other\n"
