"""The record of one setting, as `aspen config` prints it.

The output is meant for git. So a value is never a secret, and nothing that changes without an administrator,
such as a time or a counter.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

DEFAULT: Final = "default"
CLUSTER: Final = "cluster"  # the replicated state


class Setting(NamedTuple):
    """`value` is anything that JSON has. `source` is where it comes from, and `command` what changes it."""

    name: str
    value: Any
    source: str
    command: str


def settings_of(
    name: str,
    values: Mapping[str, Any],
    command: str,
    *,
    source: str = CLUSTER,
    defaults: Mapping[str, Any] = {},
) -> list[Setting]:
    """Returns a setting NAME.FIELD for each of the values, which one command changes."""
    return [
        Setting(f"{name}.{field}", value, DEFAULT if (field, value) in defaults.items() else source, command)
        for field, value in values.items()
    ]
