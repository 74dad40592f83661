from aspenfs.lru import Lru


def test_a_full_cache_drops_only_the_entry_that_was_used_longest_ago():
    cache = Lru(3)
    for key in "abc":
        cache.keep(key, key.upper())
    cache.get("a")
    cache.keep("d", "D")
    assert [cache.get(key) for key in "abcd"] == ["A", None, "C", "D"]


def test_sizes_add_up_and_a_replaced_value_gives_its_room_back():
    cache = Lru(10)
    cache.keep("a", 1, 6)
    cache.keep("a", 2, 5)
    cache.keep("b", 3, 5)
    assert (cache.get("a"), cache.get("b")) == (2, 3)
    assert cache.keep("b", 4, 11) == 4
    assert (cache.get("a"), cache.get("b")) == (2, None)
