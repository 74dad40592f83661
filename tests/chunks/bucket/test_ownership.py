"""A prefix belongs to one cluster."""

from contextlib import suppress

import pytest
import trio
from trio.testing import MockClock

from aspenfs import errors
from aspenfs.chunks.bucket.ownership import MARKER, claim, confirm
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.chunks.bucket.settings import BucketPlace
from aspenfs.host.state_directory.identity import NodeIdentity
from aspenfs.host.system import SystemEntropy
from tests.chunks.bucket.memory import MemoryBucket

ONE, OTHER = NodeIdentity(b"1" * 16, "demo", 1), NodeIdentity(b"2" * 16, "demo", 1)


def test_a_claim_can_be_repeated_only_by_its_cluster() -> None:
    bucket = MemoryBucket()
    bucket.unlisted.add(MARKER)
    assert trio.run(claim, bucket, ONE, SystemEntropy()) == trio.run(claim, bucket, ONE, SystemEntropy())
    with pytest.raises(errors.BucketRefused, match="belongs to another cluster"):
        trio.run(claim, bucket, OTHER, SystemEntropy())
    assert list(bucket.objects) == [MARKER]


@pytest.mark.parametrize("name", ["photos/1.jpg", MARKER])
def test_a_prefix_with_other_data_is_left_alone(name: str) -> None:
    bucket = MemoryBucket()
    bucket.objects[name] = b"[]"
    with pytest.raises(errors.BucketRefused, match="not in use"):
        trio.run(claim, bucket, ONE, SystemEntropy())
    assert not bucket.requests["put"]


def test_a_store_that_drops_the_marker_is_not_claimed() -> None:
    class Forgetful(MemoryBucket):
        async def put(self, name: str, data: bytes | bytearray, *, exclusive: bool = False) -> None:
            pass

    with pytest.raises(errors.BucketRefused, match="did not return the object that was just written"):
        trio.run(claim, Forgetful(), ONE, SystemEntropy())


def test_of_two_claims_at_once_one_succeeds() -> None:
    bucket, winners = MemoryBucket(), []
    bucket.delay_s = 1

    async def compete(cluster: NodeIdentity, after_s: float) -> None:
        await trio.sleep(after_s)
        with suppress(errors.BucketRefused):
            winners.append(await claim(bucket, cluster, SystemEntropy()))

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(compete, ONE, 0)
            nursery.start_soon(compete, OTHER, 1.5)

    trio.run(main, clock=MockClock(autojump_threshold=0))
    assert len(winners) == 1


def test_only_the_claimed_prefix_is_confirmed() -> None:
    bucket, second = MemoryBucket(), MemoryBucket()
    place = BucketPlace(
        1, BucketAddress("b", "p"), ONE.cluster_id, b"hush", trio.run(claim, bucket, ONE, SystemEntropy())
    )
    assert "hush" not in repr(place)
    trio.run(confirm, bucket, place)
    with pytest.raises(errors.BucketRefused, match="is missing"):
        trio.run(confirm, second, place)
    trio.run(claim, second, ONE, SystemEntropy())
    with pytest.raises(errors.BucketRefused, match="another prefix"):
        trio.run(confirm, second, place)
