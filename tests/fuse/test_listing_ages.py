"""How long a kept listing may be used goes by the tree that the directory belongs to."""

import pytest

from aspenfs.fuse import listing_ages
from aspenfs.fuse.listing_ages import ListingAges


def test_a_tree_whose_attributes_expire_soon_does_not_shorten_the_time_of_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_s = 100.0
    monkeypatch.setattr(listing_ages, "monotonic", lambda: now_s)
    known = ListingAges({1: 1.0, 2: 0.05}.__getitem__)
    known.began(1)
    known.began(2)
    now_s += 0.1
    assert known.is_fresh(1)
    assert not known.is_fresh(2)
    assert not known.is_fresh(3)


def test_older_listings_are_forgotten_at_the_limit() -> None:
    known = ListingAges(lambda inode: float("inf"))
    for inode in range(listing_ages.DIRECTORIES_MAX + 1):
        known.began(inode)
    assert not known.is_fresh(0)
    assert known.is_fresh(listing_ages.DIRECTORIES_MAX)
