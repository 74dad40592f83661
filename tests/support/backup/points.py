"""Writes a point of continuous backups from a node without a daemon, and reads one in the plainest way."""

from contextlib import suppress
from typing import NamedTuple

from blake3 import blake3

from aspenfs import errors
from aspenfs.backup.continuous import format as fmt
from aspenfs.backup.continuous.blocks import KnownBlocks
from aspenfs.backup.continuous.writer import PERIOD_S, PointPlan, PointWriter, ViewSource
from aspenfs.backup.format import BackupHeader
from aspenfs.chunks.core.references import count_in
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.state_machine import records, rows
from tests.support.backup.backed_up import applied

IDENTITY = X25519Identity(bytes(range(32)))
NAME_KEY = b"n" * fmt.NAME_KEY_BYTES
TIME_S = 1_800_000_000


async def write_point(
    bucket,
    node,
    generation=1,
    time_s=TIME_S,
    *,
    stored_parts=None,
    known_blocks=None,
    period_s=PERIOD_S,
    **options,
) -> fmt.PointName:
    """Backs up `node` for IDENTITY. Without `stored_parts`, it offers the bucket every part."""

    def read_chunk(digest):
        with suppress(errors.NotFound, errors.Corrupt):
            return node.chunk_store.read(digest)
        return None

    await applied(node)
    who = node.store.identity
    with node.store.read_view() as view:
        header = BackupHeader(
            who.cluster_id, who.name, who.node_id, view.applied_index, view.term, time_s * 10**9, "test", 0, 0
        )
        plan = PointPlan(header, view.level, [IDENTITY.recipient], NAME_KEY, period_s)
        stored_parts = set() if stored_parts is None else stored_parts
        writer = PointWriter(bucket, plan, stored_parts, known_blocks or KnownBlocks(), **options)
        return await writer.write_point(await writer.write_parts(ViewSource(view, read_chunk)), generation)


class PointContent(NamedTuple):
    point: fmt.Point
    packed_rows: bytes
    chunks: dict[bytes, bytes]
    part_names: set[str]

    @property
    def state_hash(self) -> bytes:
        return blake3(self.packed_rows).digest()


async def read_point(bucket, name, identity=IDENTITY, cache=None) -> PointContent:
    """Reads all of a point, and checks each digest. `cache` keeps the parts that were read, by name."""
    cache = {} if cache is None else cache
    part_names = set()

    async def read_part(digest):
        part_name = point.names.of(digest)
        part_names.add(part_name)
        if part_name not in cache:
            cache[part_name] = fmt.unseal(await bucket.get(part_name), [identity], part_name)
            assert blake3(cache[part_name]).digest() == digest
        return cache[part_name]

    point = fmt.unpack_point(fmt.unseal(await bucket.get(str(name)), [identity], str(name)), str(name))
    blocks = []
    for list_entry in point.lists:
        entries = fmt.unpack_list(await read_part(list_entry.digest), "a list")
        assert entries[0].first_key == list_entry.first_key
        for entry in entries:
            blocks.append(await read_part(entry.digest))
            assert next(rows.unpack(blocks[-1]))[0] == entry.first_key
    packed_rows = b"".join(blocks)
    chunks = {}
    for key, record in rows.unpack(packed_rows):
        digest = key.removeprefix(CHUNK_PREFIX)
        if key.startswith(CHUNK_PREFIX) and count_in(records.unpack(record)) > 0 and digest not in point.lost:
            chunks[digest] = await read_part(digest)
    assert len(chunks) + len(point.lost) == point.chunk_count
    return PointContent(point, packed_rows, chunks, part_names)
