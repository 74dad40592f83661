"""Keys of the store, listed as a directory."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

from aspenfs.kv.store import Store
from aspenfs.kv.types import prefix_end


def names_below(store: Store, parent: bytes, after: str, limit: int) -> list[str]:
    """The names that follow the prefix `parent`, in order, directories with '/' at the end: those behind
    `after`, and all of them if `limit` is 0. Names that are not UTF-8 are left out.

    It reads one key for each name, however many lie below it."""
    return list(islice(_names(store, parent, after.encode()), limit or None))


def _names(store: Store, parent: bytes, after: bytes) -> Iterator[str]:
    end = prefix_end(parent)
    rows = store.scan(_behind(parent + after) if after else parent, end)
    while (row := next(rows, None)) is not None:
        name, slash, _ = row[0][len(parent) :].partition(b"/")
        with suppress(UnicodeDecodeError):
            yield (name + slash).decode()
        if slash:
            rows = store.scan(_behind(parent + name + slash), end)


def _behind(key: bytes) -> bytes:
    """Where the next name begins: behind all that lies below `key`, if it is a directory."""
    return prefix_end(key) if key.endswith(b"/") else key + b"\0"
