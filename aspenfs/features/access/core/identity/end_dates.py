"""Reads and words a person's end date, which is the field `until` of their entity.

At that time an unsealed member disables the entity (`service/end_dates.py`), which every entrance obeys.
`People` and `LocalSubjects` also go by the clock, since all members may be sealed or without a quorum.
The date stays on the disabled entity, so that nobody enables it for good by mistake.
"""

from contextlib import suppress
from datetime import UTC, date, datetime, time, tzinfo
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import JSON
from aspenfs.formats.durations import WITH_UNIT, parse_duration_s

_UNTIL_S_MAX: Final = 2**33  # in the year 2242; its nanoseconds fit 64 bits


def from_typed(text: str, now_ns: int, zone: tzinfo | None = None) -> str:
    """Returns the field `until` for a duration, a time, or a last day. Raises InvalidArgument.

    A time without a zone is in `zone`, by default this host's.
    """
    text = text.strip()
    try:
        if (duration_s := parse_duration_s(text, WITH_UNIT)) is not None:
            until_s = now_ns // 10**9 + int(duration_s)
        else:
            moment = _moment(text)
            until_s = int(moment.replace(tzinfo=moment.tzinfo or zone).timestamp())
    except ValueError, OverflowError:
        raise errors.InvalidArgument(
            "specify the end date as a last day such as 2030-01-31, a time such as '2030-01-31 17:00', "
            "or a duration such as 12h, 7d or 2w"
        ) from None
    return fields.show_time(_checked_s(until_s, now_ns) * 10**9)


def _moment(text: str) -> datetime:
    with suppress(ValueError):
        return datetime.combine(date.fromisoformat(text), time(23, 59, 59))
    return datetime.fromisoformat(text.replace(" UTC", "Z"))


def requested_s(data: JSON, now_ns: int, present_s: int = 0) -> int:
    """Returns the end date after a request, which removes it by an empty `until`. Raises InvalidArgument."""
    if data.get("until") is None:
        return present_s
    if data["until"] == "":
        return 0
    until_s = fields.time_ns(data, "until") // 10**9
    is_written_back = 0 < until_s == present_s
    return until_s if is_written_back else _checked_s(until_s, now_ns)


def _checked_s(until_s: int, now_ns: int) -> int:
    if until_s * 10**9 <= now_ns:
        raise errors.InvalidArgument(
            "the end date is in the past: give a later one, or disable the person now"
        )
    if until_s > _UNTIL_S_MAX:
        raise errors.InvalidArgument("the end date is too far in the future: give an earlier one, or none")
    return until_s


def in_words(until_s: int) -> str:
    return f"{datetime.fromtimestamp(until_s, UTC):%Y-%m-%d %H:%M:%S} UTC"
