"""The keys that were written between two read views."""

from aspenfs.cluster.state import written_keys
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.written_keys import WrittenKeys


def test_a_batch_that_a_view_has_not_seen_is_returned_for_the_next_view_too():
    keys = WrittenKeys()
    assert keys.take(1) is None
    keys.note([b"a"], 2)
    keys.note([b"b"], 3)
    assert keys.take(2) == [b"a", b"b"]
    assert keys.take(3) == [b"b"]
    assert keys.take(3) == []


def test_a_batch_that_was_under_way_before_the_first_view_is_not_overlooked():
    keys = WrittenKeys()
    keys.note([b"a"], 2)
    assert keys.take(1) is None
    assert keys.take(2) is None
    assert keys.take(2) == []


def test_after_too_many_keys_any_row_may_differ():
    keys = WrittenKeys()
    keys.take(1)
    keys.note((b"%d" % number for number in range(written_keys.KEYS_MAX + 1)), 2)
    keys.note([b"a"], 3)
    assert keys.take(3) is None
    keys.note([b"b"], 4)
    assert keys.take(4) == [b"b"]


def test_the_state_notes_deletions_and_forgets_when_it_is_replaced(tmp_path):
    state = StateDb(tmp_path / "old", map_bytes=1 << 30)
    state.written_keys.take(0)
    state.apply([(b"k/a", None)], 1)
    assert state.written_keys.take(1) == [b"k/a"]
    state.adopt(StateDb(tmp_path / "new", map_bytes=1 << 30))
    assert state.written_keys.take(1) is None
    state.close()
