"""`aspen check` on a stopped node: what it reports, and what --repair may change."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import lmdb
import pytest

from aspenfs.chunks.bucket import settings
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.chunks.local.format import digest_of
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.chunks.objects.rows import Manifest, registration
from aspenfs.cluster.state.database import StateDb
from aspenfs.host.disk import RealDisk
from tests.support.backup.backed_up import FILES, applied, on_a_node
from tests.support.backup.survivor import a_survivor
from tests.support.cluster.node_on_disk import Node
from tests.support.daemon.offline_check import check, damage_pages


def damage(directory: Path, data: bytes) -> None:
    """Changes the last byte of each copy of `data`."""
    [file] = [file for file in directory.rglob("*") if file.is_file() and data in file.read_bytes()]
    file.write_bytes(file.read_bytes().replace(data, data[:-1] + bytes([data[-1] ^ 1])))


def test_a_repair_of_a_sound_node_deletes_only_chunks_without_a_name(tmp_path: Path) -> None:
    on_a_node(tmp_path, applied)
    chunk_store = ChunkStore.open(RealDisk(tmp_path))
    unnamed = chunk_store.put(b"stored just before a crash")
    chunk_store.close()
    for repair in (False, True):
        assert check(tmp_path, repair=repair) == []
        chunk_store = ChunkStore.open(RealDisk(tmp_path))
        assert chunk_store.has(unnamed) != repair
        chunk_store.close()
    assert check(tmp_path, repair=False) == []


@pytest.mark.parametrize("repair", [False, True])
def test_a_damaged_chunk_is_reported(tmp_path: Path, repair: bool) -> None:
    on_a_node(tmp_path, applied)
    damage(tmp_path / "blobs", FILES[b"two"][:100])
    found = [(finding.part, finding.mended) for finding in check(tmp_path, repair=repair)]
    assert found[0] == ("blobs", repair)
    assert not repair or ("files", False) in found


@pytest.mark.parametrize("spoil", [damage, damage_pages])
def test_a_repair_gives_up_no_row_that_other_members_have(
    tmp_path: Path, spoil: Callable[[Path, bytes], None]
) -> None:
    a_survivor(tmp_path)
    spoil(tmp_path / "state", b"the old CA")
    found = check(tmp_path, repair=True)
    assert "other nodes have intact copies of the damaged data" in found[-1].text
    assert not any(finding.mended for finding in found)


@pytest.mark.parametrize("key", [settings.KEY, settings.COPY, CHUNK_PREFIX + digest_of(FILES[b"two"])])
def test_a_repair_loses_neither_the_key_of_the_objects_nor_a_location(tmp_path: Path, key: bytes) -> None:
    digest, values = digest_of(FILES[b"two"]), []
    place = settings.BucketPlace(1, BucketAddress("storage", "demo"), b"owner", b"k" * 32)

    async def upload(node: Node) -> None:
        await settings.change(node.store, lambda old: old.with_place(place))
        await node.store.txn([], registration(Manifest.of_chunks(1, b"i" * 16, [(digest, FILES[b"two"])])))
        await applied(node)
        values.append(node.store.range(key, key + b"\0")[0][1].value)

    on_a_node(tmp_path, upload)
    with lmdb.open(str(tmp_path / "state"), max_dbs=8) as state, state.begin(write=True) as txn:
        table = state.open_db(b"root", txn)
        txn.put(key, bytes(txn.get(key, db=table) or b"")[::-1], db=table)
    assert {finding.mended for finding in check(tmp_path, repair=True)} == {True}
    assert check(tmp_path, repair=False) == []
    with closing(StateDb(tmp_path / "state")) as repaired, repaired.read_view() as read_view:
        assert [row.value for _, row in read_view.scan(key, key + b"\0")] == values
