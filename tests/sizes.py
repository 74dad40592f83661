"""How often the longest tests repeat their work: `tools/test --long` takes the larger numbers."""

import os


def sized(usual: int, *, long: int) -> int:
    return long if os.environ.get("ASPEN_TEST_LONG") else usual


def long_only(test):
    """Leaves a test to `tools/test --long`."""
    test.__test__ = bool(sized(0, long=1))
    return test
