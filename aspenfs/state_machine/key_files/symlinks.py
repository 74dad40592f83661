"""Marks the keys that kv/ shows as symbolic links, and keeps puts from changing where they lead."""

from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.state_machine.key_files.swap_files import no_swap_mark
from aspenfs.state_machine.types import RowLookup

MODE: Final = "mode"
TYPE: Final = "type"
SYMLINK: Final = "symlink"


def as_regular_file(rows: RowLookup, key: bytes) -> dict[str, int | bytes | str]:
    """Returns the changes of attributes with which a put makes an ordinary key of a link or a swap file.

    With a link, the right to write a key would lead its readers to any file of their host. The type is always
    removed, since another node may just be making the link. Up to release 0.3.0 links were stored with the
    mode 0777, which a file must not inherit.
    """
    with suppress(errors.Corrupt):  # the transaction itself reports the damage
        if (record := rows.get(key)) is not None and record.attributes.get(TYPE) == SYMLINK:
            return {TYPE: b"", MODE: b"", **no_swap_mark(key)}
    return {TYPE: b"", **no_swap_mark(key)}
