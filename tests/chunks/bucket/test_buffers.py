"""A failed upload frees its data without a collection of cycles, which the daemon runs rarely."""

import gc
import weakref
from contextlib import closing, suppress

import trio

from aspenfs import errors
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.chunks.bucket.s3_bucket import S3Bucket
from tests.support.object_store.proxy import Proxy, error, full, lost_answer
from tests.support.object_store.servers import BUCKET, LOGIN, Rclone
from tests.support.waiting import wait_for


class Data(bytearray):
    """Can be referred to weakly."""


async def _put(bucket: S3Bucket) -> weakref.ref[Data]:
    data = Data(1 << 20)
    with suppress(errors.BucketError):
        await bucket.put("x", data)
    reference = weakref.ref(data)
    del data  # an error may keep this frame
    return reference


def _frees(bucket: S3Bucket) -> bool:
    gc.disable()
    try:
        data = trio.run(_put, bucket)
        return wait_for(lambda: data() is None, 20)
    finally:
        gc.enable()


def test_failed_attempts_keep_no_data() -> None:
    with Rclone() as store, Proxy(store) as proxy:
        address = BucketAddress(BUCKET, "p", proxy.endpoint)
        with closing(S3Bucket(address, lambda: LOGIN, retry_window_s=50)) as bucket:
            trio.run(_put, bucket)  # loads the client
            for faults in [lost_answer], [full], [lost_answer, error(503, "SlowDown", "3600")]:
                proxy.once.extend(faults)
                assert _frees(bucket), faults
