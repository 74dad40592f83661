"""Host names, wildcards, IDNs and patterns."""

import contextlib
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.features.secrets.core.pki import names


@pytest.mark.parametrize(
    ("name", "is_hostname", "is_wildcard"),
    [
        ("example.com", True, False),
        ("example.com.", True, False),
        ("a", True, False),
        ("a" * 63 + ".b", True, False),
        ("a" * 64 + ".b", False, False),
        (".".join(["a" * 49] * 6), False, False),
        ("xn--bcher-kva.example", True, False),
        ("-a.b", False, False),
        ("a-.b", False, False),
        ("a..b", False, False),
        ("", False, False),
        ("a_b.c", False, False),
        ("a\n", False, False),
        ("*.example.com", False, True),
        ("a*.example.com", False, True),
        ("*b.example.com", False, True),
        ("a*b.example.com", False, True),
        ("**.example.com", False, False),
        ("a.*.com", False, False),
        ("*", False, False),
    ],
)
def test_host_names_and_wildcards(name: str, is_hostname: bool, is_wildcard: bool) -> None:
    assert (names.is_hostname(name), names.is_wildcard(name)) == (is_hostname, is_wildcard)


@given(st.text("ab*", max_size=12), st.text("ab", max_size=12))
def test_a_pattern_fits_what_the_same_regular_expression_fits(pattern: str, text: str) -> None:
    expression = ".*".join(map(re.escape, pattern.split("*")))
    assert names.glob(pattern, text) == bool(re.fullmatch(expression, text))


def test_a_pattern_takes_no_time_to_fail() -> None:
    assert not names.glob("a*" * 2000 + "b", "a" * 100_000)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("Bücher.example", "xn--bcher-kva.example"),
        ("*.straße.example", "*.xn--strae-oqa.example"),
        ("example.com", "example.com"),
        ("a。b.ü", "a.b.xn--tda"),
    ],
)
def test_international_names_have_an_ascii_form(name: str, expected: str) -> None:
    assert names.ascii_name(name) == expected


@pytest.mark.parametrize("name", ["ü" * 300, "ü ü.example", "ü_.example", "\u202e.example"])
def test_what_is_no_name_has_none(name: str) -> None:
    with pytest.raises(errors.InvalidArgument, match="not a host name"):
        names.ascii_name(name)


@given(st.text(max_size=80))
def test_any_text_is_ascii_afterwards_or_refused(name: str) -> None:
    with contextlib.suppress(errors.InvalidArgument):
        assert names.ascii_name(name).isascii()
