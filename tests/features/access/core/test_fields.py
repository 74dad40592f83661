"""Fields as people and programs send them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.features.access.core import fields


@pytest.mark.parametrize(
    ("value", "seconds"),
    [("30m", 1800), ("1h30m", 5400), ("86400", 86400), (86400, 86400), ("1.5h", 5400), (" 2H ", 7200),
     ("", 7), (None, 7), ("0", 0), ("1d", 86400), ("500ms", 0)],
)  # fmt: skip
def test_durations(value: object, seconds: int) -> None:
    assert fields.duration_s({"ttl": value}, "ttl", 7) == seconds


@pytest.mark.parametrize(
    "value", ["soon", "1h 30m", "-5", -5, "5x", "h", True, [], "9" * 30, float("nan"), float("inf"), "١٢"]
)
def test_what_is_no_duration_is_named(value: object) -> None:
    with pytest.raises(errors.InvalidArgument, match=r"^ttl: "):
        fields.duration_s({"ttl": value}, "ttl")


@pytest.mark.parametrize(
    ("seconds", "shown"), [(0, "0s"), (1800, "30m0s"), (3600, "1h0m0s"), (5025, "1h23m45s")]
)
def test_durations_are_shown_as_go_does(seconds: int, shown: str) -> None:
    assert fields.show_duration(seconds) == shown


def test_times_are_shown_in_utc_with_what_they_have_of_a_second() -> None:
    assert fields.show_time(0) == ""
    assert fields.show_time(1_521_685_446_945_319_214) == "2018-03-22T02:24:06.945319214Z"
    assert fields.show_time(1_521_685_446_000_000_000) == "2018-03-22T02:24:06Z"


def test_lists_booleans_numbers_and_base64() -> None:
    data = {"a": "x, y,,z ", "b": ["x", 1], "c": "TRUE", "d": "12", "e": "aGk=", "f": "a*b", "g": {}}
    assert list(fields.texts(data, "a")) == ["x", "y", "z"]
    assert list(fields.texts(data, "b")) == ["x", "1"]
    assert fields.boolean(data, "c")
    assert fields.integer(data, "d") == 12
    assert fields.decoded(data, "e") == b"hi"
    for read, name in (
        (fields.decoded, "f"),
        (fields.texts, "g"),
        (fields.integer, "a"),
        (fields.boolean, "a"),
    ):
        with pytest.raises(errors.InvalidArgument, match=f"^{name}: "):
            read(data, name)
    with pytest.raises(errors.InvalidArgument, match="missing name"):
        fields.text(data, "name")


@pytest.mark.parametrize("text", ["aGFsbG8=", " aGFs\r\nbG8=\r\n", "\ufeffaGFsbG8=", "aGFs bG8=\n"])
def test_pasted_base64_reads_as_the_clean_text(text: str) -> None:
    assert fields.decoded({"a": text}, "a") == b"hallo"


@pytest.mark.parametrize("text", ["aGFsbG8", "aGFsbG8=x", "=", "aGF-bG8=", "häkchen=", "a\0b="])
def test_what_is_not_base64_is_refused_by_name(text: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=r"^a: must be base64$"):
        fields.decoded({"a": text}, "a")


@pytest.mark.parametrize(
    "value", ["9" * 5_000, 1 << 63, -(1 << 63), 1e300, float("inf"), float("nan"), True, "1.5", [1]]
)
def test_what_is_no_whole_number_of_64_bits_is_refused_in_a_short_message(value: object) -> None:
    with pytest.raises(errors.InvalidArgument, match=r"^a: .{1,50} is not a whole number$"):
        fields.integer({"a": value}, "a")


def test_an_error_shows_neither_deep_values_nor_what_may_be_secret() -> None:
    deep: list[object] = []
    for _ in range(100_000):
        deep = [deep]
    for value, shown in (
        (deep, "a list"),
        ({"password": "canary"}, "an object"),
        ("x" * 10**6, "'" + "x" * 39 + "…"),
    ):
        with pytest.raises(errors.InvalidArgument) as caught:
            fields.integer({"a": value}, "a")
        assert str(caught.value) == f"a: {shown} is not a whole number"
        with pytest.raises(errors.InvalidArgument, match=r"^a: must be base64$"):
            fields.decoded({"a": ["canary"]}, "a")


@given(st.integers(1, (1 << 62)))
def test_a_time_reads_as_it_is_shown(time_ns: int) -> None:
    assert fields.time_ns({"a": fields.show_time(time_ns)}, "a") == time_ns


@pytest.mark.parametrize(
    ("text", "time_ns"),
    [
        ("", 0),
        ("0001-01-01T00:00:00Z", 0),
        ("1970-01-01T01:00:01.5+01:00", 1_500_000_000),
        ("1970-01-01t00:00:00.000000001z", 1),
    ],
)
def test_times_of_other_systems(text: str, time_ns: int) -> None:
    assert fields.time_ns({"a": text}, "a") == time_ns


@pytest.mark.parametrize("value", ["now", "2020-02-30T00:00:00Z", "2020-01-01", 5, [], "2020-01-01T00:00:00"])
def test_what_is_no_time_is_refused_by_name(value: object) -> None:
    with pytest.raises(errors.InvalidArgument, match=r"^a: .* is not a time"):
        fields.time_ns({"a": value}, "a")
