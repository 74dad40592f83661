"""Files that LMDB wrote pass the check of their pages, whatever shape growth and deletion gave them.

So many lives as ASPEN_LIVES says.
"""

import itertools
import os
import random
import resource
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import lmdb
import pytest

from aspenfs.cluster.state import scrubber
from aspenfs.cluster.state.check import verify_file
from aspenfs.cluster.state.database import StateDb
from aspenfs.errors import Corrupt, StorageError
from aspenfs.state_machine.types import Record
from tests.support.cluster.driver import open_store
from tests.support.cluster.transfer_wire import META, record
from tests.support.sizes import sized

LIVES = int(os.environ.get("ASPEN_LIVES", sized(3, long=6)))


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
    assert verify_file(str(tmp_path / "data.mdb")).keys == rows
    assert (tmp_path / "data.mdb").read_bytes() == before
    assert scrubber.before_start(tmp_path, -1) is None  # a large one need not be walked first


def test_a_start_soon_gives_up_a_check_of_too_many_rows(tmp_path: Path, monkeypatch) -> None:
    with closing(StateDb(tmp_path, syncing=False)) as state:
        state.apply([(b"k/%08d" % number, record(bytes(600))) for number in range(200)], 1, META)
    monkeypatch.setattr(scrubber, "time", SimpleNamespace(monotonic=itertools.count().__next__))
    assert scrubber.before_start(tmp_path, 100).keys == 200
    monkeypatch.setattr(scrubber, "_ROWS_A_SECOND_MAX", 1)
    assert scrubber.before_start(tmp_path, 100) is None


def test_a_file_that_ends_before_a_page_in_use_is_damaged(tmp_path: Path) -> None:
    write_file_that_ends_early(tmp_path)
    with (tmp_path / "data.mdb").open("r+b") as file:
        file.truncate(3 * 4096)
    with pytest.raises(Corrupt, match="the file ends within this page"):
        scrubber.before_start(tmp_path, 600)


def test_a_large_value_may_keep_the_pages_of_a_longer_one(tmp_path: Path) -> None:
    with closing(StateDb(tmp_path, syncing=False)) as state:
        state.apply([(b"k/a", record(bytes(200_000))), (b"k/a", record(bytes(50_000)))], 1, META)
        assert state.verify().keys == 1


@pytest.mark.parametrize("seed", range(LIVES))
def test_no_file_is_called_damaged_while_it_grows_and_shrinks(tmp_path: Path, seed: int) -> None:
    """With long keys, large values, readers that pin pages, and, in every third life, late checksums."""
    draw, live = random.Random(seed), dict[bytes, None]()
    sizes = draw.choice(((600,), (0, 88, 2000, 2040, 4060), (10, 9000, 70_000)))

    def key() -> bytes:
        long = b"x" * draw.choice((0, 0, 0, 490, 498, 998, 1300))
        return b"k/" + long + draw.choice((b"", b"%06d" % len(live), draw.randbytes(4)))

    with closing(StateDb(tmp_path, syncing=False, seals=seed % 3 > 0)) as state, ExitStack() as readers:
        for index in range(1, 121):
            items: list[tuple[bytes, Record | None]]
            if index % 30 < 24:
                count = draw.choice((1, 1, 5, 40))
                items = [(key(), record(bytes(draw.choice(sizes)))) for _ in range(count)]
                live.update(dict.fromkeys(dict(items)))
            else:
                gone = draw.sample(list(live), int(len(live) * draw.choice((0.1, 0.9, 1))))
                items = [(key, live.pop(key)) for key in gone]
            state.apply(items, index, META)
            if index > 60 and not state.sealed:
                state.seal_some()
            state.refresh()
            if index % 20 == 0:
                readers.close()
            elif draw.random() < 0.05 * (seed % 2):
                readers.enter_context(state.read_view())
            seen = verify_file(str(tmp_path / "data.mdb"))
            assert (seen.keys, seen.damaged, seen.applied_index) == (len(live), (), index)
        assert state.verify() == seen


@pytest.mark.parametrize("trees", [None, (), (b"root",), (b"root", b"nodes", b"meta")])
def test_a_node_killed_while_it_created_its_state_starts(tmp_path: Path, trees: Any) -> None:
    (tmp_path / "state").mkdir()
    (tmp_path / "state/data.mdb").touch()
    if trees is not None:
        with lmdb.open(str(tmp_path / "state"), max_dbs=3, lib_version=0) as environment:
            for tree in trees:
                environment.open_db(tree)
    with closing(open_store(tmp_path)) as store:
        assert store.state.verify().keys == 0


def test_damage_of_a_state_that_was_replaced_during_the_walk_is_not_reported(tmp_path: Path) -> None:
    with closing(StateDb(tmp_path / "old", syncing=False)) as state:
        state.apply([(b"k/a", record(b"value"))], 1, META)
        with state._env.begin(write=True, db=state._root) as txn:
            txn.put(b"k/b", txn.pop(b"k/a") or b"")
        newer = [StateDb(tmp_path / "new", syncing=False)]
        assert state.verify(lambda: state.adopt(newer.pop()) if newer else None).keys == 0


def test_a_lack_of_descriptors_is_no_damage(tmp_path: Path) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with closing(StateDb(tmp_path, syncing=False)) as state:
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            with pytest.raises(StorageError) as caught:
                state.verify()
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert not isinstance(caught.value, Corrupt)
