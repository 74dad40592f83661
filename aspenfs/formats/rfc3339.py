"""Formats and parses times in the form of RFC 3339. A time is a count of nanoseconds since 1970."""

import re
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Final

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_NS_PER_S: Final = 1_000_000_000
_DECIMALS: Final = re.compile(r":[0-9]{2}[.,]([0-9]{1,9})")


def format_time(time_ns: int, decimals: int = 0) -> str:
    """Formats a time in UTC, like 2030-01-31T12:00:00Z. Its seconds are cut after `decimals`, at most 9."""
    seconds, ns = divmod(time_ns, _NS_PER_S)
    whole = _format_seconds(seconds)
    fraction = f"{ns:09}"[:decimals]
    return f"{whole}.{fraction}Z" if fraction else f"{whole}Z"


@lru_cache(256)  # each read of a secret shows the time of its version again
def _format_seconds(seconds: int) -> str:
    return (_EPOCH + timedelta(seconds=seconds)).isoformat().removesuffix("+00:00")


def parse_time_ns(text: str) -> int:
    """Parses a time, also in the other forms of ISO 8601. One without a zone is in UTC. Raises ValueError."""
    moment = datetime.fromisoformat(text)
    if moment.tzinfo is None:
        moment = moment.replace(tzinfo=UTC)
    seconds = (moment - _EPOCH) // timedelta(seconds=1)
    decimals = _DECIMALS.search(text)  # a datetime has only six of them
    return seconds * _NS_PER_S + (int(decimals[1].ljust(9, "0")) if decimals else 0)
