"""What kv/ shows on a single node right after a key was changed by the API or through secrets/keys/."""

import http.client
import itertools
import os
import stat
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from aspenfs.client import leases
from aspenfs.client.connection import ControlClient
from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import free_port
from tests.support.waiting import DEADLINE_S, pause
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = pytest.mark.mount
HERE = Path(__file__).parent
_numbers = itertools.count()


@pytest.fixture(scope="module")
def member():
    address = f"127.0.0.1:{free_port()}"
    with Cluster(1, network=Loopback(1), options=f"http={address}") as cluster:
        cluster[1].extra = {"PYTHONPATH": f"{HERE / 'late_invalidations'}:{HERE.parents[2]}"}
        open_secrets(cluster.start())
        cluster[1].http = address
        token = cluster[1].aspen("secrets", "write", "auth/token/create", "--field", "client_token")
        cluster[1].token = token.decode().strip()
        yield cluster[1]


class Key:
    """A key whose name and attributes the kernel has cached in kv/."""

    def __init__(self, member):
        self.member = member
        self.name = f"key{next(_numbers)}"
        self.path = member.mountpoint / "kv" / self.name
        self.by_policy = member.mountpoint / "secrets/keys" / self.name
        self.put(b"old")
        self.path.stat()

    def delete(self):
        self.member.call("kv.txn", then=[{"op": "delete", "key": self.name.encode()}])

    def unlink(self):
        self.by_policy.unlink()

    def overwrite(self):
        self.by_policy.write_bytes(b"plain")

    def delete_by_http(self):
        connection = http.client.HTTPConnection(self.member.http, timeout=DEADLINE_S)
        try:
            connection.request(
                "DELETE", f"/v1/keys/{self.name}", headers={"X-Vault-Token": self.member.token}
            )
            assert connection.getresponse().status == 204
        finally:
            connection.close()

    def put(self, value):
        self.member.call("kv.txn", then=[{"op": "put", "key": self.name.encode(), "value": value}])


@pytest.fixture
def key(member):
    member.extend()
    return Key(member)


@pytest.mark.parametrize("delete", [Key.delete, Key.unlink, Key.delete_by_http])
def test_a_write_after_a_deletion_makes_a_new_key(key, delete):
    with key.path.open("rb") as reader:
        delete(key)
        assert not key.path.exists()
        key.path.write_bytes(b"new")
        assert key.by_policy.read_bytes() == b"new"
        assert reader.read() == b"old"


def test_a_watcher_can_make_the_key_anew_when_it_learns_of_its_deletion(member, key):
    start = key.name.encode()
    with ControlClient(str(member.state / "ctl.sock")) as client, ThreadPoolExecutor() as threads:
        changes = client.watch(start, start + b"\0", progress=False)
        next(changes)
        deletion = threads.submit(key.delete)
        next(changes)
        key.path.write_bytes(b"new")
        deletion.result()
    assert key.by_policy.read_bytes() == b"new"


def test_the_event_stream_reports_a_deletion_when_the_key_is_gone(member, key):
    connection = http.client.HTTPConnection(member.http, timeout=DEADLINE_S)
    with closing(connection), ThreadPoolExecutor() as threads:
        connection.request("GET", "/api/v1/events", headers={"Authorization": f"Bearer {member.token}"})
        with connection.getresponse() as stream:
            assert stream.status == 200
            deletion = threads.submit(key.delete)
            assert any(key.name.encode() in line and b"delete" in line for line in stream)
            key.path.write_bytes(b"new")
        deletion.result()
    assert key.by_policy.read_bytes() == b"new"


def test_a_write_by_the_former_name_leaves_a_renamed_key_alone(member, key):
    target = f"{key.name}.renamed"
    with key.path.open("ab"):  # a writer's file follows the rename
        removal = {"op": "delete", "key": key.name.encode()}
        member.call("kv.txn", then=[removal, {"op": "put", "key": target.encode(), "value": b"old"}])
        key.path.write_bytes(b"new")
    assert key.by_policy.read_bytes() == b"new"
    assert key.by_policy.with_name(target).read_bytes() == b"old"


@pytest.mark.parametrize("replace", [Key.delete, Key.overwrite])
def test_a_write_does_not_follow_a_symbolic_link_that_is_gone(member, key, replace):
    link = Key(member)
    link.path.unlink()
    link.path.symlink_to(key.name)
    assert link.path.read_bytes() == b"old"
    replace(link)
    link.path.write_bytes(b"new")
    assert (link.by_policy.read_bytes(), key.by_policy.read_bytes()) == (b"new", b"old")


def test_stat_shows_the_mode_of_a_new_key_and_its_changes(key):
    key.by_policy.rename(key.by_policy.with_name(f"{key.name}.away"))
    os.close(os.open(key.by_policy, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
    assert stat.S_IMODE(key.path.stat().st_mode) == 0o600
    key.by_policy.chmod(0o640)
    assert stat.S_IMODE(key.path.stat().st_mode) == 0o640


@pytest.mark.parametrize("is_held", [False, True])
def test_a_write_after_the_end_of_a_lease_makes_a_new_key(member, key, is_held):
    """Only the key's link count shows that end, since every answer of the daemon waits for the kernel."""
    with ControlClient(str(member.state / "ctl.sock")) as client:
        lease = leases.grant(client, 1500)
    member.call("kv.txn", then=[{"op": "put", "key": key.name.encode(), "value": b"old", "lease": lease}])
    descriptor = os.open(key.path, os.O_RDWR if is_held else os.O_PATH)

    def has_ended():
        key.path.exists()  # the kernel keeps the name
        return os.fstat(descriptor).st_nlink == 0

    try:
        deadline_s = time.monotonic() + DEADLINE_S
        while not has_ended():  # `wait_for` would pause for as long as the invalidation is delayed
            assert time.monotonic() < deadline_s
            pause(0.005)
        key.path.write_bytes(b"new")
    finally:
        os.close(descriptor)
    assert key.by_policy.read_bytes() == b"new"


@pytest.mark.parametrize("delete", [Key.delete, lambda key: key.path.unlink()])
@pytest.mark.parametrize("mode", ["rb", "ab"])
def test_an_unlinked_key_can_be_opened_again_for_writing(key, delete, mode):
    with key.path.open(mode) as holder:
        delete(key)
        again = Path(f"/proc/self/fd/{holder.fileno()}")
        for _ in range(2):
            with again.open("ab") as file:
                file.write(b"+")
        assert again.read_bytes() == b"old++"
    assert not key.by_policy.exists()
