"""Sizes as people read them."""

import pytest

from aspenfs.console.output import format_size


@pytest.mark.parametrize(("count", "text"), [(999, "999 B"), (1536, "1.5 KiB"), (1_023_590, "0.976 MiB")])
def test_a_size_has_three_digits_and_no_exponent(count, text):
    assert format_size(count) == text
