"""A backup written in format 1 is read for ever: `tests/golden/backup-v1.aspen`."""

import io
from pathlib import Path

from aspenfs.backup.format import BackupHeader, BackupTrailer
from aspenfs.backup.restore import restore
from aspenfs.backup.verification import BackupProgress, read
from aspenfs.chunks.local.format import digest_of
from aspenfs.cluster.state.database import StateDb
from aspenfs.host.state_directory import identity
from aspenfs.host.system import SystemEntropy
from aspenfs.state_machine.rows import Row
from aspenfs.state_machine.types import NO_ATTRIBUTES, Record
from tests.support.state_machine.subject import FakeClock

GOLDEN = Path(__file__).resolve().parents[1] / "golden" / "backup-v1.aspen"
INDEX, ROWS = 14, 27
STATE_DIGEST = "08db004854bae29b56ee18c5245cfa32f593a410c9925c5f3215060bd781b749"
CHUNK, LOST = b"a chunk of a file, " * 1500, b"another one, lost. " * 1500


class Kept:
    def __init__(self) -> None:
        self.found: list[Row] = []
        self.chunks: dict[bytes, bytes] = {}

    def header(self, header: BackupHeader) -> None: ...

    def rows(self, block: list[Row]) -> None:
        self.found += block

    def chunk(self, digest: bytes, data: bytes) -> None:
        self.chunks[digest] = data


def test_a_backup_of_format_1_is_read() -> None:
    contents, seen = Kept(), list[BackupProgress]()
    with GOLDEN.open("rb") as file:
        header, end = read(file, "golden", contents, seen.append)
    assert header == BackupHeader(
        (1).to_bytes(16, "little"),
        "aspen",
        1,
        INDEX,
        1,
        FakeClock().time_ns(),
        "test",
        header.rows,
        header.row_bytes,
    )
    assert end == BackupTrailer(ROWS, end.row_bytes, bytes.fromhex(STATE_DIGEST), 1, len(CHUNK), 1)
    assert contents.chunks == {digest_of(CHUNK): CHUNK}
    assert seen[-1].lost == ((digest_of(LOST), "it could be read on no node that answered"),)
    assert len(contents.found) == ROWS


def test_a_backup_of_format_1_is_restored(tmp_path: Path) -> None:
    made = restore(
        io.BytesIO(GOLDEN.read_bytes()),
        "golden",
        tmp_path,
        name=None,
        clock=FakeClock(),
        entropy=SystemEntropy(),
        segment_bytes=1 << 16,
    )
    assert identity.read(tmp_path) == made.node
    state = StateDb(tmp_path / "state")
    record = state.get(b"k/app")
    assert record is not None
    assert record == Record(b"2", record.create_revision, record.create_revision + 2, 3, 0, 0, NO_ATTRIBUTES)
    assert state.get(b"k/long" + b"x" * 900) is not None
    assert state.applied_index == made.index > INDEX
    state.close()
