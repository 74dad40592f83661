"""Finds a journal's database by its name: `app.db` for `app.db-wal`. Locks and restores both go by that."""

from typing import Final

WAL_SUFFIXES: Final = b"-wal", b"-shm"
SUFFIXES: Final = b"-journal", *WAL_SUFFIXES, b".wal"  # the last is DuckDB's, and the others are SQLite's


def database_of(name: bytes) -> bytes:
    """Returns the name of a journal's database. It is empty for any other file."""
    stem = next((name.removesuffix(suffix) for suffix in SUFFIXES if name.endswith(suffix)), b"")
    return stem if stem.strip(b".") else b""
