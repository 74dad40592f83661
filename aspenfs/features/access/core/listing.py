"""Lists keys of the store like a directory, with '/' as the separator."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import prefix_end


def names_below(store: Store, parent: bytes, after: str, limit: int) -> list[str]:
    """Returns the sorted names directly below the prefix `parent` that come after `after`.

    Directories end with '/'. A `limit` of 0 means all. Names that are not UTF-8 are omitted. It reads one key
    for each name, however many keys lie below it.
    """
    return list(islice(_names(store, parent, after.encode()), limit or None))


def _names(store: Store, parent: bytes, after: bytes) -> Iterator[str]:
    for name in raw_names(store, parent, _behind(parent + after) if after else parent):
        with suppress(UnicodeDecodeError):
            yield name.decode()


def raw_names(store: Store, parent: bytes, start: bytes) -> Iterator[bytes]:
    """Yields the names directly below `parent`, from the key `start` on. Directories end with '/'."""
    end = prefix_end(parent)
    rows = store.scan(start, end)
    while (row := next(rows, None)) is not None:
        name, slash, _ = row[0][len(parent) :].partition(b"/")
        yield name + slash
        if slash:
            rows = store.scan(_behind(parent + name + slash), end)


def _behind(key: bytes) -> bytes:
    """Returns the key at which to resume a scan after `key`, skipping its content if it is a directory."""
    return prefix_end(key) if key.endswith(b"/") else key + b"\0"
