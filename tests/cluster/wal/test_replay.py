"""A replay that begins in the middle of a segment yields exactly the entries that were not discarded."""

from contextlib import closing
from pathlib import Path

from aspenfs.cluster.raft.types import EntryKind
from aspenfs.cluster.wal.log import Wal
from aspenfs.host.disk import RealDisk


def test_a_replay_can_begin_anywhere_among_truncations_before_and_after_the_open(tmp_path: Path) -> None:
    terms: list[int] = []
    for term, (kept, last) in enumerate([(0, 1100), (255, 800), (512, 600), (511, 1300), (1300, 1301)], 1):
        wal = Wal.open(RealDisk(tmp_path), "wal", bytes(16), segment_bytes=1 << 16, background=False)
        with closing(wal):
            if kept < wal.last_index:
                wal.truncate_after(kept)
            for index in range(kept + 1, last + 1):
                wal.append(EntryKind.NORMAL, term, index, b"")
            wal.sync()
            terms[kept:] = [term] * (last - kept)
            for start in (1, 255, 256, 257, 511, 512, 513, last, last + 1):
                assert [entry.term for entry in wal.replay(start)] == terms[start - 1 :]
