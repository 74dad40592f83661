"""Releases are ordered by their numbers, and only the previous one has code that runs beside it."""

import re

import pytest

from aspenfs.host.installation import installed, releases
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


def test_no_code_is_marked_for_a_release_that_has_left_support():
    """CONTRIBUTING.md describes the mark under "Compatibility"."""
    files = (file for suffix in ("py", "js", "html") for file in history.ROOT.glob(f"aspenfs/**/*.{suffix}"))
    outdated = [
        f"{file.relative_to(history.ROOT)}: {mark}"
        for file in files
        for mark in re.findall(r"\bCOMPAT\b.*", file.read_text(encoding="utf-8"))
        if not mark.startswith(f"COMPAT({releases.PREVIOUS}): ")
    ]
    assert not outdated
