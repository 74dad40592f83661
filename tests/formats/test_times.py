"""The times of `@TIME`, judged by date(1) where it reads them too."""

import subprocess
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from aspenfs.formats.times import parse_end_ns, parse_start_ns, parse_time_ns

ZONE = ZoneInfo("Europe/Berlin")
NOW = datetime(2026, 10, 26, 16, 45, 10, tzinfo=ZONE)  # the Monday after the end of summer time


def parsed(text):
    time_ns = parse_time_ns(text, int(NOW.timestamp()) * 10**9 + 5, ZONE)
    return time_ns and time_ns // 10**9


@pytest.mark.parametrize(
    "text",
    [
        "2026-07-01",
        "2026-12-24 18:00",
        "2026-12-24T18:00",
        "2026-07-24T18:00:05",
        "2026-12-24 6pm",
        "2026-12-24T18:00Z",
        "2026-12-24 18:00 UTC",
        "2026-12-24 18:00:00 +0530",
        "2026-12-24T18:00:00-08:00",
        "2026-12-24T18:00:00.5Z",
    ],
)
def test_a_date_means_what_it_means_to_date(text):
    judged = subprocess.check_output(["date", "+%s", "-d", text], env={"TZ": ZONE.key})
    assert parsed(text) == int(judged)


@pytest.mark.parametrize(
    ("texts", "meant"),
    [
        (["now", "Today"], "10-26 16:45:10"),
        (["yesterday", "1 day ago", "1d", "a day ago"], "10-25 16:45:10"),
        (
            ["2 hours ago", "2h", "-2h", "2.hours.ago", "2_hours_ago", "2-hours-ago", "120 min"],
            "10-26 14:45:10",
        ),
        (["1h30m", "1.5h", "1 hour 30 minutes ago"], "10-26 15:15:10"),
        (["last month", "1 month ago"], "09-26 16:45:10"),
        (["14:00", "2pm", "2:00 PM", "today 14:00", "13:00 UTC"], "10-26 14:00:00"),
        (["12am", "midnight"], "10-26 00:00:00"),
        (["yesterday noon", "sun at noon"], "10-25 12:00:00"),
        (["yesterday 9:30", "yesterday at 9:30", "sunday 9:30am"], "10-25 09:30:00"),
        (["friday", "last Friday"], "10-23 00:00:00"),
        (["monday"], "10-19 00:00:00"),
        (["1793029510"], "10-26 16:45:10"),
        (["2026-10-24T1600Z"], "10-24 18:00:00"),
    ],
)
def test_times_as_people_write_them(texts, meant):
    wanted = datetime.fromisoformat(f"2026-{meant}").replace(tzinfo=ZONE).timestamp()
    assert {text: parsed(text) for text in texts} == dict.fromkeys(texts, wanted)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "14",
        "25:00",
        "13pm",
        "2026-02-30",
        "soon",
        "3 fortnights ago",
        "9999 years ago",
        "\udcff",
        "9" * 300,
    ],
)
def test_other_text_is_no_time(text):
    assert parsed(text) is None


@pytest.mark.parametrize(
    ("text", "start"),
    [
        ("today", "2026-10-26"),
        (" Yesterday", "2026-10-25"),
        ("yesterday 9:00", "2026-10-25 9:00"),
        ("1h", "1h"),
    ],
)
def test_a_day_as_the_start_of_a_period_is_its_midnight(text, start):
    assert parse_start_ns(text, int(NOW.timestamp()) * 10**9, ZONE) == parsed(start) * 10**9


@pytest.mark.parametrize("day", ["2026-03-01", "today", "Yesterday", "friday", "last fri"])
def test_a_period_includes_the_day_with_which_it_ends(day):
    now_ns = int(NOW.timestamp()) * 10**9
    assert parse_end_ns(day, now_ns, UTC) == parse_start_ns(day, now_ns, UTC) + 86_400 * 10**9 - 1
    assert parse_end_ns(f"{day} 9:00", now_ns, ZONE) == parse_time_ns(f"{day} 9:00", now_ns, ZONE)
