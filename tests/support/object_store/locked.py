"""A bucket with Object Lock, as the manual advises for backups."""

from contextlib import closing, suppress

from aspenfs.chunks.bucket.s3_bucket import S3Bucket
from aspenfs.chunks.bucket.session import make_client
from tests.support.object_store.servers import LOGIN, SeaweedFS

LOCKED = "locked"
_RULE = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 45}}


def create_locked(store: SeaweedFS) -> None:
    """Creates the bucket LOCKED, unless it exists."""
    with closing(make_client(store.address(""), LOGIN, 30)) as client:
        s3 = client.s3
        with suppress(s3.exceptions.BucketAlreadyExists, s3.exceptions.BucketAlreadyOwnedByYou):
            s3.create_bucket(Bucket=LOCKED, ObjectLockEnabledForBucket=True)
        configuration = {"ObjectLockEnabled": "Enabled", "Rule": _RULE}
        s3.put_object_lock_configuration(Bucket=LOCKED, ObjectLockConfiguration=configuration)


def locked_bucket(store: SeaweedFS, prefix: str) -> "closing[S3Bucket]":
    create_locked(store)
    return closing(S3Bucket(store.address(prefix)._replace(bucket=LOCKED), lambda: LOGIN))
