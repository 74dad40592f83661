"""Parses the times of `@TIME`, of a rollback and of a period. A moment is read as by date(1) with `-d`."""

import re
from datetime import UTC, datetime, time, timedelta, tzinfo
from typing import Final

from aspenfs.formats.durations import parse_duration_s

_UNITS: Final = {"second": "s", "sec": "s", "minute": "m", "min": "m", "hour": "h", "day": "d", "week": "w"}
_MONTHS: Final = {"month": 1, "year": 12}
_DAYS_AGO: Final = {"now": 0, "today": 0, "yesterday": 1}
_WEEKDAYS: Final = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_CLOCK: Final = re.compile(
    r"(?:(?P<day>.+?)(?: at | |(?<=[0-9])t))??"
    r"(?P<hour>[0-9]{1,2})(?::(?P<minute>[0-9]{2})(?::(?P<second>[0-9]{2}))?|(?= ?[ap]m))"
    r" ?(?P<half>[ap]m)?(?P<utc> ?(?:utc|z))?"
)
_WEEKDAY: Final = "|".join(f"{weekday}|{weekday[:3]}" for weekday in _WEEKDAYS)
_WHOLE_DAY: Final = re.compile(rf"\d{{4}}-?\d\d-?\d\d|today|yesterday|(last )?({_WEEKDAY})", re.IGNORECASE)
_NS: Final = 10**9


def parse_time_ns(text: str, now_ns: int, zone: tzinfo | None = None) -> int | None:
    """Returns the last nanosecond of the second that `text` names, or None if it names none.

    It takes ISO 8601, `14:30`, `3pm`, `yesterday`, `friday 9:00`, `2 hours ago`, `90m` and seconds since the
    epoch. A time without a zone is in `zone`, by default this host's. A weekday is the latest one before
    today.
    """
    # Underscores separate words, and so do the dots and hyphens of `2.hours.ago` or `last-week`.
    words = re.sub(r"[\s_]+|(?<=[a-z])[.-](?=\w)|(?<=[0-9])[.-](?=[a-z])", " ", text.lower()).strip()
    words = re.sub(r"\b(noon|midnight)\b", lambda word: "12:00" if word[1] == "noon" else "0:00", words)
    try:
        now = datetime.fromtimestamp(now_ns // _NS, UTC).astimezone(zone).replace(tzinfo=zone)
        seconds = _seconds(words, now, now_ns // _NS) if words.isascii() and len(words) < 64 else None
    except ValueError, OverflowError, OSError:
        return None
    return None if seconds is None else (int(seconds) + 1) * _NS - 1


def parse_start_ns(text: str, now_ns: int, zone: tzinfo | None = None) -> int | None:
    """Returns the first nanosecond of a period that begins at `text`, or None if that names no time.

    `today` and `yesterday` begin at midnight, as they do for `journalctl --since`.
    """
    is_day = text.strip().lower() in ("today", "yesterday")
    end_ns = parse_time_ns(f"{text} 0:00" if is_day else text, now_ns, zone)
    return None if end_ns is None else end_ns - end_ns % _NS


def parse_end_ns(text: str, now_ns: int, zone: tzinfo | None = None) -> int | None:
    """Returns the last nanosecond of a period that ends with `text`, or None if that names no time.

    A day without a time, such as `2030-01-31` or `friday`, is included.
    """
    is_day = _WHOLE_DAY.fullmatch(text.strip())
    return parse_time_ns(f"{text} 23:59:59" if is_day else text, now_ns, zone)


def _seconds(words: str, now: datetime, now_s: int) -> float | None:
    """Returns the seconds since the epoch that normalized `words` name, or None. Raises ValueError."""
    if re.fullmatch("[0-9]{9,11}", words):
        return int(words)
    if words in ("now", "today"):
        return now_s
    if words == "latest":
        return now_s + 86_400  # the newest one even if its host's clock is ahead
    if (age_s := _age_s(words, now)) is not None:
        return now_s - age_s
    if clock := _CLOCK.fullmatch(words):
        hour = int(clock["hour"])
        half = clock["half"]
        if half and not 1 <= hour <= 12:
            return None
        if half:
            hour = hour % 12 + (12 if half == "pm" else 0)
        at = time(hour, int(clock["minute"] or 0), int(clock["second"] or 0))
        day = _day(clock["day"] or "today", now)
        return datetime.combine(day, at, UTC if clock["utc"] else now.tzinfo).timestamp()
    return _day(words, now).timestamp()


def _age_s(words: str, now: datetime) -> float | None:
    """Returns the seconds of `2 hours ago`, `last week`, `-2h` or `2h`."""
    words = re.sub(r"^(an?|last) ", "1 ", words.removesuffix(" ago").removeprefix("-"))
    if (match := re.fullmatch(r"([0-9]+) ?(month|year)s?", words)) is not None:
        year, month = divmod(now.year * 12 + now.month - 1 - int(match[1]) * _MONTHS[match[2]], 12)
        earlier = now.replace(year=year, month=month + 1, day=1) + timedelta(days=now.day - 1)
        return now.timestamp() - earlier.timestamp()
    short = re.sub(f"({'|'.join(_UNITS)})s?", lambda unit: _UNITS[unit[1]], words).replace(" ", "")
    return parse_duration_s(short) if short[-1:].isalpha() else None


def _day(words: str, now: datetime) -> datetime:
    """Returns the time of a word for a day, or of an ISO 8601 text. Raises ValueError."""
    if words in _DAYS_AGO:
        return now - timedelta(days=_DAYS_AGO[words])
    for number, weekday in enumerate(_WEEKDAYS):
        if words.removeprefix("last ") in (weekday, weekday[:3]):
            days = (now.weekday() - number - 1) % 7 + 1
            return datetime.combine(now - timedelta(days=days), time(), now.tzinfo)
    moment = datetime.fromisoformat(words.upper().replace(" UTC", "Z").replace(" +", "+").replace(" -", "-"))
    return moment if moment.tzinfo else moment.replace(tzinfo=now.tzinfo)
