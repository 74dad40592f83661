"""A bucket with Object Lock, as the manual advises for backups."""

import ctypes
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress

from aspenfs.chunks.bucket.s3_bucket import S3Bucket
from aspenfs.chunks.bucket.session import make_client
from tests.support.mount.networks import HostNetwork
from tests.support.object_store.servers import LOGIN, SeaweedFS

LOCKED = "backups"


def create_locked(store: SeaweedFS, name: str = LOCKED, mode: str = "COMPLIANCE") -> None:
    """Creates a bucket with a lock of 45 days, unless it exists."""
    with closing(make_client(store.address(""), LOGIN, 30)) as client:
        s3 = client.s3
        with suppress(s3.exceptions.BucketAlreadyExists, s3.exceptions.BucketAlreadyOwnedByYou):
            s3.create_bucket(Bucket=name, ObjectLockEnabledForBucket=True)
        configuration = {
            "ObjectLockEnabled": "Enabled",
            "Rule": {"DefaultRetention": {"Mode": mode, "Days": 45}},
        }
        s3.put_object_lock_configuration(Bucket=name, ObjectLockConfiguration=configuration)


def locked_bucket(store: SeaweedFS, prefix: str) -> closing[S3Bucket]:
    create_locked(store)
    return closing(S3Bucket(store.address(prefix)._replace(bucket=LOCKED), lambda: LOGIN))


@contextmanager
def store_on_bridge(network: HostNetwork) -> Iterator[SeaweedFS]:
    """Provides a store with the bucket LOCKED, which only the hosts of `network` reach."""
    address = f"{network.listen(1).rpartition('.')[0]}.200"
    network.bridge.run("ip", "-batch", "-", stdin=f"link set lo up\naddress add {address}/24 dev bridge\n")
    with ExitStack() as stack:
        with open("/proc/thread-self/ns/net") as own, open(f"/proc/{network.bridge.pid}/ns/net") as bridge:
            _enter_network(bridge)
            try:
                store = stack.enter_context(SeaweedFS(address))
                create_locked(store)
            finally:
                _enter_network(own)
        yield store


def _enter_network(namespace) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
        raise OSError(ctypes.get_errno(), "setns")
