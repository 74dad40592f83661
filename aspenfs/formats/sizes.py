"""Parses sizes such as 500M, for the options of commands and mounts."""

import re
from collections.abc import Mapping
from typing import Final

UNITS_BYTES: Final[Mapping[str, int]] = {"": 1, "B": 1} | {
    unit + end: 1024**power for power, unit in enumerate("KMGT", 1) for end in ("", "iB")
}


def parse_size_bytes(text: str) -> int | None:
    """Returns the bytes of a size such as 4096, 500M or 2GiB, or None for any other text."""
    match = re.fullmatch("([0-9]{1,18}) ?([A-Za-z]*)", text)
    if match is None or match[2] not in UNITS_BYTES:
        return None
    return int(match[1]) * UNITS_BYTES[match[2]]
