"""A pack or LFS object that is open stays readable after its row is removed."""

import random
from hashlib import sha256

from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.lfs.pointers import Pointer
from aspenfs.features.forge.service import lfs
from tests.features.forge.paths import Paths
from tests.support.forge.forges import Bytes
from tests.support.forge.teams import in_team

DATA = random.Random(1).randbytes(2_500_000)


async def assert_pinned_until_release(chunks, file):
    assert sorted(chunks.pinned) == sorted(chunks.held)
    assert await file.read(0, len(DATA)) == DATA
    await file.release()
    assert not chunks.pinned


@in_team
async def test_an_open_pack_pins_its_chunks(team, tmp_path, monkeypatch):
    monkeypatch.setattr("aspenfs.features.forge.core.objects.storage.DIGESTS_MAX", 1)  # a row for each chunk
    name = b"1" * 20
    await team.repository.git_objects.add(rows.PACK, name, Bytes(DATA), b"index", 1, 1)
    file = await Paths(team, tmp_path).open(f"r.git/objects/pack/pack-{name.hex()}.pack")
    await team.repository.git_objects.remove(rows.PACK, name)
    await assert_pinned_until_release(team.forge.chunks, file)


@in_team
async def test_an_open_lfs_object_pins_its_chunks(team, tmp_path):
    oid = sha256(DATA).hexdigest()
    await lfs.receive_file(team.repository, Pointer(oid, len(DATA)), Bytes(DATA), team.forge.clock)
    file = await Paths(team, tmp_path).open(f"r.git/lfs/objects/{oid[:2]}/{oid[2:4]}/{oid}")
    await team.repository.lfs.remove_all()
    await assert_pinned_until_release(team.forge.chunks, file)
