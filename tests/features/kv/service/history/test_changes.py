"""How much of the keys' histories `aspen changes` reads."""

import os

import pytest

from aspenfs.features.changes.core.folding import folded
from aspenfs.features.kv.api import KeyHistories, with_bursts
from aspenfs.state_machine import keys as key_names
from aspenfs.state_machine import levels
from aspenfs.state_machine.history.endings import CONTINUES
from aspenfs.state_machine.history.lazy_values import LazyValues
from aspenfs.state_machine.state import Unloaded
from aspenfs.state_machine.types import delete, put
from aspenfs.stored.changes import ChangeQuery, Findings
from tests.features.kv.service.rewinding import Keys
from tests.support.cluster.nodes import in_trio_without_leaks

LARGE = 1_000


class CountingRows:
    """Leaves large values out of `heads`, as the database does, and counts what is read."""

    def __init__(self, rows):
        self.rows = rows
        self.loaded_count = 0
        self.version_count = 0

    def _counted(self, key, record):
        self.version_count += key.startswith(key_names.VERSION_OF)
        self.loaded_count += record is not None and len(record.value) >= LARGE
        return record

    def get(self, key):
        return self._counted(key, self.rows.get(key))

    def items(self, start, end, *, reverse=False):
        return ((key, self._counted(key, row)) for key, row in self.rows.items(start, end, reverse=reverse))

    def heads(self, start, end, *, reverse=False):
        for key, row in self.rows.items(start, end, reverse=reverse):
            is_large = len(row.value) >= LARGE
            yield key, self._counted(key, row._replace(value=Unloaded(len(row.value))) if is_large else row)


async def counting_keys():
    keys = Keys()
    await keys.store.require_level(levels.LONG_HISTORY)
    rows = CountingRows(keys.store.all_rows())
    keys.store.all_rows = lambda: rows
    return keys, rows


async def listed(keys, since_ns=1):
    histories = KeyHistories(keys.tree, lambda key, values: values)
    found = Findings(ChangeQuery(b"", since_ns, 2**62, "", 200))
    await histories.find(found)
    return histories, found


@in_trio_without_leaks
async def test_a_list_loads_only_the_large_values_of_its_diffs():
    keys, rows = await counting_keys()
    values = [os.urandom(LARGE) for _ in range(50)]
    for value in values:
        await keys.write(put(b"k/state", value), after_s=1)
    histories, found = await listed(keys)
    await with_bursts(keys.tree, found, folded(found.changes))
    assert len(found.changes) == 50
    assert histories.values_of(found.changes[20], LARGE - 1) is None
    assert rows.loaded_count == 0
    rows.version_count = 0
    assert histories.values_of(found.changes[20], LARGE) == (values[19], values[20])
    assert rows.loaded_count <= 4
    assert rows.version_count < 20


@in_trio_without_leaks
async def test_a_list_loads_no_step_of_a_file_that_is_edited_in_place():
    keys, rows = await counting_keys()
    await keys.write(put(b"k/state", os.urandom(LARGE)))
    for _ in range(50):
        step = {CONTINUES: keys.store.get(b"k/state").mod_revision}
        await keys.write(put(b"k/state", os.urandom(LARGE), attributes=step), after_s=1)
    _, found = await listed(keys)
    assert (len(found.changes), rows.loaded_count) == (1, 0)


@in_trio_without_leaks
async def test_a_list_reads_no_versions_from_before_its_time():
    keys, rows = await counting_keys()
    for number in range(1_000):
        await keys.write(put(b"k/beat", b"%d" % number), after_s=60)
    histories, found = await listed(keys, since_ns=keys.now_ns - 90 * 10**9)
    assert rows.version_count < 300  # the search for deleted keys reads one page
    assert [histories.values_of(change, 10) for change in found.changes] == [
        (b"997", b"998"),
        (b"998", b"999"),
    ]


@pytest.mark.parametrize("late_count", [1, 9])
@in_trio_without_leaks
async def test_a_member_whose_clock_is_behind_hides_no_changes_of_other_members(late_count):
    keys, _ = await counting_keys()
    since_ns = keys.now_ns
    await keys.write(put(b"k/conf", b"mistake"), by="ann", after_s=1)
    keys.now_ns -= 3_600 * 10**9
    for number in range(late_count):
        await keys.write(put(b"k/conf", b"%d" % number), by="bob", after_s=1)
    await keys.write(put(b"k/conf", b"last"), by="cem", after_s=3_600)
    _, found = await listed(keys, since_ns)
    assert [change.writer.person for change in found.changes] == ["ann", "cem"]


@in_trio_without_leaks
async def test_large_values_give_the_same_changes_as_small_ones():
    async def changes(size):
        keys, _ = await counting_keys()
        one, other = b"1" * size, b"2" * size
        for transaction in [
            [put(b"k/conf", one)],
            [put(b"k/conf", one)],
            [put(b"k/conf", other)],
            [delete(b"k/conf"), put(b"k/conf~", other)],  # an editor saves the same bytes
            [put(b"k/conf", other)],
            [delete(b"k/conf~")],
            [put(b"k/new", one)],
            [delete(b"k/new"), put(b"k/conf", one)],
            [delete(b"k/conf"), put(b"k/unrelated", other)],
        ]:
            await keys.write(*transaction, after_s=1)
        _, found = await listed(keys)
        return [(change.name, change.action, change.first, change.target) for change in found.changes]

    assert await changes(LARGE) == await changes(1)


@pytest.mark.parametrize(("text", "is_equal"), [(b"1", True), (b"2", False)])
@in_trio_without_leaks
async def test_a_lazy_value_compares_like_its_bytes(text, is_equal):
    keys, rows = await counting_keys()
    await keys.write(put(b"k/a", b"1" * LARGE), put(b"k/b", text * LARGE))
    lazy, other = (LazyValues(rows).get(key).value for key in (b"k/a", b"k/b"))
    for value in other, text * LARGE:
        assert [lazy == value, value == lazy, value in {lazy}] == [is_equal] * 3
        assert (lazy != value) is not is_equal
