"""`aspen check` on a stopped node: what it reports, and what --repair may change."""

from collections.abc import Callable
from mmap import PAGESIZE
from pathlib import Path

import pytest

from aspenfs.blobs.store import BlobStore
from aspenfs.daemon.checking import Finding, check_offline
from aspenfs.daemon.paths import StateDirectory
from aspenfs.runtime.machine.disk import RealDisk
from tests.runtime.backup.backed_up import FILES, applied, on_a_node
from tests.runtime.backup.test_recovering import a_survivor


def check(directory: Path, *, repair: bool) -> list[Finding]:
    return list(check_offline(StateDirectory(directory), repair=repair, done=lambda totals: None))


def damage(directory: Path, data: bytes) -> None:
    """Changes the last byte of each copy of `data`."""
    [file] = [file for file in directory.rglob("*") if file.is_file() and data in file.read_bytes()]
    file.write_bytes(file.read_bytes().replace(data, data[:-1] + bytes([data[-1] ^ 1])))


def test_a_repair_of_a_sound_node_deletes_only_chunks_without_a_name(tmp_path: Path) -> None:
    on_a_node(tmp_path, applied)
    blobs = BlobStore.open(RealDisk(tmp_path))
    unnamed = blobs.put(b"stored just before a crash")
    blobs.close()
    for repair in (False, True):
        assert check(tmp_path, repair=repair) == []
        blobs = BlobStore.open(RealDisk(tmp_path))
        assert blobs.has(unnamed) != repair
        blobs.close()
    assert check(tmp_path, repair=False) == []


@pytest.mark.parametrize("repair", [False, True])
def test_a_damaged_chunk_is_reported(tmp_path: Path, repair: bool) -> None:
    on_a_node(tmp_path, applied)
    damage(tmp_path / "blobs", FILES[b"two"][:100])
    found = [(finding.part, finding.mended) for finding in check(tmp_path, repair=repair)]
    assert found[0] == ("blobs", repair)
    assert not repair or ("files", False) in found


def damage_pages(directory: Path, data: bytes) -> None:
    """Changes the number in the head of each page of LMDB that holds `data`."""
    content = bytearray((directory / "data.mdb").read_bytes())
    for start in range(0, len(content), PAGESIZE):
        content[start] ^= data in content[start : start + PAGESIZE]
    (directory / "data.mdb").write_bytes(content)


@pytest.mark.parametrize("spoil", [damage, damage_pages])
def test_a_repair_gives_up_no_row_that_other_members_have(
    tmp_path: Path, spoil: Callable[[Path, bytes], None]
) -> None:
    a_survivor(tmp_path)
    spoil(tmp_path / "state", b"the old CA")
    found = check(tmp_path, repair=True)
    assert "other nodes have what is damaged here" in found[-1].text
    assert not any(finding.mended for finding in found)
