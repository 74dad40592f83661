"""Files that LMDB wrote pass the check of their pages, whatever shape growth and deletion gave them."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from aspenfs.errors import Corrupt
from aspenfs.runtime.state import scrubbing
from aspenfs.runtime.state.database import StateDb
from tests.runtime.snapshots.snapshot_wire import META, record


def ends_early(state: StateDb, file: Path) -> bool:
    """Whether more than one page is missing between the end of the file and the last page of its head."""
    return state.size_bytes() - file.stat().st_size > state._env.stat()["psize"]


def write_file_that_ends_early(path: Path) -> int:
    """Adds rows one by one and deletes most at once, until the file ends early; returns the rows left."""
    rng, index, live = random.Random(1), 0, []
    with closing(StateDb(path, syncing=False)) as state:
        for count in range(100, 2000, 100):
            for _ in range(count):
                index += 1
                live.append(b"k/%08d" % index)
                state.apply([(live[-1], record(bytes(600)))], index, META)
                state.refresh()
            rng.shuffle(live)
            state.apply([(key, None) for key in live[3:]], index, META)
            state.refresh()
            del live[3:]
            if ends_early(state, path / "data.mdb"):
                assert state.verify().keys == len(live)
                return len(live)
    raise AssertionError("LMDB wrote all of its pages")


def test_a_file_that_ends_before_its_last_free_pages_opens_unchanged(tmp_path: Path) -> None:
    rows = write_file_that_ends_early(tmp_path)
    before = (tmp_path / "data.mdb").read_bytes()
    assert scrubbing.before_start(tmp_path, 600).keys == rows
    assert (tmp_path / "data.mdb").read_bytes() == before
    assert scrubbing.before_start(tmp_path, -1) is None  # a large one need not be walked first


def test_a_file_that_ends_before_a_page_in_use_is_damaged(tmp_path: Path) -> None:
    write_file_that_ends_early(tmp_path)
    with (tmp_path / "data.mdb").open("r+b") as file:
        file.truncate(3 * 4096)
    with pytest.raises(Corrupt, match="the file ends before this page does"):
        scrubbing.before_start(tmp_path, 600)


def test_a_large_value_may_keep_the_pages_of_a_longer_one(tmp_path: Path) -> None:
    with closing(StateDb(tmp_path, syncing=False)) as state:
        state.apply([(b"k/a", record(bytes(200_000))), (b"k/a", record(bytes(50_000)))], 1, META)
        assert state.verify().keys == 1
