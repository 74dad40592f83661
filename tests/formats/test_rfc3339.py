"""Times in the form of RFC 3339."""

import pytest

from aspenfs.formats.rfc3339 import format_time, parse_time_ns

NOON_NS = 1_896_091_200 * 10**9  # date -u -d 2030-01-31T12:00:00Z +%s


@pytest.mark.parametrize(
    ("time_ns", "decimals", "text"),
    [
        (NOON_NS + 999_999_999, 0, "2030-01-31T12:00:00Z"),
        (NOON_NS, 6, "2030-01-31T12:00:00.000000Z"),
        (NOON_NS + 1_999, 6, "2030-01-31T12:00:00.000001Z"),
        (NOON_NS + 120, 9, "2030-01-31T12:00:00.000000120Z"),
        (-1, 9, "1969-12-31T23:59:59.999999999Z"),
    ],
)
def test_a_time_is_cut_after_its_decimals(time_ns, decimals, text):
    assert format_time(time_ns, decimals) == text


@pytest.mark.parametrize(
    ("text", "time_ns"),
    [
        ("2030-01-31T12:00:00.123456789Z", NOON_NS + 123_456_789),
        ("2030-01-31T13:30:00.5+01:30", NOON_NS + 500_000_000),
        ("2030-01-31T12:00:00", NOON_NS),
        ("1969-12-31T23:59:59.999999999Z", -1),
    ],
)
def test_a_time_is_parsed_to_the_nanosecond(text, time_ns):
    assert parse_time_ns(text) == time_ns
