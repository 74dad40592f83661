"""The Jinja filters of the pages of shares."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final
from urllib.parse import quote

from aspenfs.console.output import format_size

SEGMENT: Final = "~files"  # /files is the short URL of a repository with that name


def address_of(names: Sequence[bytes], share: str) -> str:
    return "/".join([f"/{SEGMENT}", quote(share, safe=""), *map(quote, names)])


def minute_in_utc(time_s: int) -> str:
    return f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%d %H:%M} UTC"


FILTERS: Final = {"minute_in_utc": minute_in_utc, "address_in_share": address_of, "file_size": format_size}
