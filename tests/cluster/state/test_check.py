"""Changed bytes anywhere in the file of the state database: found before it is opened, or when a row is read.

So many runs as ASPEN_FLIPS says.
"""

import os
import random
from pathlib import Path

import pytest

from aspenfs.cluster.state.check import verify_file
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.row_salvage import collect
from aspenfs.cluster.state.scrubber import before_start
from aspenfs.errors import Corrupt
from aspenfs.state_machine import records
from aspenfs.state_machine.types import NO_ATTRIBUTES, Record
from tests.support.cluster.old_state import compact
from tests.support.sizes import long_only, sized

FLIPS = int(os.environ.get("ASPEN_FLIPS", sized(60, long=150)))
Items = dict[bytes, Record]


def record(value: bytes) -> Record:
    return Record(value, 1, 1, 1, 0, 0, NO_ATTRIBUTES)


@pytest.fixture(scope="module")
def sound(tmp_path_factory: pytest.TempPathFactory) -> tuple[bytes, Items]:
    """The bytes of a state database with a life behind it, and what is in it."""
    directory, draw = tmp_path_factory.mktemp("sound") / "state", random.Random(5)
    state, items = StateDb(directory, syncing=False), dict[bytes, Record]()
    for index in range(1, 40):
        changes: dict[bytes, Record | None] = {}
        for _ in range(60):
            key = draw.choice(
                (
                    b"f/i" + draw.randrange(400).to_bytes(8, "big"),
                    b"k/app/%d" % draw.randrange(99),
                    b"k/" + b"x" * draw.randrange(1, 1300),
                )
            )
            size = draw.choice((5, 300, 3000, 9000)) if draw.random() < 0.05 else 88
            changes[key] = None if draw.random() < 0.3 else record(draw.randbytes(size))
        state.apply([*changes.items()], index, {"term": bytes(8), "configuration": b"\x90"})
        for key, change in changes.items():
            items.pop(key, None)
            if change is not None:
                items[key] = change
    state.close()
    return compact(directory).read_bytes(), items


def check_salvage(file: Path, items: Items) -> bool:
    """Whether all but a page of it can be kept. Nothing that is kept may be wrong."""
    found = collect(file)
    assert {key: records.unpack(value) for key, value in found.rows.items()}.items() <= items.items()
    return len(items) - len(found.rows) < 60


@long_only
def test_every_answer_is_right_or_an_error_whatever_byte_has_changed(
    tmp_path: Path, sound: tuple[bytes, Items]
) -> None:
    data, items = sound
    absent = [b"f/i" + number.to_bytes(8, "big") for number in range(400)]
    refused = damaged = kept = 0
    for seed in range(FLIPS):
        draw = random.Random(seed)
        flipped = bytearray(data)
        flipped[draw.randrange(len(data))] ^= draw.choice((draw.randrange(1, 256), 1 << draw.randrange(8)))
        (tmp_path / "data.mdb").write_bytes(flipped)
        try:
            seen = before_start(tmp_path, 60.0)
        except Corrupt:
            refused += 1
            kept += check_salvage(tmp_path / "data.mdb", items)
            continue
        assert seen is not None
        state = StateDb(tmp_path, syncing=False)
        for key in {*items, *absent} - {*seen.damaged}:
            assert state.get(key) == items.get(key), (seed, key)
        for key in seen.damaged:
            damaged += 1
            with pytest.raises(Corrupt):
                state.get(key)
        # What is written upon it astonishes nobody either.
        gone = sorted({*items} - {*seen.damaged})[::2]
        new = [(b"k/new%d" % number, record(b"new")) for number in range(99)]
        state.apply([*((key, None) for key in gone), *new], 50)
        state.refresh()
        assert {key for key in items if key not in seen.damaged and state.get(key) is not None} == {
            *items
        } - {*seen.damaged} - {*gone}
        assert state.verify().damaged == seen.damaged
        state.close()
    assert damaged
    assert refused >= kept > refused * 0.9


def test_a_file_that_ends_early_is_refused(tmp_path: Path, sound: tuple[bytes, Items]) -> None:
    data, _ = sound
    (tmp_path / "data.mdb").write_bytes(data[: len(data) // 2])
    with pytest.raises(Corrupt, match="the file ends within this page"):
        before_start(tmp_path, 0.0)  # however large it is: LMDB would die of SIGBUS


def test_a_state_that_takes_too_long_is_looked_at_later(tmp_path: Path, sound: tuple[bytes, Items]) -> None:
    (tmp_path / "data.mdb").write_bytes(sound[0])
    assert before_start(tmp_path, 0.0) is None
    assert before_start(tmp_path / "nothing") is None


def test_the_state_is_checked_beside_a_writer(tmp_path: Path) -> None:
    state = StateDb(tmp_path, syncing=False)
    state.apply([(b"f/%05d" % number, record(b"value")) for number in range(5000)], 1)
    index = 1

    def write() -> None:  # between any two pages
        nonlocal index
        index += 1
        state.apply([(b"f/%05d" % (index * 37 % 5000), record(b"%d" % index))], index)

    seen = state.verify(write)
    assert (seen.keys, seen.damaged) == (5000, ())
    assert seen.applied_index < index - 50
    with pytest.raises(LookupError):
        verify_file(str(tmp_path / "data.mdb"), 2)
    state.close()


def test_rows_are_looked_over_by_lmdb_where_its_pages_can_not_be_read(tmp_path: Path) -> None:
    state = StateDb(tmp_path, syncing=False)
    state.apply([(b"k/%d" % number, record(b"value")) for number in range(9)], 7)
    with state._env.begin(write=True, db=state._root) as txn:
        for key in (b"k/3", b"k/8"):
            txn.put(key, (txn.get(key) or b"")[:-1] + b"?")
    with state.read_view() as read_view:
        seen = read_view.verify(lambda: None)
    assert seen[:2] == state.verify()[:2] == (7, 9)
    assert seen.damaged == state.verify().damaged == (b"k/3", b"k/8")
    state.close()
