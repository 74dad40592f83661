"""The record for one row of a folder's page.

It has a module of its own because the process that renders the templates unpickles it, and should not
import the engines for that.
"""

from typing import NamedTuple

from aspenfs.control.key_record import KeyRecord


class EntryFacts(NamedTuple):
    """What the page of a folder shows beside the name of a secret or a key."""

    written_s: float
    remark: str = ""  # of a secret: "version 3", or "deleted"
    record: KeyRecord | None = None  # of a key, without its value
