"""Locks on secrets, between users, members and clients."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from tests.support.mount import releases
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import WAIT_S, Cluster
from tests.support.mount.evaluating import Caller
from tests.support.mount.fleets import Fleet, exporting_cluster
from tests.support.sizes import long_only, sized
from tests.support.waiting import wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
NOBODY = "setpriv --reuid 65534 --regid 65534 --clear-groups"
# Each opens the secret before it waits for the lock. The first is as PHP, the second as crudini.
COUNTING = """
import fcntl, os, sys
path, times = sys.argv[1], int(sys.argv[2])
for number in range(times):
    with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+") as file:
        (fcntl.lockf if sys.argv[3] == "lockf" else fcntl.flock)(file, fcntl.LOCK_EX)
        count = str(int(file.read() or 0) + 1)
        if sys.argv[3] == "lockf":
            with open(f"{path}.{os.getpid()}", "w") as new:
                new.write(count)
            os.rename(new.name, path)
        else:
            file.truncate(0)
            file.seek(0)
            file.write(count)
"""


@pytest.fixture(scope="module")
def shared_hosts():
    with exporting_cluster(sized(2, long=3)) as cluster, Fleet(cluster, "m1 c1 m2") as fleet:
        fleet[1].aspen("secrets", "allow", "nobody", "secret/", "--write")
        yield fleet


@pytest.fixture
def hosts(shared_hosts):
    shared_hosts.extend()
    yield shared_hosts
    shared_hosts.revive()
    open_secrets(shared_hosts.members)
    for log in [host.new_log() for host in shared_hosts]:
        assert "Traceback" not in log, log
    shared_hosts.rest()


@pytest.fixture
def caller():
    with ExitStack() as stack:

        def start(host, *lines):
            process = stack.enter_context(closing(Caller(host.mountpoint, WAIT_S)))
            host.left.append(process.process)
            return process.prepare(*lines)

        yield start


def is_locked(host, path, user=""):
    return host.sh(f"{user} flock -n -E 9 {path} true || echo $?") == "9\n"


@pytest.mark.parametrize("kind", ["flock", "lockf"])
def test_no_update_under_a_lock_is_lost(hosts, kind):
    member, client, other = hosts
    path, times = f"secrets/secret/count-{kind}", sized(5, long=40)
    users = [(member, ""), (member, NOBODY), (member, NOBODY), (client, ""), (client, ""), (other, "")]
    command = f"/usr/bin/python3 -c '{COUNTING}' {path} {times} {kind}"
    with ThreadPoolExecutor(len(users)) as pool:
        list(pool.map(lambda one: one[0].sh(f"{one[1]} {command}", timeout_s=200), users))
    assert other.sh(f"cat {path}") == str(len(users) * times)


def test_of_two_hosts_or_users_only_one_creates_a_lock_file(hosts, caller):
    member, client, other = hosts
    path = "secrets/secret/config.lock"
    create, renaming = f"f = open({path!r}, O_WRONLY | O_CREAT | O_EXCL)", f"rename({path!r}, {path[:-5]!r})"
    callers = [caller(host) for host in (member, client, other)]
    ends = [("put(f)", "close(f)", renaming), (renaming,), (f"unlink({path!r})",)]
    for holder, end in zip(callers, ends, strict=True):
        assert holder(create) == "ok"
        assert [one(create) for one in callers] == ["EEXIST"] * 3
        assert "exists" in member.sh(f"{NOBODY} dd of={path} conv=excl count=0 2>&1 || true")
        holder.prepare(*end)
    assert callers[0](create, "close(f)") == "ok ok"
    assert wait_for(lambda: "flock" not in member.sh("cat cluster/locks").lower(), WAIT_S)


def test_a_reader_gets_the_newest_version_with_its_lock_and_keeps_the_lock_through_takeovers(hosts, caller):
    member, client, other = hosts
    paths = {host: f"secrets/secret/read-{host.number}" for host in (member, client)}
    other.sh(f"printf old | tee {' '.join(paths.values())}")
    readers = [caller(host, f"f = open({path!r}, O_RDONLY)") for host, path in paths.items()]
    writer = caller(client, "f = new('secrets/secret/written', mode=0o600)", "flock(f, LOCK_EX)", "put(f)")
    other.sh(f"printf longer | tee {' '.join(paths.values())}")
    for reader in readers:
        assert reader("flock(f, LOCK_SH)", "fstat(f).st_size", "get(f)") == "ok 6 longer"
    for event in (member.restart, client.restart):
        event()
        assert [one("get(f)") for one in readers] == ["longer"] * 2
    assert writer("put(f, b'N')", "fsync(f)") == "ok ok"
    member.crash()
    open_secrets(hosts.members)
    assert writer("put(f, b'M')", "fsync(f)") == "ok ok"
    locked = [*paths.values(), "secrets/secret/written"]
    assert all(is_locked(other, path, NOBODY) for path in locked)
    other.sh(f"flock -n -s {paths[client]} true")
    assert [one("flock(f, LOCK_UN)") for one in (*readers, writer)] == ["ok"] * 3
    assert not any(is_locked(other, path) for path in locked)
    assert other.sh("cat secrets/secret/written") == "Mew"


def test_a_field_has_the_lock_of_its_secret_and_a_key_has_one_lock_in_both_trees(hosts, caller):
    member, _, other = hosts
    member.aspen("secrets", "put", "secret/fields", "user=ann", "password=x")
    holder = caller(member, "flock(open('secrets/secret/fields.d/user', O_RDONLY), LOCK_SH)")
    assert is_locked(other, "secrets/secret/fields")
    assert b"fields" not in (member.mountpoint / "cluster/locks").read_bytes()
    holder.prepare("k = open('secrets/keys/new', O_WRONLY | O_CREAT | O_TRUNC)", "flock(k, LOCK_EX)")
    assert is_locked(other, "kv/new")
    waiter = caller(other, "k = open('secrets/keys/new', O_RDONLY)").begin("flock(k, LOCK_EX)")
    assert wait_for(lambda: "wait" in other.sh("cat cluster/locks"), WAIT_S)
    member.sh("rm kv/new; echo again > kv/new")
    holder.prepare("flock(k, LOCK_UN)")
    assert waiter.result() == "ok"
    assert is_locked(member, "kv/new")


@long_only
def test_a_member_that_was_cut_off_stores_nothing_under_its_lost_locks(hosts, caller):
    member, _, other = hosts
    paths = "secrets/secret/fenced", "secrets/keys/fenced", "kv/also"
    holders = [caller(member, f"f = new({path!r}, mode=0o600)", "flock(f, LOCK_EX)") for path in paths]
    draft = caller(member, f"f = open({paths[0]!r}, O_WRONLY | O_TRUNC)", "put(f)")
    hosts.isolate(member)
    for path in paths:
        other.sh(f"flock {path} sh -c 'printf next > {path}'", timeout_s=90)
    hosts.mend()
    hosts.wait_healthy()
    assert [draft("fsync(f)"), *(one("put(f) or fsync(f)") for one in holders)] == ["EIO"] * 4
    for path in paths[:2]:
        member.sh(f"(printf late > {path}; printf late > {path}.new; mv {path}.new {path}) || true")
        assert other.sh(f"cat {path}") == "next"
    for path in ("kv/fenced", "secrets/keys/also"):  # the other path of each key
        member.sh(f"printf late > {path} || true")
    assert other.sh("cat kv/fenced kv/also") == "nextnext"
    for holder, path in zip(holders, paths, strict=True):
        holder("close(f)")
        assert member.sh(f"flock {path} sh -c 'printf again > {path}'; cat {path}") == "again"


@long_only
def test_a_client_takes_its_locks_to_the_next_member_and_loses_them_by_an_eviction(hosts, caller):
    first, second, other = hosts.members
    path = "secrets/secret/moving"
    with closing(ClientHost(6, hosts.network)) as client:
        client.attach(add_client(other, "all", "moving", second, first))
        holder = caller(client, f"f = new({path!r}, mode=0o600)", "flock(f, LOCK_EX)", "put(f)")
        create = f"n = open('{path}.lock', O_WRONLY | O_CREAT | O_EXCL)"
        holder.prepare(create)
        second.kill()
        assert holder("fsync(f)") == "ok"
        assert holder("close(n)", f"unlink('{path}.lock')", create) == "ok ok ok"  # reserved at the dead one
        assert is_locked(other, path)
        other.aspen("client", "evict", "moving")
        other.sh(f"flock {path} true")
        assert holder("put(f, b'late') or fsync(f)") == "EIO"
        assert other.sh(f"cat {path}") == "new"
        holder.close()


@long_only
@pytest.mark.parametrize("old", ["client", "member"])
def test_with_release_0_4_0_on_either_side_a_lock_is_refused(old):
    with (
        closing(releases.FOURTH()) as release,
        Cluster(1, network=Loopback(1)) as cluster,
        closing(ClientHost(1, cluster.network)) as client,
    ):
        new, former = (cluster[1], client) if old == "client" else (client, cluster[1])
        release.used_by(former)
        open_secrets(cluster.start())
        client.attach(make_export(cluster[1]))
        assert "No locks" in client.sh("echo > secrets/secret/a; flock secrets/secret/a true 2>&1 || true")
        assert "needs an upgrade to lock secrets" in new.new_log()
