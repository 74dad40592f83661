"""Iterates over the key components directly below a prefix, in sorted order, without scanning the keys below
them.

Keys are ordered as whole byte strings, and "/" is not the least byte: "a", "a-b", "a/x". A listing in that
order would reach the directory `a` after `a-b`, and could show it twice or never if it turned into a file
meanwhile. So components are yielded in their own order, and the keys below one are skipped by a seek.
"""

import re
from collections.abc import Iterator
from typing import Final

from aspenfs.kv.store import Store
from aspenfs.kv.types import Record, prefix_end

SKIP_STEPS: Final = 8  # items read past before a seek: cheaper for a directory of few keys
_BELOW_SLASH = re.compile(rb"[\x00-\x2e]")

Component = tuple[bytes, Record | None, bool]


def components(store: Store, base: bytes, after: bytes | None) -> Iterator[Component]:
    """Yields each component below the store's prefix `base` once, in byte order, beginning after `after`
    (None: all).

    An item is (component, the record of the key that ends with it or None, whether any key is below it). A
    key equal to `base` is an empty component with a record: among markers, that is the directory's own.
    """
    end = prefix_end(base)
    size = len(base)
    # Before this position there is only `after` itself and components before it.
    scan = store.scan(base if after is None else base + after + b"\0", end)
    item = next(scan, None)
    while item is not None:
        key, record = item
        slash = key.find(b"/", size)
        component = key[size:] if slash < 0 else key[size:slash]
        if after is not None and component <= after:
            scan, item = _skip(store, scan, base + component + b"0", end)
            continue
        following = next(scan, None)
        for low in _BELOW_SLASH.finditer(component):
            # Directories that are ordered before this key as components, behind it as keys.
            shorter = component[: low.start()]
            if (after is None or shorter > after) and _is_below(store, base + shorter, following):
                yield shorter, None, True
                after = shorter
        after = component
        if slash < 0:
            yield component, record, _is_below(store, key, following)
        else:
            yield component, None, True
        item = following


def _is_below(store: Store, key: bytes, following: tuple[bytes, Record] | None) -> bool:
    """Returns whether any key begins with `key` + b"/". `following` is the scan's next item; no such key
    precedes it.
    """
    if following is None or following[0] >= (end := key + b"0"):
        return False
    start = key + b"/"
    if following[0] >= start:
        return True
    return bool(store.range(start, end, limit=1, keys_only=True))


def _skip(
    store: Store, scan: Iterator[tuple[bytes, Record]], target: bytes, end: bytes
) -> tuple[Iterator[tuple[bytes, Record]], tuple[bytes, Record] | None]:
    """Advances a scan to `target`, by a few steps or by a new seek. Returns the scan and its first item at or
    after `target`.
    """
    for _ in range(SKIP_STEPS):
        item = next(scan, None)
        if item is None or item[0] >= target:
            return scan, item
    scan = store.scan(target, end)
    return scan, next(scan, None)
