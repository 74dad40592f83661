"""States are read for ever: `tests/golden/state-v1` of release 0.1.0, `state-v2` with seals; 5 rows each."""

import shutil
from pathlib import Path

import pytest

from aspenfs.cluster.state.database import StateDb
from aspenfs.state_machine.types import NO_ATTRIBUTES, Record

GOLDEN = Path(__file__).resolve().parents[2] / "golden"


@pytest.mark.parametrize(("name", "seals"), [("state-v1", False), ("state-v2", True)])
def test_state_of_each_format_is_read(tmp_path: Path, name: str, seals: bool) -> None:
    shutil.copytree(GOLDEN / name, tmp_path / "state")
    db = StateDb(tmp_path / "state")
    assert (db.seals, db.sealed, db.level) == (seals, seals, 1)
    attributes: dict[str, int | bytes | str] = {"mode": 420, "note": b"\x00"}
    assert list(db.items(b"", b"")) == [
        (b"\x00t", Record(b"12345678", 5, 5, 1, 0, 0, NO_ATTRIBUTES)),
        (b"k/" + b"x" * 498, Record(b"a chunk long", 2, 2, 1, 0, 0, NO_ATTRIBUTES)),
        (b"k/" + b"x" * 1500, Record(b"three chunks", 4, 4, 1, 7, 0, attributes)),
        (b"k/" + b"x" * 498 + b"y", Record(b"one more", 3, 3, 1, 0, 0, NO_ATTRIBUTES)),
    ]
    assert (db.applied_index, db.meta("note")) == (5, b"meta")
    assert db.verify().nodes == 3
    db.close()
