"""Reads a .env file that is pasted into a secret's page, and carries its warnings across the redirect.

The next page's address has only kinds and line numbers, as in `lines=REPEATED.2.7-DOLLAR.3`.
"""

import re
from typing import Final

from aspenfs import errors
from aspenfs.features.secrets.service.env_files import LINES_SHOWN_MAX, EnvDifference, EnvFile, read_env

_MARK: Final = re.compile(r"([A-Z_]+)((?:\.[0-9]{1,9})+)")


def read_pasted(text: str, *, expands: bool) -> EnvFile:
    """Returns the fields and differences of a text. Raises InvalidArgument."""
    file = read_env(text, expands=expands)
    if not file.fields:
        raise errors.InvalidArgument("the text must contain at least one NAME=VALUE line")
    if "sops_mac" in file.fields:
        raise errors.InvalidArgument(
            "the text is encrypted by SOPS: paste the output of `aspen secrets sops decrypt FILE`"
        )
    file.require_expanded("choose “Expand references”")
    return file


def warnings_query(file: EnvFile) -> str:
    """Returns what to append to the query of the next page."""
    marks = []
    for difference, lines in file.differences.items():
        numbers = lines[: LINES_SHOWN_MAX + 1]  # the last one shows that there are more
        marks.append(".".join([difference.name, *map(str, numbers)]))
    return f"&lines={'-'.join(marks)}" if marks else ""


def pasted_warnings(marks: str) -> list[str]:
    """Returns the sentences for the query's `lines`."""
    warnings = []
    for name, numbers in _MARK.findall(marks):
        if difference := EnvDifference.__members__.get(name):
            warning = difference.warning([int(number) for number in numbers[1:].split(".")])
            warnings.append(f"Pasted {warning}.")
    return warnings
