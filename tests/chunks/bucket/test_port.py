"""What every Bucket does: in memory, on SeaweedFS and on rclone."""

import random
from collections.abc import Iterator

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.bucket.port import Bucket, BucketAddress, parse_url
from tests.chunks.bucket.memory import MemoryBucket
from tests.support.object_store.servers import Rclone, SeaweedFS


@pytest.fixture(scope="module", params=[None, SeaweedFS, Rclone])
def bucket(request: pytest.FixtureRequest) -> Iterator[Bucket]:
    if request.param is None:
        yield MemoryBucket()
        return
    with request.param() as server, server.bucket("a/b") as opened, server.bucket("a/bc") as neighbour:
        trio.run(neighbour.put, "listed/0", b"not ours")
        yield opened


def test_an_object_is_read_whole_and_in_ranges(bucket: Bucket) -> None:
    data = random.Random(1).randbytes(3_000_001)
    trio.run(bucket.put, "objects/x", bytearray(data))
    assert trio.run(bucket.get, "objects/x") == data
    for offset, length in ((0, 1), (0, len(data)), (5, 2_000_000), (len(data) - 1, 1), (77, None)):
        assert trio.run(bucket.get, "objects/x", offset, length) == data[offset:][:length]
    pieces = trio.run(bucket.stream, "objects/x", 5, 2_000_003, lambda read: [read(2_000_000), read(3)])
    assert pieces == [data[5:2_000_005], data[2_000_005:2_000_008]]


@pytest.mark.parametrize(("offset", "length"), [(0, 6), (3, 3), (9, 1)])
def test_a_range_beyond_the_end_is_an_error(bucket: Bucket, offset: int, length: int) -> None:
    trio.run(bucket.put, "short", b"12345")
    with pytest.raises(errors.OutOfRange):
        trio.run(bucket.get, "short", offset, length)


def test_deleting_can_be_repeated(bucket: Bucket) -> None:
    trio.run(bucket.put, "gone", b"x")
    for _ in range(2):
        trio.run(bucket.delete, "gone")
        with pytest.raises(errors.NotFound):
            trio.run(bucket.get, "gone")


def test_a_listing_continues_after_a_name(bucket: Bucket) -> None:
    assert trio.run(bucket.list, "listed/") == []
    for name in "312":
        trio.run(bucket.put, f"listed/{name}", bytes(int(name)))
    found = trio.run(bucket.list, "listed/")
    assert sorted(one[:2] for one in found) == [("listed/1", 1), ("listed/2", 2), ("listed/3", 3)]
    assert trio.run(bucket.list, "listed/", found[0].name) == found[1:]
    assert trio.run(bucket.list, "listed/", found[2].name) == []
    assert {one for one in trio.run(bucket.list) if "listed" in one.name} == {*found}


def test_a_url_names_bucket_and_prefix() -> None:
    assert parse_url("s3://my.bucket/a/b-1/") == BucketAddress("my.bucket", "a/b-1")


@pytest.mark.parametrize(
    "url", ["s3://bucket", "s3://bucket/", "s3://bucket//a", "s3://bucket/a/..", "s3://me:hush@bucket/a", "a"]
)
def test_other_urls_are_refused_and_not_repeated(url: str) -> None:
    with pytest.raises(errors.InvalidArgument, match="s3://BUCKET/PREFIX") as refusal:
        parse_url(url)
    assert "hush" not in str(refusal.value)
