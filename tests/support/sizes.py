"""What `tools/test --long` adds to the usual run: more rounds, more cases and the slowest tests."""

import os


def sized(usual: int, *, long: int) -> int:
    return long if os.environ.get("ASPEN_TEST_LONG") else usual


def cases(*usual, long: list) -> list:
    """Returns the parameters of a test, and with `tools/test --long` further ones."""
    return [*usual, *long] if sized(0, long=1) else list(usual)


def long_only(test):
    """Leaves a test to `tools/test --long`."""
    test.__test__ = bool(sized(0, long=1))
    return test
