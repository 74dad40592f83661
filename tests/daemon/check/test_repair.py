"""`aspen check --offline --repair` on a state whose file is cut off or has lost pages: there is a way on.

So many runs of random damage as ASPEN_REPAIRS says.
"""

import os
import random
import shutil
from collections.abc import Callable
from contextlib import closing
from mmap import PAGESIZE
from pathlib import Path

import pytest
import trio

from aspenfs import errors
from aspenfs.backup.quorum_recovery import force_new_cluster
from aspenfs.cluster.peers import credentials
from aspenfs.cluster.state import quarantine
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.row_salvage import collect
from aspenfs.cluster.store import salvage
from aspenfs.daemon.check.node import CheckFinding
from aspenfs.host.state_directory import identity
from aspenfs.host.system import SystemEntropy
from aspenfs.state_machine import levels
from aspenfs.state_machine.types import put
from tests.support.backup.backed_up import applied, read_file, write_file
from tests.support.backup.survivor import a_survivor
from tests.support.cluster.node_on_disk import Node
from tests.support.cluster.old_state import compact, unseal
from tests.support.daemon.offline_check import check, damage_pages
from tests.support.sizes import sized
from tests.support.state_machine.subject import FakeClock

REPAIRS = int(os.environ.get("ASPEN_REPAIRS", sized(4, long=12)))
SEGMENT_BYTES = 1 << 16
FILES = {b"%03d" % number: random.Random(number).randbytes(number * 7 + 1) for number in range(120)}
FILES[b"large"] = random.Random(0).randbytes(300_000)
KEYS = {b"k/%03d" % number + b"x" * (number % 3 * 400): b"value %d" % number for number in range(60)}


def live(directory: Path, segment_bytes: int) -> None:
    async def main() -> None:
        with closing(Node(directory, segment_bytes)) as node:
            await node.volume.format()
            await node.store.require_level(levels.KNOWN)
            for number, (name, data) in enumerate(FILES.items()):
                await write_file(node, name, data)
                await node.make_and_remove(b"gone", bytes([number]) * 20_000)
                if number % 10 == 0:
                    await applied(node)
            node.chunk_store.delete(
                [
                    digest
                    for digest in list(node.chunk_store.digests())
                    if node.chunk_store.length(digest) == 20_000
                ]
            )
            for key, value in KEYS.items():
                await node.store.txn([], [put(key, value)])

    trio.run(main)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """`young` has its log from the first entry on, `old` only the end of it."""
    base = tmp_path_factory.mktemp("nodes")
    for name, segment_bytes in (("young", 16 * SEGMENT_BYTES), ("old", SEGMENT_BYTES)):
        (base / name).mkdir()
        live(base / name, segment_bytes)
    return base


@pytest.fixture
def old(nodes: Path, tmp_path: Path) -> Path:
    return shutil.copytree(nodes / "old", tmp_path / "node")


def repair(directory: Path) -> list[CheckFinding]:
    """Also checks that the damaged file is kept as it was."""
    before = salvage.file_of(directory).read_bytes()
    found = check(directory, repair=True)
    [kept] = salvage.kept_files(directory)
    assert kept.read_bytes() == before
    return found


def intact(directory: Path) -> set[bytes]:
    """The files and keys that read as they were written. No file has other bytes, and the node can write."""
    found = set()

    async def main() -> None:
        with closing(Node(directory, SEGMENT_BYTES)) as node:
            await node.volume.format()
            for name, data in FILES.items():
                try:
                    content = await read_file(node, name)
                except errors.NotFound, errors.Corrupt:
                    continue
                assert data.startswith(content), name  # a lost inode takes the file's size with it
                found.update([name] if content == data else [])
            found.update(key for key, record in node.store.range(b"k/", b"k0") if KEYS[key] == record.value)
            await write_file(node, b"new", b"new")
            await applied(node)
            assert await read_file(node, b"new") == b"new"

    trio.run(main)
    return found


def zero(directory: Path, start: int, size: int) -> None:
    with salvage.file_of(directory).open("r+b") as file:
        file.seek(start)
        file.write(bytes(size))


def cut(share: float) -> Callable[[Path], None]:
    def spoil(directory: Path) -> None:
        file = salvage.file_of(directory)
        os.truncate(file, int(file.stat().st_size * share))

    return spoil


def lose_heads(directory: Path) -> None:
    zero(directory, 0, 2 * PAGESIZE)


@pytest.mark.parametrize("spoil", [cut(0), cut(0.5), lose_heads])
def test_nothing_is_lost_while_the_log_has_its_first_entry(
    nodes: Path, tmp_path: Path, spoil: Callable[[Path], None]
) -> None:
    directory = shutil.copytree(nodes / "young", tmp_path / "node")
    credentials.establish(directory, FakeClock(), SystemEntropy())
    spoil(directory)
    found = repair(directory)
    assert all(finding.mended for finding in found)
    assert "nothing is lost" in found[1].text
    assert intact(directory) == {*FILES, *KEYS}


@pytest.mark.parametrize("head", [0, 1])
def test_nothing_is_lost_with_one_head(old: Path, head: int) -> None:
    zero(old, head * PAGESIZE, PAGESIZE)
    assert "nothing is lost" in repair(old)[1].text
    assert intact(old) == {*FILES, *KEYS}


def test_nothing_is_lost_with_a_page_of_the_last_transaction(old: Path) -> None:
    async def write() -> None:
        with closing(Node(old, SEGMENT_BYTES)) as node:
            await node.store.txn([], [put(b"z/last", b"the last write")])

    trio.run(write)
    zero(old, salvage.file_of(old).read_bytes().index(b"the last write") // PAGESIZE * PAGESIZE, PAGESIZE)
    assert "nothing is lost" in repair(old)[1].text
    assert b"z/last" in collect(salvage.file_of(old)).rows


@pytest.mark.parametrize("is_sealed", [True, False])
def test_all_rows_are_found_without_the_heads_and_are_called_doubtful(old: Path, is_sealed: bool) -> None:
    if not is_sealed:
        unseal(old / "state")
    lose_heads(old)
    assert any("may have been changed or deleted since" in finding.text for finding in repair(old))
    assert intact(old) == {*FILES, *KEYS}


def test_a_lost_page_is_named_and_its_bytes_are_not_taken_for_zeros(old: Path) -> None:
    data = compact(old / "state").read_bytes()
    zero(old, data.index(FILES[b"050"]) // PAGESIZE * PAGESIZE, PAGESIZE)
    found = repair(old)
    assert any("rows may be missing: from bytes of inode" in finding.text for finding in found)
    lost = {finding.where[1:].encode() for finding in found if "are lost: no blob" in finding.text}
    assert b"050" in lost
    assert intact(old) == {*FILES, *KEYS} - lost


def test_a_file_without_any_row_gives_an_empty_state_and_keeps_the_chunks(old: Path) -> None:
    cut(0)(old)
    assert any("rows may be missing: anywhere" in finding.text for finding in repair(old))
    check(old, repair=True)
    with closing(Node(old, SEGMENT_BYTES)) as node:
        assert node.chunk_store.stats().chunks
    intact(old)


def test_the_feature_level_outlives_its_row(old: Path) -> None:
    with closing(StateDb(old / "state")) as state, state._env.begin(write=True, db=state._root) as txn:
        txn.put(b"\0v", (txn.get(b"\0v") or b"")[:-1] + b"?")
    check(old, repair=True)
    with closing(StateDb(old / "state")) as state:
        assert levels.in_force(state) == levels.KNOWN


@pytest.mark.parametrize("seed", range(REPAIRS))
def test_whatever_is_lost_the_node_opens_and_each_wrong_row_is_accounted_for(old: Path, seed: int) -> None:
    draw, file = random.Random(seed), salvage.file_of(old)
    if seed % 4 == 3:
        compact(old / "state")
    sound, size = collect(file).rows, file.stat().st_size
    if seed % 2:
        cut(draw.random())(old)
    else:
        for _ in range(draw.choice((3, 10, 30))):
            zero(old, draw.randrange(size // 512 - 8) * 512, draw.choice((512, PAGESIZE)))
    found = collect(file)
    for key, row in sound.items():
        is_in_gap = any(low <= key and (high is None or key < high) for low, high in found.gaps)
        assert found.rows.get(key) == row or is_in_gap or found.nameless or key in found.lost, key
    assert all(sound.get(key) == row for key, row in found.rows.items() if key not in found.doubtful)
    check(old, repair=True)
    assert not [finding for finding in check(old, repair=False) if finding.part in ("state", "log")]
    intact(old)


def test_a_member_whose_cluster_is_gone_can_be_recovered(tmp_path: Path) -> None:
    a_survivor(tmp_path)
    damage_pages(tmp_path / "state", b"the old CA")
    [finding] = repair(tmp_path)
    assert f"remove {tmp_path / quarantine.FILE_NAME}, run aspen recover" in finding.text
    (tmp_path / quarantine.FILE_NAME).unlink()
    force_new_cluster(tmp_path, FakeClock(), SystemEntropy())
    assert check(tmp_path, repair=False) == []


def test_a_member_that_has_lost_its_configuration_does_not_go_on_alone_unasked(tmp_path: Path) -> None:
    a_survivor(tmp_path)
    lose_heads(tmp_path)
    [finding] = check(tmp_path, repair=True)
    assert not finding.mended
    assert not salvage.kept_files(tmp_path)
    assert f"remove {tmp_path / identity.NODE_CERTIFICATE_FILE}, repeat this command" in finding.text
    (tmp_path / identity.NODE_CERTIFICATE_FILE).unlink()
    repair(tmp_path)
    force_new_cluster(tmp_path, FakeClock(), SystemEntropy())
    assert check(tmp_path, repair=False) == []


def test_a_state_that_is_older_than_its_log_is_left_alone(old: Path) -> None:
    shutil.rmtree(old / "state")
    StateDb(old / "state").close()
    [finding] = check(old, repair=True)
    assert "the state ends with entry 0" in finding.text
    assert not salvage.kept_files(old)


def damage_log(directory: Path, data: bytes) -> None:
    [file] = [file for file in (directory / "wal").glob("0*.wal") if data in file.read_bytes()]
    file.write_bytes(file.read_bytes().replace(data, data.upper()))


@pytest.mark.parametrize(("damaged", "kept"), [(b"applied", 4), (b"third", 2)])
def test_a_damaged_log_gives_way_to_the_entries_that_continue_the_state(
    old: Path, damaged: bytes, kept: int
) -> None:
    words = [b"applied", b"second", b"third", b"fourth"]

    async def write() -> int:
        node = Node(old, SEGMENT_BYTES)
        for word in words:
            await node.store.txn([], [put(b"z/" + word, b"")])
            if word == b"applied":
                await applied(node)
        revision = await node.store.committed()
        node.die()
        return revision

    revision = trio.run(write)
    credentials.establish(old, FakeClock(), SystemEntropy())
    log_id = identity.read_log_id(old)
    damage_log(old, b"z/" + damaged)
    before = {file.name: file.read_bytes() for file in (old / "wal").iterdir()}
    assert not check(old, repair=False)[0].mended
    found = check(old, repair=True)
    assert all(finding.mended for finding in found)
    assert f"All entries up to {revision - 4 + kept} are kept" in found[1].text
    assert {file.name: file.read_bytes() for file in (old / "wal.damaged.1").iterdir()} == before
    assert identity.read_log_id(old) == log_id
    with closing(Node(old, SEGMENT_BYTES)) as node:
        assert {key[2:] for key, _ in node.store.range(b"z/", b"z0")} == {*words[:kept]}
        assert node.store.revision >= revision
    assert intact(old) == {*FILES, *KEYS}


def test_a_log_that_has_lost_its_end_is_made_to_continue_the_state(old: Path) -> None:
    [file] = [file for file in (old / "wal").glob("0*.wal") if b"value 59" in file.read_bytes()]
    data = file.read_bytes()
    file.write_bytes(data[: data.index(b"value 59")].ljust(len(data), b"\0"))
    assert "the state has entry" in check(old, repair=True)[0].text
    assert intact(old) == {*FILES, *KEYS}


def test_with_log_and_state_damaged_the_loss_is_not_hidden(old: Path) -> None:
    damage_log(old, b"value 59")
    cut(0)(old)
    assert any("rows may be missing: anywhere" in finding.text for finding in repair(old))
    intact(old)


def test_a_member_with_a_damaged_log_does_not_go_on_unasked(tmp_path: Path) -> None:
    a_survivor(tmp_path)
    damage_log(tmp_path, b"the old CA")
    [finding] = check(tmp_path, repair=True)
    assert "remove this node on another one" in finding.text
    (tmp_path / identity.NODE_CERTIFICATE_FILE).unlink()
    assert check(tmp_path, repair=True)[0].mended
    force_new_cluster(tmp_path, FakeClock(), SystemEntropy())
    assert check(tmp_path, repair=False) == []


def test_a_missing_log_is_replaced_by_one_that_continues_the_state(old: Path) -> None:
    shutil.rmtree(old / "wal")
    assert not check(old, repair=False)[0].mended
    assert {finding.mended for finding in check(old, repair=True)} == {True}
    assert intact(old) == {*FILES, *KEYS}


def test_a_certificate_does_not_outlive_the_log_that_it_names(old: Path) -> None:
    credentials.establish(old, FakeClock(), SystemEntropy())
    shutil.rmtree(old / "wal")
    [finding] = check(old, repair=True)
    assert f"remove {old / identity.NODE_CERTIFICATE_FILE}, repeat this command" in finding.text
    (old / identity.NODE_CERTIFICATE_FILE).unlink()
    assert check(old, repair=True)[0].mended
    force_new_cluster(old, FakeClock(), SystemEntropy())
    assert intact(old) == {*FILES, *KEYS}
