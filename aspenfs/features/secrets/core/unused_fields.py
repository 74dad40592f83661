"""Warnings about fields that a route supports, but that have no effect on the request at hand.

An example is a `context` for a key that is not derived. Vault accepts such fields and its clients send them,
so they are not refused. Fields that a route never supports are handled in `schema.py`.
"""

from typing import Any

from aspenfs.features.secrets.core.request import JSON


def unused(data: JSON, names: str, reason: str, **defaults: Any) -> list[str]:
    """Returns a warning for each field of `names` that `data` gives, unless it is empty or in `defaults`."""
    return [
        f"{name} was ignored, since {reason}"
        for name in names.split()
        if data.get(name) and data[name] != defaults.get(name)
    ]
