"""The parameter type of each option that names a moment in the past, such as --since, --until and --to.

`formats/times.py` has the forms, which the web pages and the `@TIME` of snapshots take too. Durations are in
`amounts.py`.
"""

import re
import time
from enum import Enum, auto
from typing import Any, Final

import click

from aspenfs.console.amounts import Duration
from aspenfs.console.output import local_time
from aspenfs.formats.durations import parse_duration_s
from aspenfs.formats.times import parse_end_ns, parse_start_ns, parse_time_ns

_SECOND_NS: Final = 10**9
_MILLISECOND_NS: Final = 10**6
_TIME_NS_MAX: Final = 2**63 - 1
# The fraction of a second, after a time of day or after seconds since the epoch.
_FRACTION: Final = re.compile(r"(?:(?<=:\d\d)|(?<=\d{9}))[.,](\d+)", re.ASCII)
_DOUBTFUL_AGE: Final = re.compile(r"\d ?M\b|^-")  # 6M may mean months, and -1d "younger than", as in find(1)
_EXAMPLES: Final = "90m, 14:30, yesterday or '2030-01-31 14:30'"


class Edge(Enum):
    """Says which nanosecond a moment stands for, since people name a whole second or day."""

    SINCE = auto()  # the first of its second; `today` and `yesterday` begin at midnight
    BEFORE = auto()  # the first of its second
    THROUGH = auto()  # the last of its second
    UNTIL = auto()  # the last of its second, or of its day if it has no time


class Moment(click.ParamType[int]):
    """Converts a moment to nanoseconds since the epoch.

    If `ages` is given, it parses a plain duration such as 90m, and that moment is not rounded to a second.
    """

    name = "time"

    def __init__(self, edge: Edge, *, ages: Duration | None = None, allows_future: bool = True) -> None:
        self._edge = edge
        self._ages = ages
        self._allows_future = allows_future

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        time_ns = self._time_ns(str(value).strip(), time.time_ns(), param, ctx)
        return min(max(time_ns, 0), _TIME_NS_MAX)

    def _time_ns(
        self, text: str, now_ns: int, param: click.Parameter | None, ctx: click.Context | None
    ) -> int:
        # An option that deletes must not guess, so `ages` gets to refuse a doubtful age.
        is_age = parse_duration_s(text.lower()) is not None or _DOUBTFUL_AGE.search(text)
        if self._ages is not None and is_age:
            return now_ns - self._ages.convert(text, param, ctx) * _MILLISECOND_NS
        parse = {Edge.SINCE: parse_start_ns, Edge.UNTIL: parse_end_ns}.get(self._edge, parse_time_ns)
        time_ns = parse(_FRACTION.sub("", text).removeprefix("@"), now_ns)
        if time_ns is None:
            self.fail(f"{text!r} is not a time like {_EXAMPLES}; an age needs a unit", param, ctx)
        second_ns = time_ns - time_ns % _SECOND_NS
        if second_ns > now_ns and not self._allows_future:
            self.fail(f"{local_time(second_ns, zone=True)} is in the future", param, ctx)
        if fraction := _FRACTION.search(text):
            return second_ns + int(fraction[1][:9].ljust(9, "0"))
        return time_ns if self._edge in (Edge.THROUGH, Edge.UNTIL) else second_ns


class Age(Moment):
    """Converts a moment to the milliseconds since then, for a method that takes an age."""

    def __init__(self, ages: Duration) -> None:
        super().__init__(Edge.SINCE, ages=ages, allows_future=False)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        now_ns = time.time_ns()
        age_ns = now_ns - self._time_ns(str(value).strip(), now_ns, param, ctx)
        return max(age_ns // _MILLISECOND_NS, 0)
