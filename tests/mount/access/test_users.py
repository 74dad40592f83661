"""Users other than root on their socket. The kernel, through the mount, is the judge of their rights."""

import ctypes
import itertools
import os
import queue
import re
import select
import signal
import socket
import struct
import subprocess
import threading
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from aspenfs import errors
from aspenfs.client import Client
from aspenfs.client.connection import ControlClient
from aspenfs.client.keys import follow_records
from aspenfs.control import protocol, shares
from aspenfs.features.kv.service.user_leases import NO_LEASE, USER_LEASES_MAX
from aspenfs.host.state_directory.paths import choose_socket, users_socket
from aspenfs.state_machine.types import prefix_end
from tests.mount.access import entrances
from tests.support.mount import releases
from tests.support.mount.mounting import BIN, ROOT, Mount
from tests.support.waiting import DEADLINE_S

OWNER, MEMBER, NOBODY, GROUP = 4001, 4002, 65534, 4100


def acting_as(uid):
    return entrances.acting_as(uid, [*range(5000, 5300), GROUP] if uid == MEMBER else [])


def connect(mount, uid):
    with acting_as(uid):
        client = ControlClient(str(choose_socket({}, uid, str(mount.state))), timeout_s=20)
        client.call("lease.list")
    return client


def put(client, key, value=b"v", lease=0):
    return client.txn([], [{"op": "put", "key": key, "value": value, "lease": lease}]).result["revision"]


def delete(client, key):
    client.txn([], [{"op": "delete", "key": key}])


def listed(client, prefix, **options):
    return [record.key for record in client.range(prefix, prefix_end(prefix), **options)]


def make(path, mode, value=None, uid=OWNER):
    path.mkdir() if value is None else path.write_bytes(value)
    os.chown(path, uid, GROUP)
    path.chmod(mode)


def outcome(action, *arguments):
    try:
        return action(*arguments)
    except PermissionError, errors.AccessDenied:
        return "refused"


def through_mount(directory):
    def write(path, flags):
        os.close(os.open(path, os.O_WRONLY | flags))

    def readable():
        return [name for name in os.listdir(directory) if outcome((directory / name).read_bytes) != "refused"]

    found = outcome(readable)
    return {
        "read": outcome((directory / "f").read_bytes),
        "compare": outcome(lambda: (directory / "f").read_bytes() == b"v"),
        "list": [] if found == "refused" else found,
        "write": outcome(write, directory / "f", 0),
        "create": outcome(write, directory / "new", os.O_CREAT),
        "delete": outcome((directory / "f").unlink),
    }


def through_socket(client, prefix):
    def write(key):
        put(client, key)

    compare = {"target": "value", "key": prefix + b"f", "operator": "=", "operand": b"v"}
    found = outcome(listed, client, prefix)
    return {
        "read": outcome(lambda: client.get(prefix + b"f").value),
        "compare": outcome(lambda: client.txn([compare], []).result["succeeded"]),
        "list": [] if found == "refused" else [key.removeprefix(prefix).decode() for key in found],
        "write": outcome(write, prefix + b"f"),
        "create": outcome(write, prefix + b"new"),
        "delete": outcome(delete, client, prefix + b"f"),
    }


def compare_rights(mount, cases):
    """Each case has two equal directories, since a try may change them."""
    seen = set()
    for uid in (OWNER, MEMBER, NOBODY):
        with connect(mount, uid) as client:
            for case in cases:
                names = [f"{way}-{uid}-{case[0]:o}-{case[1]:o}" for way in ("mount", "socket")]
                with acting_as(uid):
                    wanted = through_mount(mount.mountpoint / "kv" / names[0])
                assert through_socket(client, names[1].encode() + b"/") == wanted, names[1]
                seen |= {(act, result in ("refused", [])) for act, result in wanted.items()}
    return seen


def make_cases(mount, cases):
    for way, uid, (above, mode) in itertools.product(("mount", "socket"), (OWNER, MEMBER, NOBODY), cases):
        directory = mount.mountpoint / "kv" / f"{way}-{uid}-{above:o}-{mode:o}"
        make(directory, above)
        make(directory / "f", mode, b"v")


def test_socket_allows_what_the_mount_allows(mount):
    cases = [(0o755, 0o640), (0o750, 0o664), (0o711, 0o646), (0o764, 0o666), (0o1777, 0o622), (0o573, 0o064)]
    make_cases(mount, cases)
    assert len(compare_rights(mount, cases)) == 12  # each act was both allowed and refused


def test_options_of_the_mount_and_the_way_to_it_apply():
    mount = Mount(f"uid={NOBODY},umask=007")
    try:
        make_cases(mount.start(), [(0o1777, 0o666)])
        compare_rights(mount, [(0o1777, 0o666)])
        mount.base.chmod(0o700)
        with pytest.raises(errors.AccessDenied, match="mountpoint"):
            connect(mount, NOBODY)
        entries = [(1, 7, -1), (2, 1, NOBODY), (4, 0, -1), (16, 1, -1), (32, 0, -1)]
        acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
        os.setxattr(mount.base, "system.posix_acl_access", acl)
        connect(mount, NOBODY).close()
        with connect(mount, NOBODY) as client:
            put(client, b"socket-65534-1777-666/new")
            subprocess.run([BIN / "mount.aspen", "demo", mount.mountpoint, "-o", "remount,ro"], check=True)
            assert outcome(put, client, b"socket-65534-1777-666/new") == "refused"
        mount.stop()
        assert not users_socket(mount.state, 0).exists()
        mount.start("ro")
        with connect(mount, NOBODY) as client, pytest.raises(errors.AccessDenied):
            put(client, b"socket-4001-1777-666/f")
        for options, operation in ("ro", "update"), ("uid=0", "read"):
            mount.stop()
            mount.start(options)
            with connect(mount, NOBODY) as client, pytest.raises(errors.AccessDenied, match="mount's option"):
                client.call("secrets.request", operation=operation, path="secret/data/a")
        with connect(mount, NOBODY) as client, pytest.raises(errors.AccessDenied, match="tokens"):
            client.call("secrets.request", operation="read", path="secret/data/a", token="t")
        mount.stop()
        mount.start("noallow_other")
        assert not users_socket(mount.state, 0).exists()
    finally:
        mount.close()


def test_watches_and_history_show_nothing_closed_even_after_its_removal(mount):
    top = mount.mountpoint / "kv" / "w"
    with connect(mount, 0) as root, connect(mount, NOBODY) as user:
        first = put(root, b"w/a")
        make(top / "closed", 0o700)
        make(top / "unlisted", 0o711)
        hidden = put(root, b"w/closed/key")
        put(root, b"w/unlisted/key")
        make(top / "closed" / "private", 0o600, b"v")
        (top / "closed" / "private").rename(top / "private")
        assert listed(user, b"w/") == [b"w/a"]
        assert user.call("kv.range", start=b"w/", end=b"w0", limit=1).result["more"] is False
        assert user.call("kv.range", start=b"w/b", end=b"w/closed/z").items == []
        with pytest.raises(errors.AccessDenied):
            user.get(b"w/closed/absent")
        (top / "closed" / "key").unlink()
        (top / "closed").rmdir()
        (top / "private").unlink()
        many = [{"op": "put", "key": b"w/%s/%d" % (b"unlisted" if n % 2 else b"b", n)} for n in range(4)]
        root.txn([], [one | {"value": b""} for one in many])
        delete(root, b"w/a")
        assert listed(user, b"w/", revision=hidden) == [b"w/a"]
        batches = itertools.islice(user.watch(b"w/", b"w0", from_revision=first), 4)
        assert [[event.key for event in events] for _, events in batches] == [
            [], [b"w/a"], [b"w/b/0", b"w/b/2"], [b"w/a"]
        ]  # fmt: skip
    with connect(mount, 0) as root, connect(mount, NOBODY) as user:
        with pytest.raises(errors.AccessDenied):
            next(user.events("files/", [], None))
        user = connect(mount, NOBODY)
        items = user.events("", [], None)
        next(items)
        (mount.mountpoint / "files" / "hidden").write_text("x")
        root.txn([], [one | {"value": b""} for one in many])
        delete(root, b"w/b/0")
        events = itertools.islice((event for item in items for event in item["events"]), 3)
        assert [(event["type"], event["subject"]) for event in events] == [
            ("kv.write", "kv/w/b/0"), ("kv.write", "kv/w/b/2"), ("kv.delete", "kv/w/b/0")
        ]  # fmt: skip
        user.close()


def test_compacted_does_not_tell_which_keys_a_removed_directory_had(mount):
    closed = mount.mountpoint / "kv" / "closed"
    with connect(mount, 0) as root, connect(mount, 0) as journal:
        next(journal.events("", [], None))
        make(closed, 0o700)
        old = put(root, b"closed/name")
        (closed / "name").unlink()
        closed.rmdir()
        mount.restart()
        put(root, b"closed/other")
        put(root, b"later/key")

    def by_range(user, prefix):
        return listed(user, prefix, revision=old)

    def by_end(user, prefix):
        return list(user.range(b"a", b"closed/z" if prefix.endswith(b"n") else b"closed/b", revision=old))

    def by_watch(user, prefix):
        return any(events for _, events in user.watch(prefix, prefix_end(prefix), from_revision=old))

    def by_events(user, prefix):
        return any(item["events"] for item in user.events("kv/" + prefix.decode(), [], [old, 0]))

    ways = by_range, by_end, by_watch, by_events
    for read, guess in itertools.product(ways, (b"closed/n", b"closed/o")):
        with connect(mount, NOBODY) as user, pytest.raises(errors.Compacted):
            read(user, guess)
    for read, wanted in ((by_range, []), (by_watch, True), (by_events, True)):
        with connect(mount, NOBODY) as user:
            assert read(user, b"later/k") == wanted


def test_a_restart_opens_no_private_history_and_closes_no_public_one(mount):
    top, names = mount.mountpoint / "kv" / "ages", ("chmod", "chown", "guard", "put", "unmarked", "a", "b")

    def history(name):
        prefix = b"ages/%s/" % name.encode()
        with connect(mount, NOBODY) as user:
            values = [one.value for one in user.range(prefix, prefix_end(prefix), revision=old)]
            assert any(events for _, events in user.watch(prefix, prefix_end(prefix), from_revision=first))
            return values

    with connect(mount, 0) as root:
        for name in (*names, "a2", "b2", "same", "implicit"):
            put(root, b"ages/%s/key" % name.encode())
        for name in ("put", "a2", "same"):
            (top / name).chmod(0o775)
            (top / name / "sub").mkdir()
        mount.aspen("snapshot", "create", "ages")
        for name in names:
            (top / name).chmod(0o700)
            os.utime(top / name)
        first = put(root, b"ages/chmod", b"then")
        for name in (*names, "same", "implicit"):
            old = put(root, b"ages/%s/key" % name.encode(), b"then")
        (top / "chmod").chmod(0o755)
        os.chown(top / "chown", NOBODY, -1)
        root.call("kv.guard", prefix=b"ages/guard/", remove=True)
        for name in ("put", "unmarked"):
            mount.aspen("snapshot", "restore", "ages", f"kv/ages/{name}", "--overwrite", "--delete")
        for name in "ab":
            assert not ctypes.CDLL(None).renameat2(0, bytes(top / name), 0, bytes(top / f"{name}2"), 2)
        (top / "same").chmod(0o775)
        for name in (*names, "same", "implicit"):
            os.utime(top / name)
            (top / name / "new").write_text("v")
    mount.restart()
    (top / "same").chmod(0o755)  # this change is remembered
    assert history("same") == history("implicit") == [b"then"]
    exposed = []
    for key in (b"ages/chmod", *(b"ages/%s/key" % name.encode() for name in names)):
        with connect(mount, NOBODY) as user, suppress(errors.Compacted):
            exposed += [one.key for one in user.range(key, key + b"\0", revision=old)]
    assert not exposed


@pytest.fixture
def upgraded():
    """A node that had the lowest feature level, and a revision of that time at which a directory existed."""
    with closing(releases.SIXTH()) as release, closing(Mount()) as node:
        release.used_by(node)
        # At that level no removal is recorded. Then only the keys below show that there was a directory.
        with connect(node.start(), 0) as root:
            put(root, b"own/unrecorded")
            revision = put(root, b"own/unrecorded/key")
            delete(root, b"own/unrecorded")
            delete(root, b"own/unrecorded/key")
        node.stop()
        releases.upgrade(node)
        yield node.start(), revision


def test_a_restart_does_not_open_the_own_key_of_a_removed_private_directory(upgraded):
    mount, before_upgrade = upgraded
    top, private = mount.mountpoint / "kv" / "own", ("removed", "moved", "replaced", "restored", "swapped/in")
    with connect(mount, 0) as root:
        for name in (b"restored", b"implicit/key", b"swapped/key", b"other/key"):
            put(root, b"own/" + name)
        mount.aspen("snapshot", "create", "own")
        delete(root, b"own/restored")
        for name in (*private, "public"):
            (top / name).mkdir(0o700 if name in private else 0o755)
        for name in (*private, "public", "plain"):
            old = put(root, b"own/" + name.encode(), b"then")
        for name in (b"removed", b"replaced", b"public", b"plain"):
            delete(root, b"own/" + name)
    (top / "removed").rmdir()
    (top / "public").rmdir()
    (top / "moved").rename(top / "away")
    (top / "implicit").rename(top / "replaced")
    assert not ctypes.CDLL(None).renameat2(0, bytes(top / "swapped"), 0, bytes(top / "other"), 2)
    mount.aspen("snapshot", "restore", "own", "kv/own/restored", "--overwrite", "--delete")
    mount.restart()
    shown = []
    for name in (*private, "unrecorded", "public", "plain"):
        key = b"own/" + name.encode()
        revision = before_upgrade if name == "unrecorded" else old
        with connect(mount, NOBODY) as user, suppress(errors.Compacted):
            shown += [name for _ in user.range(key, key + b"\0", revision=revision)]
    assert shown == ["public", "plain"]


def test_a_restart_does_not_open_the_history_of_a_closed_top_directory(mount):
    (mount.mountpoint / "kv").chmod(0o700)
    with connect(mount, 0) as root:
        old = put(root, b"top-key")
    (mount.mountpoint / "kv").chmod(0o755)
    mount.restart()
    for guess in (b"top-k", b"top-x"):
        with connect(mount, NOBODY) as user, pytest.raises(errors.Compacted):
            listed(user, guess, revision=old)


def test_follower_has_what_its_user_can_list_after_each_change_of_rights(mount):
    directory, seen = mount.mountpoint / "kv" / "followed", queue.SimpleQueue()
    make(directory, 0o755)
    make(directory / "key", 0o644, b"v")
    make(directory / "inner", 0o700)
    make(directory / "inner" / "key", 0o644, b"v")

    def follow():
        try:
            for records in follow_records(client, b"followed/", tracks_rights=True):
                seen.put(sorted(key.removeprefix(b"followed/") for key in records))
        except errors.AspenError as error:
            seen.put(type(error))

    with connect(mount, NOBODY) as client:
        threading.Thread(target=follow, daemon=True).start()
        assert seen.get(timeout=20) == [b"key"]
        for name, mode, wanted in [
            ("inner", 0o755, [b"inner/key", b"key"]),
            ("key", 0o600, [b"inner/key"]),
            ("inner", 0o711, []),
            ("key", 0o644, [b"key"]),
            ("", 0o700, errors.AccessDenied),
        ]:
            (directory / name).chmod(mode)
            assert seen.get(timeout=20) == wanted, (name, mode)


def test_refusals_of_locks_and_topics_name_the_remedy(mount):
    (mount.mountpoint / "topics" / "closed").mkdir()
    with acting_as(NOBODY), Client(str(mount.state)) as aspen:
        with pytest.raises(errors.AccessDenied, match=r"install -d -o 65534 MOUNT/kv/locks/a/b`"):
            aspen.lock("a/b")
        with pytest.raises(errors.AccessDenied, match="aspen topic set closed --publisher"):
            aspen.topic("closed").publish("x")
        with pytest.raises(errors.AccessDenied, match=r"no group 'g'.*aspen topic group create closed g"):
            next(aspen.topic("closed").consume("g"))


def test_transactions_make_keys_of_the_user_and_run_once(mount):
    top = mount.mountpoint / "kv" / "t"
    make(top, 0o3777, uid=0)
    make(top / "theirs", 0o666, b"v")
    (top / "link").symlink_to("theirs")
    with connect(mount, NOBODY) as user, connect(mount, MEMBER) as other:
        then = [{"op": "put", "key": b"t/a/b", "value": b"1"}]
        request = {"compares": [{"target": "absent", "key": b"t/a/b"}], "then": then, "sequence": 1}
        first = user.call("kv.txn", **request).result
        assert first["succeeded"]
        assert user.call("kv.txn", **request).result == first
        assert not user.call("kv.txn", **request | {"sequence": 2}).result["succeeded"]
        user.call("kv.txn", then=[{"op": "delete", "key": b"t/a/b"}, *then])
        for path in (top / "a", top / "a" / "b"):
            assert (path.stat().st_uid, path.stat().st_gid) == (NOBODY, GROUP)
        for key, error in ((b"t/theirs/x", errors.NotADirectory), (b"t/link", errors.AccessDenied)):
            with pytest.raises(error):
                put(other, key)
        with pytest.raises(errors.NotSupported):
            other.txn([], [{"op": "delete_range", "start": b"t/", "end": b"t0"}])
        with pytest.raises(errors.NotSupported):
            other.txn(
                [{"target": "value", "start": b"t/", "end": b"t0", "operator": ">", "operand": b""}], []
            )
        with pytest.raises(errors.AccessDenied):
            other.write("kv.delete_range", start=b"t/a/", end=b"t/a0")
        assert user.call("kv.delete_range", start=b"t/a/", end=b"t/a0").result["deleted"] == 1


def test_lease_is_only_its_owners(mount):
    make(mount.mountpoint / "kv" / "l", 0o1777, uid=0)
    make(mount.mountpoint / "kv" / "l" / "shared", 0o666, b"v", uid=0)
    with connect(mount, NOBODY) as user, connect(mount, MEMBER) as other, connect(mount, 0) as root:
        lease = user.call("lease.grant", ttl_ms=60_000).result["lease"]
        with pytest.raises(errors.InvalidArgument):
            user.call("lease.grant", ttl_ms=60_000, lease=NO_LEASE)
        put(user, b"l/mine", lease=lease)
        with pytest.raises(errors.AccessDenied):  # its end would delete a key that the user cannot delete
            put(user, b"l/shared", lease=lease)
        with pytest.raises(errors.LeaseNotFound):
            put(other, b"l/other", lease=lease)
        for method in ("lease.keepalive", "lease.revoke"):
            with pytest.raises(errors.LeaseNotFound):
                other.call(method, lease=lease)
        assert other.call("lease.list").items == []
        assert user.call("lease.list").items[0][0][0] == lease
        user.call("lease.revoke", lease=lease)
        assert user.get(b"l/mine") is None
        root.call("lease.grant", ttl_ms=60_000, lease=lease)
        with pytest.raises(errors.LeaseNotFound):
            user.call("lease.revoke", lease=lease)


def test_topics_follow_their_lists_and_administration_is_closed(mount):
    with connect(mount, 0) as root, connect(mount, NOBODY) as user, connect(mount, MEMBER) as member:
        root.call("topic.create", topic="jobs", publishers=[f"uid:{NOBODY}"], consumers=[f"gid:{GROUP}"])
        root.call("topic.create_group", topic="jobs", group="g")
        publish = {"topic": "jobs", "messages": [{"payload": b"m"}], "producer": b"p", "sequence": 1}
        user.call("topic.publish", **publish)
        assert root.call("topic.publish", **publish).result["repeated"] == 0
        (message,) = member.call("topic.receive", topic="jobs", group="g").items
        ack = {"topic": "jobs", "group": "g", "ids": [message["id"]]}
        for client, method, params in (
            (member, "topic.publish", publish),
            (user, "topic.ack", ack),
            (user, "topic.read", {"topic": "jobs", "offsets": [0]}),
            (user, "topic.receive", {"topic": "jobs", "group": "g"}),
            (user, "topic.jobs", {"topic": "jobs", "group": "g"}),
            (user, "topic.next_jobs", {"topic": "jobs", "group": "g"}),
            *(
                (member, name, {})
                for name in (
                    "topic.delete",
                    "topic.seek",
                    "topic.retry",
                    "topic.retry_all",
                    "topic.drop",
                    "kv.compact",
                    "status",
                    "backup",
                )
            ),
        ):
            with pytest.raises(errors.AccessDenied):
                client.call(method, **params)
        assert len(member.call("topic.jobs", topic="jobs", group="g").items) == 2
        assert member.call("topic.ack", **ack).result == []
    with acting_as(NOBODY), pytest.raises(errors.AccessDenied):
        ControlClient(str(mount.state / "ctl.sock")).call("status")


def test_user_at_a_bound_is_refused_and_others_are_served(mount):
    with ExitStack() as stack:
        with pytest.raises(errors.Overloaded, match="connections"):  # noqa: PT012
            for _ in range(shares.USER_CONNECTIONS_MAX + 1):
                client = stack.enter_context(connect(mount, 4003))
        for _ in range(USER_LEASES_MAX):
            client.call("lease.grant", ttl_ms=60_000)
        with pytest.raises(errors.QuotaExceeded):
            client.call("lease.grant", ttl_ms=60_000)
        for junk in [[0] * 4_000] * 20, [0] * 5_000, dict.fromkeys(map(str, range(5_000))), bytes(3 << 20):
            with pytest.raises(errors.TooLarge):
                client.call("kv.range", junk=junk)
        begun = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(17)]
        for one in begun:
            with acting_as(4004):
                one.connect(str(users_socket(mount.state, 0)))
            one.sendall((1 << 20).to_bytes(protocol.HEADER_BYTES))
        assert b"bytes of requests" in select.select(begun, [], [], DEADLINE_S)[0][0].recv(1000)
        stack.enter_context(connect(mount, NOBODY)).call("lease.grant", ttl_ms=60_000)


def test_service_of_the_manual_follows_its_key_as_nobody_through_a_restart(mount):
    script = re.search(r"```sh\n(.*?)```", Path(ROOT, "docs/kv.md").read_text(), re.DOTALL)[1]
    nobody = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    options = {"env": mount.environment, "cwd": "/", "text": True}
    kv = mount.mountpoint / "kv"
    make(kv / "locks", 0o1777, uid=0)
    with connect(mount, 0) as root:
        put(root, b"web/greeting", b"hello")
        command = [*nobody, "sh", "-c", script]
        with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True, **options) as service:
            try:
                assert service.stdout.readline() == "the greeting is hello\n"
                mount.restart()
                put(root, b"web/greeting", b"again")
                assert service.stdout.readline() == "the greeting is again\n"
            finally:
                os.killpg(service.pid, signal.SIGKILL)
    command = [*nobody, BIN / "aspen", "lock", "job", "--", "ls", kv / "locks" / "job"]
    assert subprocess.check_output(command, timeout=DEADLINE_S, **options).strip().isdigit()


def test_user_without_a_node_finds_that_of_root(mount, monkeypatch):
    monkeypatch.setattr("aspenfs.host.state_directory.paths.ROOT_STATE_DIR", mount.state)
    directory = mount.base / "home"  # below tmp_path, the path of the socket may be too long
    home, own = {"HOME": str(directory)}, directory / ".local/state/aspenfs"
    assert choose_socket({}, NOBODY) == choose_socket(home, NOBODY) == users_socket(mount.state, 0)
    assert choose_socket({}, 0) == mount.state / "ctl.sock"
    own.mkdir(parents=True)
    (own / "lock").touch()
    assert choose_socket(home, NOBODY) == own / "ctl.sock"
