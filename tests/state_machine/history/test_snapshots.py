"""Kept rows and `AsOf` against full copies, and their bytes: `tests/golden/snapshots-v1` is kept for ever."""

import random
from bisect import bisect_left
from collections import Counter
from contextlib import suppress
from itertools import islice
from pathlib import Path

import msgpack
import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.core.extents import Extent
from aspenfs.chunks.core.refcounted_chunks import no_pause
from aspenfs.features.files.core.layout import extent_key, pack_extent
from aspenfs.features.forge.core import rows as forge
from aspenfs.features.snapshots.core.catalog import Catalog
from aspenfs.features.snapshots.core.history import FileHistory, Settings
from aspenfs.limits import KEY_BYTES_MAX, MIB, STORE_KEY_BYTES_MAX, TXN_OPS_MAX
from aspenfs.state_machine import journal, levels, records
from aspenfs.state_machine.history import snapshots
from aspenfs.state_machine.history.as_of import AsOf, Unfinished
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.state import internal
from aspenfs.state_machine.types import add, append, delete, delete_range, merge, prefix_end, put
from tests.support.sizes import sized
from tests.support.state_machine.subject import FakeClock, FakeEntropy

GOLDEN = Path(__file__).parents[2] / "golden" / "snapshots-v1"
SPANS = [(b"d/", b"d0"), (b"f/e", b"f/f"), (b"k/", b"k0")]
# Prefixes of each other, with the bytes of the escape and of the end of a kept key; and the longest keys.
NAMES = [b"\0", b"\0\0", b"\0\1", b"\0\xff", b"\0\xff\0", b"\1", b"a", b"a\0", b"a\0\0" + pack_u64(9)]
NAMES += [b"a\0\xff", b"a\xff", b"ab", b"\xff", bytes(KEY_BYTES_MAX), b"\xff" * KEY_BYTES_MAX]
KEYS = [b"k/" + name for name in NAMES]
MANY = [b"d/%03d" % number for number in range(150)]
DIGESTS = [bytes([number]) * 32 for number in range(3)]


def run(coroutine):
    """Runs a call of MemoryStore, which never waits."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("it waits")


class Subject:
    """A store, with a full copy of each snapshot."""

    def __init__(self, level=levels.SNAPSHOTS):
        self.clock = FakeClock()
        self.store = MemoryStore(self.clock, FakeEntropy(), trio.Event)
        self.copies = {}
        run(self.store.require_level(level))

    def do(self, *operations):
        for at in range(0, len(operations), TXN_OPS_MAX):
            run(self.store.txn([], operations[at : at + TXN_OPS_MAX]))

    def rows(self, prefix):
        return self.store.range(prefix, prefix_end(prefix))

    def take(self, name=None, *, pauses=False):
        name = name or b"%d" % self.store.revision
        self.do(put(b"v/n" + name, b""))
        reader = AsOf(self.store, name, self.store.revision, pauses=pauses)
        self.copies[reader] = name, [row for span in SPANS for row in self.store.range(*span)]
        return reader

    def delete(self, reader):
        name, _ = self.copies.pop(reader)
        cursor = snapshots.list_key(reader.revision + 1)
        self.do(delete(b"v/n" + name), put(b"v/d" + pack_u64(reader.revision), cursor))

    def drop(self):
        """Finishes the deletions, and returns the number of steps."""
        for steps in range(100):
            if not (pending := self.rows(b"v/d")):
                return steps
            self.do(merge(pending[0][0]))
        raise AssertionError("a deletion does not end")

    def write_extent(self, offset, digest):
        """Replaces or removes an extent, and counts the references as files/ does."""
        key = extent_key(20, offset)
        operations = [delete(key)]
        if digest is not None:
            operations = [put(key, pack_extent(Extent(offset, 1, None, 0, digest)))]
            operations.append(merge(b"f/b" + digest, add(0, 1)))
        if old := self.store.get(key):
            operations.append(merge(b"f/b" + old.value[-32:], add(0, -1)))
        self.do(*operations)

    def check_counts(self):
        named = Counter(row.value[-32:] for _, row in self.rows(b"f/e") + self.rows(b"v/kf/e"))
        counts = {key[3:]: int.from_bytes(row.value, "little") for key, row in self.rows(b"f/b")}
        assert Counter(counts) == named

    def check_kept(self):
        """Without a pending deletion, exactly those rows are kept and listed that a snapshot needs."""
        needed = {
            (key, row.mod_revision)
            for _, copy in self.copies.values()
            for key, row in copy
            if self.store.get(key) != row
        }
        kept = [(*snapshots.split_kept_key(key), row.mod_revision) for key, row in self.rows(b"v/k")]
        assert sorted((key, birth) for key, _, birth in kept) == sorted(needed)
        lists = [snapshots.unpack_list(key, row) for key, row in self.rows(b"v/q")]
        assert sorted((one.key, death, one.birth) for death, some in lists for one in some) == kept
        assert all(0 < len(some) <= 64 for _, some in lists)
        assert all(len(key) <= STORE_KEY_BYTES_MAX for key, _ in self.rows(b"v/k"))


def change(subject, rng):
    store, key, draw = subject.store, rng.choice(KEYS), rng.random()
    if draw < 0.35:
        subject.do(*(put(one, rng.randbytes(2), 0, {"mode": 1}) for one in rng.sample(KEYS, 3)))
    elif draw < 0.45:
        subject.do(merge(b"k/a", append(b"+")))  # each snapshot has another version of it
    elif draw < 0.55:
        subject.do(delete(key), *[put(key, b"again")] * rng.randrange(2))
    elif draw < 0.6:
        subject.do(delete_range(*sorted(rng.sample(KEYS, 2))))
    elif draw < 0.67:
        subject.do(put(key, b"leased", run(store.lease_grant(1_000))))
    elif draw < 0.72:
        subject.clock.advance_ms(2_000)
        run(store.expire_leases())
    elif draw < 0.75:
        run(store.compact(store.revision))
    elif draw < 0.79:
        subject.do(*(put(one, b"%d" % store.revision) for one in MANY[rng.randrange(50) :]))
    elif draw < 0.82:
        subject.do(delete_range(rng.choice(MANY[:80]), b"d0"))
    else:
        subject.write_extent(rng.randrange(4), rng.choice([*DIGESTS, None]))


def compare_part(reader, copy, rng):
    """Reads a random span in each way."""
    space = rng.choice([KEYS] * 5 + [MANY])
    start, end = sorted(rng.sample([*space, prefix_end(space[0][:2])], 2))
    reverse, limit = rng.random() < 0.5, rng.choice([1, 2, 5, 70])
    expected = copy[bisect_left(copy, (start,)) : bisect_left(copy, (end,))][:: -1 if reverse else 1]
    assert reader.range(start, end, reverse=reverse) == expected
    assert reader.range(start, end, limit=limit, reverse=reverse) == expected[:limit]
    assert list(islice(reader.scan(start, end, reverse=reverse), 9)) == expected[:9]
    assert reader.range(end, start, reverse=reverse) == []
    found, span = [], (start, end)
    while span is not None:
        rows, span = reader.page(span, limit, reverse=reverse)
        found += rows
    assert found == expected
    by_key = dict(copy)
    for key in rng.sample(space, 8):
        assert reader.get(key) == by_key.get(key)


@pytest.mark.parametrize("seed", range(sized(2, long=40)))
def test_snapshots_equal_full_copies_through_changes_and_deletions(seed):
    rng, subject, most_pending = random.Random(seed), Subject(), 0
    for step in range(1, 301):
        readers, pending, draw = list(subject.copies), subject.rows(b"v/d"), rng.random()
        most_pending = max(most_pending, len(pending))
        if draw < 0.13:
            subject.take()
        elif draw < 0.22 and len(readers) > seed % 2 * 10:
            subject.delete(rng.choice(readers))
        elif draw < 0.29 and pending:
            subject.do(merge(rng.choice(pending)[0]))
        else:
            change(subject, rng)
        if step % 2 and (readers := list(subject.copies)):
            reader = rng.choice(readers)
            compare_part(reader, subject.copies[reader][1], rng)
        subject.check_counts()
        if step % 100 == 0:
            subject.drop()
            subject.check_kept()
            for reader, (_, copy) in subject.copies.items():
                assert [row for span in SPANS for row in reader.range(*span)] == copy
    assert most_pending > 1
    for reader in rng.sample(list(subject.copies), len(subject.copies)):
        subject.delete(reader)
    subject.drop()
    assert subject.rows(b"v/") == []
    subject.check_counts()


def test_each_snapshot_has_its_own_version_of_a_key_with_more_versions_than_a_page_reads():
    subject = Subject()
    for version in range(30):
        subject.do(put(b"k/a", b""), put(b"k/b", b"%d" % version), put(b"k/c", b""))
        subject.take()
    for reader, (_, copy) in subject.copies.items():
        assert reader.range(b"k/", b"k0") == copy
        assert reader.range(b"k/", b"k0", reverse=True) == copy[::-1]


@pytest.mark.parametrize(("count", "size"), [(1_500, 1), (200, MIB // 8)], ids=["rows", "bytes"])
def test_a_large_deletion_takes_bounded_steps_and_spares_the_rows_of_a_later_snapshot(count, size):
    subject, value = Subject(), bytes(size)
    for number in range(count):
        subject.do(put(b"d/%04d" % number, value))
    first = subject.take()
    subject.do(delete_range(b"d/0010", b"d0"))
    subject.delete(first)
    subject.do(merge(subject.rows(b"v/d")[0][0]))
    assert 10 < len(subject.rows(b"v/k")) < count - 10
    later = subject.take()
    subject.do(delete_range(b"d/", b"d0"))
    assert subject.drop() == 2
    subject.check_kept()
    assert len(later.range(b"d/", b"d0")) == 10


@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_pauses_among_rows_that_the_snapshot_lacks_and_goes_on_when_it_is_repeated(reverse):
    subject = Subject()
    subject.do(put(b"d/a", b""), put(b"d/m", b""), put(b"d/z", b""))
    reader = subject.take(pauses=True)
    subject.do(*(put(b"d/%c%03d" % (letter, number), b"") for letter in b"bn" for number in range(600)))
    subject.take()
    subject.do(delete_range(b"d/", b"d0"))
    pauses, found = 0, None
    while found is None:
        assert pauses < 10, "it begins anew each time"
        with suppress(Unfinished):
            found = reader.range(b"d/", b"d0", reverse=reverse)
        pauses += found is None
    assert pauses == 4
    assert found == subject.copies[reader][1][:: -1 if reverse else 1]
    patient = AsOf(subject.store, subject.copies[reader][0], reader.revision)
    assert patient.range(b"d/", b"d0", reverse=reverse) == found


def test_every_read_of_a_deleted_snapshot_is_stale_even_if_its_name_is_used_again():
    subject = Subject()
    subject.do(*(put(key, b"") for key in MANY))
    reader = subject.take(b"name")
    under_way = reader.scan(b"d/", b"d0")
    next(under_way)
    subject.delete(reader)
    with pytest.raises(errors.Stale):
        list(under_way)
    subject.take(b"name")
    with pytest.raises(errors.Stale):
        reader.get(MANY[0])
    with pytest.raises(errors.Stale):
        reader.range(b"d/", b"d0")


def test_nothing_is_kept_below_the_level_of_snapshots():
    """An older release evaluates the same log."""
    subject = Subject(levels.SNAPSHOTS - 1)
    subject.do(put(b"k/a", b"old"))
    subject.take(b"name")
    subject.do(put(b"k/a", b"new"))
    assert [key for key, _ in subject.rows(b"v/")] == [b"v/nname"]


def test_only_the_rows_of_files_keys_and_repositories_are_kept():
    subject, letters = Subject(), b"abcdefghijklmnopqrstuvwxyzCDGIJKLMQRTU"
    keys = [b"%c/%c" % (space, kind) for space in letters if space not in b"v" for kind in letters]
    keys.remove(journal.HEAD)
    subject.do(*(put(key, b"") for key in keys), put(b"v/c", b""))
    subject.take()
    subject.do(*map(delete, keys), put(b"v/c", b"changed"))
    kept = {snapshots.split_kept_key(key)[0] for key, _ in subject.rows(b"v/k")}
    repositories = {*forge.PLAIN, forge.NAME, forge.SETTINGS, forge.CHANGES, forge.COUNTS}
    repositories |= {
        forge.PACK,
        forge.LOOSE,
        forge.PART,
        forge.LFS_OBJECT,
        forge.LFS_PART,
        forge.PIJUL_CHANGE,
    }
    of_keys = {key for key in keys if key.startswith((b"k/", b"d/"))}
    assert kept == {b"f/i", b"f/d", b"f/x", b"f/e"} | of_keys | repositories


ONE, TWO = DIGESTS[1:]
CHUNKED, INLINE = (forge.StorageRecord(1, 2, 3, 4, 5, 6, *one) for one in ((None, (ONE, TWO)), (ONE + TWO,)))
NAMING = [
    (extent_key(20, 0), pack_extent(Extent(0, 70_000, None, 5, ONE)), [ONE]),
    (extent_key(20, 1), pack_extent(Extent(1, 41, b"\1" * 41, 0, b"")), []),
    (forge.PACK + b"a", CHUNKED.pack(), [ONE, TWO]),
    (forge.PACK + b"b", INLINE.pack(), []),
    (forge.LOOSE + b"a", CHUNKED.pack(), [ONE, TWO]),
    (forge.LOOSE + b"b", INLINE.pack(), []),
    (forge.PART + b"a", bytes(forge.TIME_BYTES) + TWO + TWO, [TWO, TWO]),
    (forge.BODY + b"a", CHUNKED.pack(), []),
    (b"k/a", pack_extent(Extent(0, 70_000, None, 5, ONE)), []),
]


def test_the_chunks_of_a_row_are_those_that_its_tree_has_written_into_it():
    for key, value, digests in NAMING:
        assert list(snapshots.chunks_of(key, internal(1, value))) == digests, key
        if key.startswith(forge.KEYSPACE):
            assert list(forge.chunks_of(key, internal(1, value))) == digests, key


def golden_history():
    """Makes the state of `GOLDEN`. Never write that file anew: a change of these bytes needs a level."""
    subject = Subject()
    lease = run(subject.store.lease_grant(1_000, 7))
    subject.do(put(b"k/a\0b", b"first", lease, {"mode": 0o600}), put(b"d/gone", b""))
    subject.do(*(put(key, value) for key, value, _ in NAMING))
    subject.do(merge(b"f/b" + ONE, add(0, 3)), merge(b"f/b" + TWO, add(0, 4), append(b"location")))
    subject.do(put(b"v/nmonday", msgpack.packb((1_700_000_000 * 10**9, "daily"))))
    subject.do(put(b"k/a\0b", b"second"), delete(b"d/gone"))
    tuesday = subject.take(b"tuesday")
    released = merge(b"f/b" + ONE, add(0, -3)), merge(b"f/b" + TWO, add(0, -4))
    subject.do(*(delete(key) for key, _, _ in NAMING), *released, delete(b"k/a\0b"))
    subject.delete(tuesday)
    return subject


def test_the_rows_have_the_bytes_that_they_always_had():
    subject = golden_history()
    lines = [
        f"{key.hex()} {records.pack(row).hex()}" for key, row in subject.rows(b"f/b") + subject.rows(b"v/")
    ]
    assert lines == GOLDEN.read_text().splitlines()
    assert AsOf(subject.store, b"monday", 6).get(b"k/a\0b") == (b"first", 3, 3, 1, 7, 0, {"mode": 0o600})


@pytest.mark.parametrize("seed", range(sized(3, long=100)))
def test_moments_beside_snapshots_keep_exactly_what_is_needed_and_not_forgotten(seed):
    rng = random.Random(seed)
    subject = Subject(levels.LOWEST_SERVED)
    store = subject.store
    history = FileHistory(Catalog(store, subject.clock, no_pause), lambda revision: True)
    run(history.change_settings(Settings()))
    moments = {}  # each with a copy of the extents
    forgotten = set()  # keys with their births

    def rows_in(copies):
        return {(key, row.mod_revision) for copy in copies for key, row in copy if key.startswith(b"f/e")}

    for _ in range(300):
        draw = rng.random()
        in_snapshots = rows_in(copy for _, copy in subject.copies.values())
        if draw < 0.2:
            subject.clock.advance_ms(60_000)
            run(history.take_if_changed())
            moments[history.newest()] = subject.rows(b"f/e")
        elif draw < 0.24:
            subject.take()
        elif draw < 0.28 and subject.copies:
            subject.delete(rng.choice(list(subject.copies)))
        elif draw < 0.33 and moments:
            start = rng.choice([0, 0, rng.randrange(len(moments))])
            deleted = sorted(moments)[start : start + rng.randint(1, 3)]
            run(history.delete(deleted, no_pause))
            moments = {moment: copy for moment, copy in moments.items() if moment not in deleted}
        elif draw < 0.38 and (kept := subject.rows(b"v/kf/e")):
            chosen = rng.sample(kept, min(3, len(kept)))
            subject.do(put(snapshots.FORGOTTEN, msgpack.packb([key for key, _ in chosen])))
            named = {(snapshots.split_kept_key(key)[0], row.mod_revision) for key, row in chosen}
            forgotten |= named - in_snapshots
        elif draw < 0.45 and (pending := subject.rows(b"v/d")):
            subject.do(merge(rng.choice(pending)[0]))
        else:
            subject.write_extent(rng.randrange(6), rng.choice([*DIGESTS, None]))
            subject.do(put(b"k/a", b"no moment keeps it"))
        subject.check_counts()
    for moment, copy in moments.items():
        remembered = [(key, row) for key, row in copy if (key, row.mod_revision) not in forgotten]
        assert moment.reader(store).range(b"f/e", b"f/f") == remembered
    for reader, (_, copy) in subject.copies.items():
        assert [row for span in SPANS for row in reader.range(*span)] == copy
    for reader in list(subject.copies):
        subject.delete(reader)
    subject.drop()
    needed = rows_in(moments.values()) - forgotten - rows_in([subject.rows(b"f/e")])
    assert len(subject.rows(b"v/k")) == len(needed)
    assert sum(len(snapshots.unpack_list(*row)[1]) for row in subject.rows(b"v/q")) == len(needed)
