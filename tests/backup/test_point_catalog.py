"""Which histories of a prefix make a second series of points."""

import pytest
import trio

from aspenfs.backup.continuous.format import PointName
from aspenfs.backup.point_catalog import VersionLister, list_points
from aspenfs.chunks.bucket.port import ListedObject, ObjectVersion


class Prefix:
    def __init__(self):
        self.now_s = 1_800_000_000
        self.history = []

    def _add(self, name, *, is_delete_marker):
        self.now_s += 1
        self.history.append(ObjectVersion(name, "v", 1, self.now_s * 10**9, False, is_delete_marker))

    def store(self, numbers, writer=1):
        for number in numbers:
            self._add(str(PointName(number << 32 | writer, self.now_s, True)), is_delete_marker=False)

    def delete(self, count=None):
        for version in self.history[:count]:
            self._add(version.name, is_delete_marker=True)

    async def versions(self, prefix):
        return self.history[::-1]

    def series(self):
        return [point.series for point in trio.run(list_points, VersionLister(self, pytest.fail))]


@pytest.mark.parametrize(("former", "later"), [([1], [1]), ([1, 2], [1, 2, 3, 4]), ([9000, 9001], [50, 51])])
def test_an_emptied_prefix_that_is_used_again_has_two_series(former, later):
    prefix = Prefix()
    prefix.store(former)
    prefix.delete()
    prefix.store(later, writer=2)
    assert prefix.series() == [1] * len(former) + [2] * len(later)


def test_a_writer_that_counts_from_the_start_beside_the_first_makes_a_second_series():
    prefix = Prefix()
    prefix.store([1, 2, 3])
    prefix.store([1, 2], writer=2)
    assert prefix.series() == [1, 1, 1, 2, 2]


def test_what_happens_to_one_cluster_makes_no_second_series():
    prefix = Prefix()
    prefix.store([1, 2, 3])
    prefix.store([2])  # of a member that was cut off, and whose successor has used that generation
    prefix.delete(2)  # the expiry
    prefix.store([4], writer=2)  # a clone in step, which stops
    prefix.store([4, 5], writer=3)
    prefix.delete()  # somebody empties the prefix, and the cluster goes on
    prefix.store([6, 7])
    assert set(prefix.series()) == {1}


def test_clocks_that_are_set_back_make_no_second_series():
    prefix = Prefix()
    prefix.store([1, 2, 3])
    prefix.now_s -= 1000  # the store's and the member's
    prefix.store([4, 5])
    prefix.delete(4)
    assert set(prefix.series()) == {1}


def test_a_store_whose_listing_of_versions_is_always_empty_is_read_without_them():
    class Unversioned(Prefix):
        async def list(self, prefix, after=""):
            return [] if after else [ListedObject(str(PointName(1, 1, True)), 1, 1)]

    warnings = []
    assert len(trio.run(list_points, VersionLister(Unversioned(), warnings.append))) == 1
    assert "does not list versions" in warnings[0]
