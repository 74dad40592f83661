"""The overlay: what is staged hides the base until the base has it."""

from unittest.mock import Mock

from aspenfs.state_machine.memory_state import MemoryState
from aspenfs.state_machine.overlay import Overlay
from aspenfs.state_machine.state import Effect
from aspenfs.state_machine.types import NO_ATTRIBUTES, Record

Shown = dict[bytes, bytes]


def record(value: bytes) -> Record:
    return Record(value, 1, 1, 1, 0, 0, NO_ATTRIBUTES)


def effect(key: bytes, value: bytes | None) -> Effect:
    return key, None if value is None else record(value)


def overlay_over(*keys: bytes) -> tuple[MemoryState, Overlay]:
    base = MemoryState()
    base.apply([effect(key, b"base") for key in keys])
    return base, Overlay(base)


def shown(overlay: Overlay, start: bytes = b"", end: bytes = b"", *, reverse: bool = False) -> Shown:
    return {key: found.value for key, found in overlay.items(start, end, reverse=reverse)}


def test_staged_effects_hide_the_base_and_the_newest_wins() -> None:
    _, overlay = overlay_over(b"a", b"b")
    overlay.stage(1, [effect(b"a", b"1"), effect(b"b", None), effect(b"c", b"1")])
    overlay.stage(2, [effect(b"a", b"2")])
    assert overlay.get(b"a") == record(b"2")
    assert overlay.get(b"b") is None
    assert shown(overlay) == {b"a": b"2", b"c": b"1"}
    assert list(shown(overlay, reverse=True)) == [b"c", b"a"]
    assert shown(overlay, b"b", b"c") == {}


def test_a_walk_passes_long_runs_of_deletions_without_their_rows() -> None:
    keys = [b"%04d" % number for number in range(3000)]
    base, overlay = overlay_over(*keys)
    overlay.stage(1, [effect(key, None) for key in keys if key not in (b"0700", b"0764", b"2000")])
    overlay.stage(2, [effect(b"1500", b"again"), effect(b"1600+", b"new")])
    items, passed = base.items, []
    base.items = lambda *bounds, **how: (passed.append(item) or item for item in items(*bounds, **how))
    base.keys = overlay_over(*keys)[0].keys
    assert list(shown(overlay, b"0", b"3")) == [b"0700", b"0764", b"1500", b"1600+", b"2000"]
    assert len(passed) < 500


def test_evicting_shows_the_base_again_but_keeps_what_was_staged_later() -> None:
    base, overlay = overlay_over(b"a")
    overlay.stage(1, [effect(b"a", b"1"), effect(b"b", b"1")])
    overlay.stage(2, [effect(b"a", None)])
    overlay.stage(3, [effect(b"a", b"3")])
    base.apply(overlay.pending(1))
    overlay.evict(1)
    assert shown(overlay) == {b"a": b"3", b"b": b"1"}
    base.apply(overlay.pending(2))
    overlay.evict(2)
    assert overlay.get(b"a") == record(b"3"), "a deletion evicted does not uncover the base"
    base.apply(overlay.pending(3))
    overlay.evict(3)
    assert base.get(b"a") == record(b"3")
    assert overlay.bytes == 0


def test_evicting_in_steps_drops_no_deletion_that_the_base_does_not_have() -> None:
    """The base has a batch before its first step is evicted."""
    base, overlay = overlay_over(b"a")
    overlay.stage(1, [effect(b"a", None)])
    overlay.stage(2, [effect(b"a", b"2")])
    overlay.stage(3, [effect(b"a", None)])
    base.apply(overlay.pending(2))
    overlay.evict(1)
    assert overlay.get(b"a") is None
    overlay.evict(2)
    assert overlay.get(b"a") is None
    assert shown(overlay) == {}


def test_pending_is_the_newest_of_each_key_up_to_an_index_in_key_order() -> None:
    _, overlay = overlay_over()
    overlay.stage(1, [effect(b"b", b"1"), effect(b"a", b"1")])
    overlay.stage(2, [effect(b"a", None)])
    overlay.stage(3, [effect(b"b", b"3")])
    assert overlay.pending(2) == [effect(b"a", None), effect(b"b", b"1")]
    assert overlay.pending(9) == [effect(b"a", None), effect(b"b", b"3")]
    assert overlay.pending(0) == []


def test_clearing_uncovers_the_base() -> None:
    _, overlay = overlay_over(b"a", b"b")
    overlay.stage(1, [effect(b"a", b"1")])
    overlay.stage(2, [effect(b"a", b"2"), effect(b"b", None)])
    overlay.stage(3, [effect(b"a", b"3"), effect(b"c", b"3")])
    overlay.clear()
    assert shown(overlay) == {b"a": b"base", b"b": b"base"}
    assert overlay.bytes == 0
    overlay.stage(4, [effect(b"c", b"again")])
    assert shown(overlay) == {b"a": b"base", b"b": b"base", b"c": b"again"}


def test_bytes_follow_what_is_held() -> None:
    _, overlay = overlay_over()
    assert overlay.bytes == 0
    overlay.stage(1, [effect(b"a", bytes(10_000))])
    overlay.stage(2, [effect(b"a", bytes(10_000))])
    assert 20_000 <= overlay.bytes < 21_000, "the older value is held until it is evicted"
    overlay.evict(1)
    assert 10_000 <= overlay.bytes < 10_500


class States:
    """A base whose walks show the state of the moment when they began, as a database's do."""

    def __init__(self) -> None:
        self.state = MemoryState()
        self.get = self.state.get

    def items(self, start: bytes, end: bytes, *, reverse: bool = False):  # type: ignore[no-untyped-def]
        return iter(list(self.state.items(start, end, reverse=reverse)))


def test_a_walk_sees_keys_that_are_evicted_under_it() -> None:
    """They leave the overlay for a base that a walk begun earlier would not show them in."""
    for reverse in (False, True):
        base = States()
        overlay = Overlay(base)
        keys = [b"%03d" % number for number in range(300)]
        for index, key in enumerate(keys, 1):
            overlay.stage(index, [effect(key, b"x")])
        seen = []
        for place, (key, _) in enumerate(overlay.items(b"", b"", reverse=reverse)):
            seen.append(key)
            if place % 50 == 0:
                upto = (place + 1) * 300 // 251
                base.state.apply(overlay.pending(upto))
                overlay.evict(upto)
        assert seen == (keys[::-1] if reverse else keys)


def test_a_key_staged_again_after_it_was_evicted_is_shown_once() -> None:
    for reverse in (False, True):
        base, overlay = overlay_over()
        overlay.stage(1, [effect(b"a", b"1"), effect(b"b", b"1")])
        overlay.stage(2, [effect(b"c", b"2")])
        list(overlay.items(b"", b""))
        base.apply(overlay.pending(1))
        overlay.evict(1)
        overlay.stage(3, [effect(b"a", b"3")])
        assert [key for key, _ in overlay.items(b"", b"", reverse=reverse)].count(b"a") == 1


def test_the_order_of_keys_does_not_grow_without_bound() -> None:
    _, overlay = overlay_over()
    for index in range(1, 20_000):
        overlay.stage(index, [effect(b"%d" % index, b"")])
        overlay.evict(index - 5)
        if index % 100 == 0:
            assert len(shown(overlay)) == 5
    assert len(overlay._order) + len(overlay._fresh) < 3_000


def test_a_walk_that_is_evicted_at_its_last_key_does_not_read_the_base_again() -> None:
    base = Mock(wraps=MemoryState())
    overlay = Overlay(base)
    overlay.stage(1, [effect(b"a", b"")])
    walk = overlay.items(b"a", b"a\0")
    assert next(walk)[0] == b"a"
    base.apply(overlay.pending(1))
    overlay.evict(1)
    assert (list(walk), base.items.call_count) == ([], 1)
