"""`kv.forget` on random histories: the bytes are gone from every row, and all else reads as before."""

import random
from types import SimpleNamespace

import pytest
import trio

from aspenfs import errors
from aspenfs.features.kv.service.history import forget as forget_module
from aspenfs.features.kv.service.history.forget import forget
from aspenfs.limits import MIB
from aspenfs.state_machine import journal, levels, records
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import delete, merge, prefix_end, put, set_attributes
from tests.support.sizes import sized
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.trio_loop import in_trio

KEY = b"k/app/conf"
NAMES = [KEY, b"k/app/conf~", b"k/app/tmp", b"k/app/other", b"k/bob/conf"]


async def erase(store, key=KEY):
    items = []

    async def collect(item):
        items.append(item)

    await forget(store, SimpleNamespace(params={"name": key[2:]}, item=collect))
    return items


def spare(store, revision):
    while store.engine.submit(store.engine.spare_command(revision, 64 * MIB))[1].result:
        pass
    store.engine.committed_to(store.engine.revision)


@pytest.fixture
def store():
    store = MemoryStore(FakeClock(), FakeEntropy(), trio.Event)
    trio.run(store.require_level, levels.KNOWN)
    trio.run(store.txn, [], [put(journal.HEAD, journal.HEAD_FIELDS.pack(0, 0))])
    return store


def rows_with(store, value):
    return [key for key, row in store.all_rows().items(b"", b"") if value in records.pack(row)]


def or_erased(read, *arguments, **options):
    try:
        return read(*arguments, **options)
    except errors.Compacted as error:
        return error.reason or "compacted"


def answers(store, newest):
    """Returns what each read and watch of the past gives."""
    found = {}
    for revision in range(1, newest + 1):
        found[revision] = or_erased(store.range, b"k/", b"k0", revision=revision)
        for key in NAMES:
            found[key, revision] = or_erased(store.get, key, revision=revision)
            watch = or_erased(store.watch, key, key + b"\0", from_revision=revision)
            found[key, revision, "watch"] = watch if watch == "compacted" else or_erased(watch.poll)
    return found


def endings(store):
    """Returns what the rights to earlier values depend on."""
    return {
        (key, value.record.mod_revision): (value.ending, value.has_left)
        for key in NAMES
        for value in store.past_values(key, whole=True, with_erased=True)
    }


async def walk(store, draw):
    """Writes, renames and deletes keys. Returns the values that KEY has had."""
    of_key = set()
    for number in range(40):
        key, target = draw.sample(NAMES[:4], 2)
        record = store.get(key)
        choice = draw.random()
        value = b"<%d>" % number * draw.choice((1, 1, 700))
        if choice < 0.15:
            await store.txn([], [put(NAMES[4], b"bob %d" % number)])
        elif record is None or choice < 0.45:
            await store.txn([], [put(key, value)])
        elif choice < 0.6:
            await store.txn([], [merge(key, set_attributes({"mode": number}))])
        elif choice < 0.9:
            await store.txn([], [delete(key), delete(target), put(target, record.value)])
        else:
            await store.txn([], [delete(key)])
        if present := store.get(KEY):
            of_key.add(present.value)
    return of_key


@pytest.mark.parametrize("seed", range(sized(30, long=500)))
@in_trio
async def test_the_values_are_gone_and_each_read_is_as_before_or_fails(store, seed):
    draw = random.Random(seed)
    of_key = await walk(store, draw)
    await store.txn([], [put(KEY, b"clean")])
    newest = store.revision
    if seed % 2:
        spare(store, draw.randrange(3, newest))
    before = answers(store, newest)
    former_endings = endings(store)
    present = store.range(b"k/", b"k0")
    await erase(store)
    assert store.range(b"k/", b"k0") == present
    for value in of_key - {record.value for _, record in present}:
        assert rows_with(store, value[: value.index(b">") + 1]) == []
    after = answers(store, newest)
    failed = [question for question in before if after[question] != before[question]]
    assert {after[question] for question in failed} <= {errors.Reason.ERASED_VALUE}
    assert not any(isinstance(question, tuple) and question[0] == NAMES[4] for question in failed)
    later_endings = endings(store)
    for version, (ending, has_left) in former_endings.items():
        assert later_endings[version][0] == ending
        assert later_endings[version][1] >= has_left
    assert not any(b"erased" in value.record.value for key in NAMES for value in store.past_values(key))
    journal_rows = store.range(journal.ROWS, prefix_end(journal.ROWS))
    _, journal_bytes = journal.HEAD_FIELDS.unpack(store.get(journal.HEAD).value)
    assert journal_bytes == sum(journal.row_bytes(row) for _, row in journal_rows)
    assert not any("erased" in item for item in await erase(store))
    spare(store, store.revision)
    assert not any(b"erased" in value.record.value for key in NAMES for value in store.past_values(key))
    await store.compact(store.revision)
    assert store.all_rows().get(b"\0q\0") is None  # the sizes of the spared values have added up


@in_trio
async def test_a_shared_temporary_name_keeps_the_values_of_other_files(store):
    for value, target in ((b"before", b"k/other"), (b"hunter2", KEY), (b"after", b"k/other")):
        await store.txn([], [put(b"k/tmp", b"half of " + value)])
        await store.txn([], [put(b"k/tmp", value)])
        await store.txn([], [delete(b"k/tmp"), put(target, value)])
    await store.txn([], [delete(KEY)])
    assert await erase(store) == [{"erased": b"app/conf"}, {"erased": b"tmp"}]
    assert rows_with(store, b"hunter2") == []
    kept = [value.record.value for value in store.past_values(b"k/tmp")]
    assert kept == [b"after", b"half of after", b"before", b"half of before"]


@pytest.mark.parametrize("done_count", range(4))
@in_trio
async def test_an_interrupted_erasure_is_completed_by_the_next(store, monkeypatch, done_count):
    await store.txn([], [put(b"k/tmp", b"hunter")])
    await store.txn([], [put(b"k/tmp", b"hunter2")])
    for source, target in ((b"k/tmp", KEY), (KEY, b"k/aside")):
        await store.txn([], [delete(source), put(target, b"hunter2")])
    await store.txn([], [delete(b"k/aside")])
    commands = []

    async def lose_quorum(versions, forget=store.forget):
        if len(commands) == done_count:
            raise errors.NoQuorum
        commands.append(await forget(versions))

    with monkeypatch.context() as patch:
        patch.setattr(forget_module, "_COMMAND_VERSIONS_MAX", 1)
        patch.setattr(store, "forget", lose_quorum)
        with pytest.raises(errors.NoQuorum):
            await erase(store)
    await erase(store)
    assert rows_with(store, b"hunter") == []


@in_trio
async def test_the_journal_loses_a_value_that_the_history_has_dropped(store):
    await store.txn([], [put(KEY, b"hunter2")])
    await store.txn([], [put(KEY, b"clean")])
    await store.txn([], [put(b"k/other", b"1")])
    await store.compact(store.revision)
    assert rows_with(store, b"hunter2")
    await erase(store)
    assert rows_with(store, b"hunter2") == []


async def write_each(store, key, *values):
    for value in values:
        await store.txn([], [put(key, value)])


def readable_values(store, key):
    return [value.record.value for value in store.past_values(key)]


@in_trio
async def test_a_dry_run_names_the_key_and_erases_nothing(store):
    await write_each(store, KEY, b"hunter2", b"clean")
    items = []

    async def collect(item):
        items.append(item)

    await forget(store, SimpleNamespace(params={"name": KEY[2:], "dry_run": True}, item=collect))
    assert items == [{"erased": KEY[2:]}]
    assert readable_values(store, KEY) == [b"clean", b"hunter2"]


@in_trio
async def test_the_version_before_the_mistake_stays_if_it_has_the_present_bytes(store):
    await write_each(store, KEY, b"clean")
    before_mistake = store.revision
    await write_each(store, KEY, b"hunter2", b"clean")
    await erase(store)
    assert rows_with(store, b"hunter2") == []
    assert store.get(KEY, revision=before_mistake).value == b"clean"


@in_trio
async def test_the_backup_of_the_key_is_erased_and_that_of_a_longer_name_is_not(store):
    await write_each(store, KEY + b"~", b"hunter2", b"last")
    await write_each(store, KEY + b"2~", b"other", b"last")
    await write_each(store, KEY, b"clean")
    assert await erase(store) == [{"erased": b"app/conf~"}, {"present": b"app/conf~"}]
    assert rows_with(store, b"hunter2") == []
    assert readable_values(store, KEY + b"2~") == [b"last", b"other"]


@in_trio
async def test_the_target_of_a_rename_keeps_its_own_earlier_and_later_values(store):
    await write_each(store, b"k/other", b"earlier")
    await write_each(store, KEY, b"hunter2")
    await store.txn([], [delete(KEY), delete(b"k/other"), put(b"k/other", b"hunter2")])
    await write_each(store, b"k/other", b"later", b"last")
    assert await erase(store) == [{"erased": b"app/conf"}, {"erased": b"other"}]
    assert rows_with(store, b"hunter2") == []
    assert readable_values(store, b"k/other") == [b"last", b"later", b"earlier"]
