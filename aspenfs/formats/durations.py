"""Parses durations, for command options, hook declarations and the secrets API."""

import re
from typing import Final

_UNITS_S: Final = {
    "ns": 1e-9,
    "us": 1e-6,
    "µs": 1e-6,
    "ms": 1e-3,
    "s": 1,
    "m": 60,
    "h": 3600,
    "d": 86_400,
    "w": 604_800,
}
_PART: Final = r"([0-9]+(?:\.[0-9]+)?) ?(ns|us|µs|ms|s|m|h|d|w)"
_LENGTH_MAX: Final = 63

# Forms for `parse_duration_s`. Stored text is parsed by every node, so its form is that of release 0.2.0.
ANY_FORM: Final = f"[0-9]+|(?:{_PART})+"
WITH_UNIT: Final = f"0|(?:{_PART})+"  # where 14 taken for seconds instead of days would destroy something
HOOK_FORM: Final = "[0-9]{1,6}(?:ms|s|m|h)"
VAULT_FORM: Final = r"(?:[0-9]+(?:\.[0-9]+)?(?:ns|us|µs|ms|s|m|h|d))+"
OUTAGE_S_MIN = 5  # it takes up to 4 s to tell an outage from an election
OUTAGE_S_MAX = 365 * 86_400


def parse_duration_s(text: str, form: str = ANY_FORM) -> float | None:
    """Returns the seconds of a duration such as 30, 500ms, 2w, 1.5h or 1h30m, or None if `text` is none.

    A bare number means seconds. `form` narrows what is accepted.
    """
    if len(text) > _LENGTH_MAX or not re.fullmatch(form, text):
        return None
    parts = re.findall(_PART, text) or [(text, "s")]
    return sum(float(number) * _UNITS_S[unit] for number, unit in parts)
