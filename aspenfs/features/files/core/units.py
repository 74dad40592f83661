"""Recognises *units*: files that make sense only together, so that no restore may mix them from two times.

A unit is a database file with its journals, or a directory that is a git repository or a database.
"""

import re
from collections.abc import Callable
from typing import Final

from aspenfs.vfs.locks import journal_names

TEMPORARY: Final = b".aspen-restore-"  # and the number of its inode: what a restore has not completed
JOURNALS: Final = journal_names.SUFFIXES
HEADER_BYTES: Final = 16
# The start of an SQLite database; of its two journals, which show an empty or encrypted one; and of DuckDB's.
HEADER: Final = re.compile(
    rb"SQLite format 3\0|\x37\x7f\x06[\x82\x83]|\xd9\xd5\x05\xf9\x20\xa1\x63\xd7|.{8}DUCK", re.S
)
# A directory is a unit if it has a key of this table, and the names that go with it.
MARKERS: Final = {
    b"HEAD": (b"objects", b"refs"),  # git
    b"PG_VERSION": (b"global",),  # PostgreSQL
    b"ibdata1": (b"mysql",),  # MySQL and MariaDB
    b"CURRENT": (b"LOCK",),  # LevelDB and RocksDB
}
NAMES: Final = frozenset(MARKERS).union(*MARKERS.values())


def is_unit(has: Callable[[bytes], object]) -> bool:
    """Whether a directory is a unit. `has` tests whether it has an entry of some name."""
    return any(has(marker) and all(map(has, others)) for marker, others in MARKERS.items())


def database_of(name: bytes) -> bytes:
    """Returns the name of the database if `name` is like that of a journal, and else `name`."""
    return journal_names.database_of(name) or name
