"""Each field of LMDB's own structures, damaged in turn: the check at a start, salvage, reads, scrubbing."""

import logging
import mmap
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import trio

from aspenfs.cluster.state import database, scrubber
from aspenfs.cluster.state.check import verify_file
from aspenfs.cluster.state.damage import StateDamage
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.longkeys import KEY_PART_BYTES
from aspenfs.cluster.state.pages import PageWalker
from aspenfs.cluster.state.row_salvage import collect
from aspenfs.errors import Corrupt
from tests.support.cluster.transfer_wire import META, record
from tests.support.waiting import until

PAGE = min(mmap.PAGESIZE, 32_768)
FREE_TREE, MAIN_TREE, TRANSACTION = 40, 88, 144  # offsets in a head
ENTRIES, ROOT = 32, 40  # offsets in a tree
ROWS = [(b"k/large", record(b"LARGE" * PAGE)), (b"k/small", record(b"SMALL"))]


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateDb]:
    with closing(StateDb(tmp_path / "state", syncing=False)) as state:
        state.apply(ROWS, 1, META)
        state.refresh()
        yield state


@pytest.fixture
def file(tmp_path: Path, state: StateDb) -> Path:
    return tmp_path / "state" / "data.mdb"


def overwrite(file: Path, structure: str, offset: int, new: bytes) -> None:
    data = file.read_bytes()

    def number(at: int, size: int = 8) -> int:
        return int.from_bytes(data[at : at + size], "little")

    head = max((0, PAGE), key=lambda at: number(at + TRANSACTION))
    free, main = (number(head + tree + ROOT) * PAGE for tree in (FREE_TREE, MAIN_TREE))
    places = {
        "file": 0,
        "head": head,
        "free list": free + number(free + 16, 2) + 16,
        "root tree": data.index(b"root", main) + 4,
        "leaf": data.index(b"SMALL") // PAGE * PAGE,
        "overflow": data.index(b"LARGE") // PAGE * PAGE,
        "configuration": data.index(META["configuration"]),
    }
    with file.open("r+b") as opened:
        opened.seek(places[structure] + offset)
        opened.write(new)


@pytest.mark.parametrize(("structure", "offset", "new", "cause"), [
    ("file", FREE_TREE, b"\x01", r"page size of \d+ bytes"),
    ("head", 16, b"\x00", "invalid LMDB file header"),
    ("head", MAIN_TREE + 4, b"\x01", "invalid LMDB root trees"),
    ("configuration", 0, b"?", "metadata does not match"),
    ("free list", 0, b"\xff", "list of free pages"),
    ("root tree", -1, b"z", "'root' is missing"),
    ("root tree", 4, b"\x01", "entry in the list of trees"),
    ("root tree", ENTRIES, b"\x09", "but should have"),
    ("root tree", ROOT, b"\xff", "beyond the end"),
    ("root tree", ROOT, b"\x01", "which is already in use"),
    ("leaf", 0, b"\xff", "unexpected page"),
    ("leaf", 14, b"\xff\xff", "invalid page header"),
    ("overflow", 12, b"\xff", "invalid overflow pages of a large value"),
])  # fmt: skip
def test_damage_is_named_and_salvage_keeps_the_intact_rows(
    file: Path, structure: str, offset: int, new: bytes, cause: str
) -> None:
    overwrite(file, structure, offset, new)
    with pytest.raises(Corrupt, match=cause):
        verify_file(str(file))
    assert collect(file, uses_heads=structure != "head").rows.keys() == dict(ROWS).keys()


def test_a_file_that_is_empty_or_unreadable_is_damage(tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    for path, cause in ((tmp_path / "empty", "the file ends"), (tmp_path, "cannot be read")):
        with pytest.raises(Corrupt, match=cause):
            verify_file(str(path))


def test_a_read_that_meets_a_damaged_page_reports_damage_of_the_whole(state: StateDb, file: Path) -> None:
    reports: list[Corrupt] = []
    state.report_damage_to(reports.append)
    overwrite(file, "leaf", 10, b"\0")  # its flags
    with pytest.raises(Corrupt):
        state.get(b"k/small")
    state.refresh()
    with pytest.raises(Corrupt):
        list(state.items(b"k/", b""))
    assert [report.key for report in reports] == [b"", b""]


@pytest.mark.parametrize("grown", [False, True])
def test_the_scrubber_reports_a_damaged_page_unless_the_file_grows_too_much(
    state: StateDb, file: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, grown: bool
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(scrubber, "_PAGES_A_PAUSE", 1)
    monkeypatch.setattr(scrubber, "DIGEST_PERCENT", 100)
    monkeypatch.setattr(scrubber, "DIGEST_GROWTH_BYTES_MAX", -1 if grown else 0)
    overwrite(file, "leaf", 0, b"\xff")
    reports: list[Corrupt] = []

    async def main() -> None:
        damage = StateDamage(reports.append)
        with damage.notifying():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(scrubber.Scrubber(state, damage, due=True).run)
                await until(lambda: reports or "grew too much" in caplog.text)
                nursery.cancel_scope.cancel()

    trio.run(main)
    assert len(reports) == (0 if grown else 1)


def test_a_head_that_is_read_while_it_is_written_is_read_again(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def torn_once(pages: PageWalker) -> list[bytes]:
        monkeypatch.undo()
        return [bytes(len(head)) for head in pages._heads()]

    monkeypatch.setattr(PageWalker, "_heads", torn_once)
    assert len(collect(file).rows) == len(ROWS)


def test_salvage_invents_no_key_for_a_row_whose_beginning_is_lost(state: StateDb, file: Path) -> None:
    key = b"k/" + b"x" * KEY_PART_BYTES
    state.apply([(key, record(b"long"))], 2)
    with state._env.begin(write=True, db=state._root) as txn:
        assert txn.delete(key[:KEY_PART_BYTES])
    assert collect(file).rows.keys() == dict(ROWS).keys()


def test_the_gap_below_a_long_key_covers_every_continuation(state: StateDb, file: Path) -> None:
    key = b"k/".ljust(KEY_PART_BYTES, b"x") + b"\xff\xff"
    state.apply([(key, record(b"LONG"))], 2)
    overwrite(file, "file", file.read_bytes().index(b"LONG") // PAGE * PAGE, bytes(PAGE))
    found = collect(file)
    assert key not in found.rows
    assert any(low <= key and (high is None or key < high) for low, high in found.gaps)


def test_on_a_machine_with_another_page_layout_lmdb_reads_the_rows(
    state: StateDb, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database, "READABLE", False)
    monkeypatch.delattr(database, "verify_file")
    overwrite(file, "file", file.read_bytes().index(b"SMALL") + 5, b"!")  # its checksum
    assert state.verify().damaged == (b"k/small",)
    overwrite(file, "file", file.read_bytes().index(b"k/small") - 2, b"\0")  # the size of its key
    with pytest.raises(Corrupt, match="does not match its checksum"):
        state.verify()
    overwrite(file, "leaf", 10, b"\0")  # its flags
    with pytest.raises(Corrupt, match="MDB_CORRUPTED"):
        state.verify()
