"""The parameter types for times and sizes, and their formatting."""

from collections.abc import Mapping
from typing import Any, Final

import click

from aspenfs.formats.durations import HOOK_FORM, WITH_UNIT, parse_duration_s
from aspenfs.formats.sizes import UNITS_BYTES, parse_size_bytes

_AMOUNT_MAX: Final = (1 << 62) - 1  # the sum of two fits a signed 64-bit number
_DAY_MS: Final = 86_400_000
_UNITS_MS: Final = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000}


class Duration(click.ParamType[int]):
    """Converts a duration to a number of `unit_ms`, rounded, but never from more than 0 to 0.

    `needs_unit` is for ages after which something is deleted. It refuses 14, which may mean days, and 6M,
    which may mean months.
    """

    def __init__(
        self,
        name: str = "time",
        *,
        needs_unit: bool = False,
        allows_zero: bool = True,
        unit_ms: int = 1,
        ms_max: int = _AMOUNT_MAX,
    ) -> None:
        self.name = name
        self._needs_unit = needs_unit
        self._allows_zero = allows_zero
        self._unit_ms = unit_ms
        self._ms_max = ms_max

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        text = str(value).strip()
        seconds = parse_duration_s(text, WITH_UNIT) if self._needs_unit else parse_duration_s(text.lower())
        if seconds is None or not (seconds or self._allows_zero):
            why = ": it needs a unit in lower case" if self._needs_unit else ""
            self.fail(f"{value!r} is not a time like 500ms, 30s, 5m, 1h30m, 7d or 2w{why}", param, ctx)
        if seconds * 1000 > self._ms_max:
            self.fail(f"the duration is too long: the limit is {self._ms_max // _DAY_MS}d", param, ctx)
        return max(1, round(seconds * 1000 / self._unit_ms)) if seconds else 0


class Size(click.ParamType[int]):
    """Converts a size such as 4096, 500M or 2GiB to bytes."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        amount = parse_size_bytes(str(value))
        if amount is None:
            self.fail(f"{value!r} is not a size like 4096, 500M or 2GiB", param, ctx)
        if amount > _AMOUNT_MAX:
            self.fail(
                f"{value!r} is too large: the limit is {_AMOUNT_MAX} bytes; 0 stands for no limit", param, ctx
            )
        return amount


TIME: Final = Duration()  # in milliseconds
RETENTION: Final = Duration(needs_unit=True)  # likewise
SIZE: Final = Size()


def plain_duration(ctx: click.Context, param: click.Parameter, text: str | None) -> str | None:
    """Rewrites an option's duration as one number and unit, for a daemon that gets it as text.

    Text that is no duration stays as it is, for the daemon to refuse.
    """
    if text is None or parse_duration_s(text, HOOK_FORM) is not None:
        return text
    seconds = parse_duration_s(text.strip().lower())
    return _in_largest_unit(round(seconds * 1000), _UNITS_MS) if seconds else text


def exact_time(time_ms: int) -> str:
    """Formats a time as an option takes it, without rounding."""
    return _in_largest_unit(time_ms, {**_UNITS_MS, "d": _DAY_MS})


def exact_size(size_bytes: int) -> str:
    """Formats a size as an option takes it, without rounding."""
    return _in_largest_unit(size_bytes, UNITS_BYTES)


def _in_largest_unit(amount: int, units: Mapping[str, int]) -> str:
    """Formats `amount` in the largest of `units` that divides it. `units` must ascend."""
    return next(
        f"{amount // size}{unit}" for unit, size in reversed(list(units.items())) if not amount % size
    )
