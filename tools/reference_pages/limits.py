"""The page of limits. `limits.toml` chooses and describes them, and the code gives their values."""

import importlib
import tomllib
from collections.abc import Iterator
from pathlib import Path

from tools.reference_pages.markdown import prose, table

_SIZES = {"TiB": 1 << 40, "GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10, "bytes": 1}
_TIMES = {"years": 365 * 86_400, "days": 86_400, "h": 3_600, "min": 60, "s": 1}
_SECONDS = {"NS": 1e-9, "MS": 1e-3, "S": 1, "HOURS": 3_600}


def blocks() -> Iterator[str]:
    yield "# Limits"
    yield prose("""These are the built-in maximums and timeouts that you may run into. For latency and
        throughput, see [performance](../performance.md).""")
    sections = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    for title, limits in sections.items():
        yield f"## {title}"
        yield table(("what", "limit"), ((text, _value(constant)) for text, constant in limits.items()))


def _value(constant: str) -> str:
    """Formats a constant in the unit that its name has."""
    module, _, name = constant.rpartition(".")
    value = getattr(importlib.import_module(f"aspenfs.{module or 'limits'}"), name)
    for word in name.split("_"):
        if word == "BYTES":
            return _scaled(value, _SIZES)
        if word in _SECONDS:
            return _scaled(round(value * _SECONDS[word], 3), _TIMES)
    return f"{value:,}"


def _scaled(value: float, units: dict[str, int]) -> str:
    unit = next((unit for unit, size in units.items() if value % size == 0), list(units)[-1])
    number = value / units[unit]
    return f"{number:,.12g} {unit[:-1] if number == 1 and unit in ('years', 'days') else unit}"
