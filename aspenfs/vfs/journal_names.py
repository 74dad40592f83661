"""The suffixes that a database's journals add to its name. Locks and restores both go by them."""

from typing import Final

WAL_SUFFIXES: Final = b"-wal", b"-shm"
SUFFIXES: Final = b"-journal", *WAL_SUFFIXES, b".wal"  # the last is DuckDB's, and the others are SQLite's
