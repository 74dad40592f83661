"""The format of continuous backups, and the writer of one point."""

import random
from pathlib import Path

import msgpack
import pytest
import trio

from aspenfs import errors
from aspenfs.backup.continuous import format as fmt
from aspenfs.backup.continuous.blocks import KnownBlocks, read_block
from aspenfs.chunks.bucket.port import ListedObject
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.cluster.transfer.blocks import digest_of
from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.host.system import SystemEntropy
from aspenfs.limits import KIB
from aspenfs.state_machine.types import delete, put
from tests.support.backup.backed_up import FILES, applied, damage, on_a_node
from tests.support.backup.points import IDENTITY, NAME_KEY, TIME_S, read_point, write_point

GOLDEN = Path(__file__).resolve().parents[1] / "golden" / "point-v1"


class DictBucket(dict):
    async def put(self, name, data, *, exclusive):
        assert exclusive
        if name in self:
            raise errors.AlreadyExists(name)
        self[name] = data

    async def list(self, prefix):
        return [ListedObject(name, len(self[name]), 0) for name in sorted(self) if name.startswith(prefix)]

    async def get(self, name):
        return self[name]


def state_hash(node):
    with node.store.read_view() as view:
        return digest_of(view).digest


async def put_keys(node, numbers, randomness):
    await node.store.txn([], [put(b"z/%05d" % number, randomness.randbytes(4000)) for number in numbers])


def test_a_point_has_the_rows_and_chunks_of_its_read_view(tmp_path):
    async def scenario(node):
        bucket = DictBucket()
        name = await write_point(bucket, node)
        content = await read_point(bucket, name)
        assert fmt.parse_point_name(str(name)) == name == (1, TIME_S, True)
        assert content.state_hash == state_hash(node)
        assert content.point.header.row_bytes == len(content.packed_rows)
        assert FILES[b"two"] in content.chunks.values()
        assert not any(b"inline" in body for body in bucket.values())

    on_a_node(tmp_path, scenario)


def test_a_run_reads_and_stores_only_what_has_changed(tmp_path):
    async def scenario(node):
        randomness = random.Random(1)
        for start in range(0, 1000, 100):
            await put_keys(node, range(start, start + 100), randomness)
        bucket = DictBucket()
        memory = {"stored_parts": set(), "known_blocks": KnownBlocks()}
        await write_point(bucket, node, **memory)
        full_bytes = sum(map(len, bucket.values()))
        for generation in range(2, 30):
            # Keys before, among and behind the others, in a new keyspace, and at the very end.
            keys = [randomness.choice([b"y", b"z/", b"\xff"]) + b"%05d" % randomness.randrange(1100)]
            keys.append(b"z/%05d" % randomness.randrange(1000))
            await node.store.txn([], [put(keys[0], b"new"), delete(keys[1])])
            memory["known_blocks"].forget(keys)
            former_bytes = sum(map(len, bucket.values()))
            name = await write_point(bucket, node, generation, **memory)
            assert sum(map(len, bucket.values())) - former_bytes < full_bytes / 6
            assert (await read_point(bucket, name)).state_hash == state_hash(node)
        former_count = len(bucket)
        await write_point(bucket, node, 30)  # another member, which cuts all rows, finds the same parts
        assert len(bucket) == former_count + 1

    on_a_node(tmp_path, scenario)


def test_a_changed_row_of_a_chunk_costs_a_small_block(tmp_path):
    async def scenario(node):
        randomness = random.Random(1)
        keys = [CHUNK_PREFIX + randomness.randbytes(32) for _ in range(4000)]
        for start in range(0, len(keys), 100):
            await node.store.txn([], [put(key, bytes(8)) for key in keys[start : start + 100]])
        await applied(node)
        with node.store.read_view() as view:
            sizes = [len(read_block(view, key)[0]) for key in keys[:100]]
        assert sum(sizes) / len(sizes) < 24 * KIB

    on_a_node(tmp_path, scenario)


def test_a_damaged_chunk_makes_the_point_incomplete(tmp_path):
    async def scenario(node):
        digest = damage(node, tmp_path, FILES[b"two"])
        bucket = DictBucket()
        name = await write_point(bucket, node)
        assert str(name).endswith("-incomplete")
        assert (await read_point(bucket, name)).point.lost == [digest]

    on_a_node(tmp_path, scenario)


def test_parts_are_renewed_evenly_and_each_name_tells_the_times_that_it_covers():
    digests = [number.to_bytes(32) for number in range(3000)]
    names = [fmt.PartNames(NAME_KEY, 30, TIME_S).of(digest) for digest in digests]
    assert all(map(fmt.is_part_name, names))
    for passed_s in (-30, -1, 1, 10, 30):
        later_names = fmt.PartNames(NAME_KEY, 30, TIME_S + passed_s)
        is_renewed = [later_names.of(digest) != name for digest, name in zip(digests, names, strict=True)]
        assert sum(is_renewed) == pytest.approx(100 * abs(passed_s), rel=0.25)
        assert is_renewed == [TIME_S + passed_s not in fmt.covered_times(name, 30) for name in names]


@pytest.mark.parametrize("name", ["points/", "points/notes.txt", f"points/{1:016x}-20271399T000000Z"])
def test_a_strange_object_is_no_point(name):
    assert fmt.parse_point_name(name) is None


def test_a_damaged_or_foreign_object_gives_a_clear_error():
    body = fmt.seal(bytes(1000), [IDENTITY.recipient], SystemEntropy())
    for damaged_body in (b"", body[:-1], body[:50], body + b"x"):
        with pytest.raises(errors.Corrupt):
            fmt.unseal(damaged_body, [IDENTITY], "a part")
    with pytest.raises(errors.Corrupt, match="too large"):
        fmt.unseal(body, [IDENTITY], "a part", 999)
    with pytest.raises(errors.AccessDenied):
        fmt.unseal(body, [X25519Identity(b"x" * 32)], "a part")
    with pytest.raises(errors.Corrupt, match="a newer one"):
        fmt.unpack_point(msgpack.packb({"format": 2, "level": 1}), "a point")
    with pytest.raises(errors.Corrupt, match="missing or invalid fields"):
        fmt.unpack_point(msgpack.packb({"format": 1, "level": 1}), "a point")


def test_a_point_of_format_1_is_read_for_ever():
    bucket = DictBucket({str(path.relative_to(GOLDEN)): path.read_bytes() for path in GOLDEN.glob("*/*")})
    content = trio.run(read_point, bucket, fmt.PointName(1, TIME_S, is_complete=True))
    assert content.state_hash.hex() == "ba30c2575e15a6138a888acb150e8317f0005fe42acbac5e268b404c26b41362"
    assert list(content.chunks.values()) == [b"a chunk of a file, " * 1500]


def test_a_damaged_chunk_that_cannot_be_replaced_makes_the_point_incomplete(tmp_path):
    class AddingBucket(DictBucket):
        async def put(self, name, data, *, exclusive):
            if not exclusive:
                raise errors.BucketRefused("denied")
            await super().put(name, data, exclusive=exclusive)

    async def scenario(node):
        bucket = AddingBucket()
        whole = await read_point(bucket, await write_point(bucket, node))
        digest = min(whole.chunks)
        name = await write_point(bucket, node, 2, damaged_parts={whole.point.names.of(digest)})
        assert (name.is_complete, (await read_point(bucket, name)).point.lost) == (False, [digest])

    on_a_node(tmp_path, scenario)
