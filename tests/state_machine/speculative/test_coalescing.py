"""Folded operations do what the original ones do, on any state."""

from hypothesis import given, settings
from hypothesis import strategies as st

from aspenfs.state_machine import commands, txn
from aspenfs.state_machine.memory_state import MemoryState
from aspenfs.state_machine.speculative.coalescing import coalesce
from aspenfs.state_machine.types import (
    Operation,
    Record,
    add,
    append,
    cut,
    delete,
    delete_range,
    max_,
    merge,
    patch,
    put,
)
from tests.support.sizes import sized

KEYS = st.sampled_from([b"f/a", b"f/b"])
OFFSETS = st.sampled_from([0, 4, 8, 16])
DATA = st.sampled_from([b"", b"x", b"y", b"12345678", b"abcdefghijklmnop"])
FIELDS = st.builds(patch, OFFSETS, DATA) | st.one_of(
    [st.builds(edit, OFFSETS, st.integers(-3, 3)) for edit in (add, max_)]
)
EDITS = st.lists(FIELDS, max_size=4) | st.lists(st.builds(append, DATA) | st.builds(cut, OFFSETS), max_size=1)
OPERATIONS = st.lists(
    st.one_of(
        *(st.builds(lambda key, edits: merge(key, *edits), KEYS, EDITS) for _ in range(4)),
        st.builds(put, KEYS, DATA),
        st.builds(delete, KEYS),
        st.builds(delete_range, KEYS, st.just(b"f0")),
    ),
    max_size=10,
)


def rows_after(*transactions: list[Operation]) -> list[tuple[bytes, Record]]:
    state = MemoryState()
    for index, operations in enumerate(transactions, 1):
        state.apply(txn.run(state, index, (), operations, ()).effects)
    return [(key, row._replace(ordinal=0)) for key, row in state.items(b"", b"")]


@settings(max_examples=sized(50, long=200), derandomize=True)
@given(OPERATIONS, OPERATIONS)
def test_folding_leaves_the_same_rows(before: list[Operation], operations: list[Operation]) -> None:
    assert rows_after(before, coalesce(operations)) == rows_after(before, operations)
    assert len(coalesce(operations)) <= len(operations)


def test_each_field_is_edited_once() -> None:
    operations = [merge(b"f/a", add(0, 2), max_(8, -at), patch(16, b"%d" % at)) for at in range(5)]
    assert coalesce(operations) == [merge(b"f/a", add(0, 10), max_(8, 0), patch(16, b"4"))]


def test_a_put_replaces_earlier_edits_and_takes_in_later_ones() -> None:
    operations = [merge(b"f/a", append(b"old")), put(b"f/a", b"new", 7), merge(b"f/a", append(b"er"))]
    assert coalesce(operations) == [put(b"f/a", b"newer", 7)]


def test_a_key_that_is_deleted_and_put_again_is_a_new_key() -> None:
    before, operations = [put(b"f/a", b"old")], [delete(b"f/a"), put(b"f/a", b"new")]
    assert rows_after(before, coalesce(operations)) == rows_after(before, operations)


def test_edits_of_overlapping_fields_keep_their_order() -> None:
    edits = add(0, 1), patch(0, bytes(16)), add(0, 1)
    assert coalesce(merge(b"f/a", edit) for edit in edits) == [merge(b"f/a", *edits)]


def test_the_result_is_within_the_limits_of_an_operation() -> None:
    operations = [merge(b"f/a", append(b"x"))] * 300 + [merge(b"f/b", add(0, 1 << 62))] * 3
    commands.check_size((), coalesce(operations), (), 0)
    before = [merge(b"f/b", add(0, -(1 << 63)))]
    assert rows_after(before, coalesce(operations)) == rows_after(before, operations)
