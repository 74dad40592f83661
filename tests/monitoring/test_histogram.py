"""Durations in buckets."""

from aspenfs.monitoring.histogram import BOUNDS_NS, Histogram


def test_a_quantile_is_the_bound_of_its_bucket_and_the_last_bucket_has_none() -> None:
    histogram = Histogram()
    for _ in range(98):
        histogram.note(BOUNDS_NS[0])
    histogram.note(BOUNDS_NS[0] + 1)
    histogram.note(BOUNDS_NS[-1] + 1, has_failed=True)
    assert [histogram.bound_ns(share) for share in (0.5, 0.985, 1)] == [*BOUNDS_NS[:2], None]
    assert (histogram.count, histogram.errors) == (100, 1)
