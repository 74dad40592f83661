"""Which writes a client repeats after its member's death."""

import pytest

from aspenfs.features.client_mounts.tree.kept_writes import KeptWrites
from aspenfs.features.client_mounts.tree.link import RemoteCall


def kept_writes(*appends: bool) -> KeptWrites:
    """Returns writes of three bytes, to a file of ten with the ctime 100. Some of them lead to 101."""
    kept = KeptWrites(lambda _: None)
    for order, is_append in enumerate(appends, 1):
        kept.add(RemoteCall("write_behind", (1, 0, b"abc", is_append), order=order))
    kept.before(1, 100, 10)
    kept.writing(100, 101)
    return kept


def missing(kept: KeptWrites, ctime: int, size: int) -> list[int] | None:
    calls = kept.missing(ctime, size)
    return calls and [call.order for call in calls]


@pytest.mark.parametrize(
    ("ctime", "size", "expected"), [(100, 10, [1, 2, 3]), (101, 16, [3]), (101, 19, []), (101, 15, None)]
)
def test_only_the_appends_that_have_not_landed_are_repeated(ctime, size, expected) -> None:
    assert missing(kept_writes(True, True, True), ctime, size) == expected


def test_an_append_counts_for_the_size_after_its_commit() -> None:
    kept = kept_writes(True, True, True)
    kept.drop(1, has_landed=True)
    assert missing(kept, 101, 16) == [3]


def test_nothing_is_repeated_over_another_hosts_write() -> None:
    kept = kept_writes(False, False)
    kept.writing(200, 201)
    assert [missing(kept, ctime, 10) for ctime in (101, 200, 201)] == [[1, 2], None, None]
    kept.before(2, 200, 10)
    assert missing(kept, 200, 10) == [2]


def test_nothing_is_repeated_over_a_later_write_that_another_descriptor_has_synced() -> None:
    kept = kept_writes(False, False)
    kept.drop(2, has_landed=True)
    assert missing(kept, 101, 10) is None


def test_the_size_does_not_count_appends_among_other_writes() -> None:
    assert missing(kept_writes(False, True), 101, 13) is None
