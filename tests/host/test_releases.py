"""Releases are ordered by their numbers."""

import pytest

from aspenfs.host import installed, releases
from tests.support import history


@pytest.mark.parametrize(
    ("release", "is_before"),
    [
        ("0.9.0", True),
        ("0.4.0.dev0", True),
        ("0.10.0", False),
        ("0.10.3", False),
        ("1.0", False),
        ("", False),
    ],
)
def test_only_a_lower_major_or_minor_version_is_before_another(release, is_before):
    assert releases.is_before(release, "0.10.0") == is_before


def test_the_previous_release_is_the_last_one_before_this():
    earlier = [name for name in history.COMMITS if releases.is_before(name, installed.release())]
    assert earlier[-1] == releases.PREVIOUS
