"""Ranges whose bounds lie before, inside and after the nodes of the trie of long keys."""

from contextlib import closing
from itertools import product
from pathlib import Path

from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.longkeys import KEY_PART_BYTES
from tests.support.cluster.transfer_wire import record


def test_every_range_has_the_keys_of_a_sorted_list_in_both_directions(tmp_path: Path) -> None:
    low, high = b"c" * KEY_PART_BYTES, b"e" * KEY_PART_BYTES
    stems = [b"", low, low + low, low + high, high]
    keys = sorted(stem + last for stem in stems for last in (b"b", b"d"))
    bounds = [stem + last for stem in stems for last in (b"", b"a", b"b", b"d", b"z")]
    with closing(StateDb(tmp_path, syncing=False)) as state:
        state.apply([(key, record(b"")) for key in keys], 1)
        state.refresh()
        for start, end in product(bounds, repeat=2):
            expected = [key for key in keys if start <= key and (not end or key < end)]
            assert [key for key, _ in state.items(start, end)] == expected
            assert [key for key, _ in state.items(start, end, reverse=True)] == expected[::-1]
