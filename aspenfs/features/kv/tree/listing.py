"""Lists a directory of `kv/` in the order of its components, from any position.

First comes `%value`, if the directory is a key too; then the components in the byte order of their unescaped
form. The continuation directory of a long component directly follows the name that is its first piece. A
position depends only on the name, not on whether it is a file or a directory, so an entry that stays is
listed exactly once, whatever happens to it or its neighbours.

A *component* is a part of a key between two slashes. One that is too long for a file name is cut into
*pieces*, and each piece but the last is shown as a *continuation* directory (`vfs/values/paths.py`). A
*marker* is the row that stores a directory, so that it exists without any key.
"""

from collections.abc import Iterator
from typing import Final

from aspenfs.features.kv.tree.attributes import is_symlink
from aspenfs.features.kv.tree.inodes import DirectoryInode
from aspenfs.features.kv.tree.key_space import MARKERS, Component, KeySpace, MeteredRows, components
from aspenfs.limits import MIB, NAME_BYTES_MAX
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import Record
from aspenfs.vfs.values.paths import (
    CONTINUED,
    PIECE_BYTES,
    PIECE_RAW_BYTES_MIN,
    VALUE_NAME,
    escape,
    escaped_bytes,
    first_piece,
    is_continuation,
    levels,
)

STEP_BYTES = 8 * MIB  # of the rows that one call of `list_names` passes
_LISTED_MAX: Final = 2048  # files in `KeySpace.listed`, whose values have 8 KiB at most

# A position is a component and a kind of entry. Positions compare in the order of the listing. They are plain
# tuples of plain numbers, since one is built for each listed name.
Position = tuple[bytes, int]
_VALUE_ENTRY: Final = -1  # `%value`
_OWN_ENTRY: Final = 0  # the file or directory that the component names
_CONTINUATION_ENTRY: Final = 1  # the continuation directory whose first piece is the component

_EXHAUSTED: Final = (None, None, False)  # in place of a `Component`, after the last one


def entries(
    space: KeySpace, directory: DirectoryInode, position: Position | None, rows: MeteredRows | None = None
) -> Iterator[tuple[Position, Record | None]]:
    """Yields a directory's entries after `position`, each as its position and its record, which is None for a
    directory.

    A component that is both a key and a directory is listed as the directory. One that is too long for a name
    is reached through the continuation directory of its first piece, which is listed once for all components
    that share it.
    """
    prefix = directory.prefix
    name_bytes_min = directory.name_bytes_min  # 0, unless the directory is a continuation
    after = None
    if position is not None:
        last_component, last_kind = position
        if last_kind != _VALUE_ENTRY:  # `%value` precedes all components, also the empty one
            after = last_component
    keys = components(rows or space.store, KEYS + prefix, after)
    markers = components(rows or space.store, MARKERS + prefix, after)
    for component, record, is_directory, has_continuation_marker in _merge(keys, markers):
        # A short component outside a continuation is within all limits, so it is not measured.
        size = escaped_bytes(component) if name_bytes_min or len(component) >= PIECE_RAW_BYTES_MIN else 0
        if size >= PIECE_BYTES and (piece := first_piece(component)) != component:
            # The continuation comes before the first component that extends `piece`, too long or not.
            continuation = (piece, _CONTINUATION_ENTRY)
            is_unlisted = position is None or position < continuation
            if is_unlisted and space.is_directory(prefix + piece):
                position = continuation
                yield position, None
        fits_in_name = name_bytes_min <= size <= NAME_BYTES_MAX
        if fits_in_name and (is_directory or record is not None):
            position = (component, _OWN_ENTRY)
            yield position, None if is_directory else record
        # An empty continuation has only its marker: no longer component leads to it.
        if has_continuation_marker and first_piece(component) == component:
            position = (component, _CONTINUATION_ENTRY)
            yield position, None


def _merge(
    keys: Iterator[Component], markers: Iterator[Component]
) -> Iterator[tuple[bytes, Record | None, bool, bool]]:
    """Yields each component of the keys and the markers once, in order: the component, the record of its key,
    whether any key or marker is below it, and whether it has the marker of a continuation.
    """
    key_component, key_record, has_keys_below = next(keys, _EXHAUSTED)
    marker_component, marker_record, has_markers_below = next(markers, _EXHAUSTED)
    while True:
        if key_component is not None and (marker_component is None or key_component <= marker_component):
            component = key_component
        elif marker_component is not None:
            component = marker_component
        else:
            return
        record: Record | None = None
        is_directory = False
        has_continuation_marker = False
        if marker_component == component:
            # A marker that ends with its component, not with "/", is that of a continuation. The empty
            # component has the marker of the listed directory itself.
            has_continuation_marker = marker_record is not None and component != b""
            is_directory = has_markers_below
            marker_component, marker_record, has_markers_below = next(markers, _EXHAUSTED)
        if key_component == component:
            record = key_record
            is_directory = is_directory or has_keys_below
            key_component, key_record, has_keys_below = next(keys, _EXHAUSTED)
        yield component, record, is_directory, has_continuation_marker


def list_names(
    space: KeySpace, directory: DirectoryInode, after: Position | None, limit: int
) -> tuple[list[bytes], Position | None]:
    """Returns up to `limit` names after the position `after`, and the position to continue from, or None at
    the end. It returns fewer names if their values are large.
    """
    names: list[bytes] = []
    if directory.removed:
        return names, None
    if after is None and _is_also_key(space, directory.prefix):
        names.append(VALUE_NAME)
        after = (b"", _VALUE_ENTRY)
    if len(names) >= limit:
        return names, after
    rows = MeteredRows(space.store)
    _drop_outdated_records(space, directory)
    for position, record in entries(space, directory, after, rows):
        component, kind = position
        name = escape(component) + CONTINUED if kind == _CONTINUATION_ENTRY else escape(component)
        names.append(name)
        if component and record is not None and not is_symlink(record):
            space.listed[name] = KEYS + directory.prefix + component, record
        if len(names) == limit or rows.passed_bytes > STEP_BYTES:
            return names, position
    return names, None


def _drop_outdated_records(space: KeySpace, directory: DirectoryInode) -> None:
    """`space.listed` caches the records of the listed files, for one directory until anything changes."""
    version = directory.ino, space.changes, space.store.revision
    if space.listed_at != version or len(space.listed) > _LISTED_MAX:
        space.listed = {}
        space.listed_at = version


def kept_names(space: KeySpace, directory: DirectoryInode) -> list[bytes]:
    """Returns the names of the directories that `list_names` leaves out, since only a watch keeps them."""
    last_levels = (list(levels(prefix))[-1] for prefix in space.only_kept(directory.prefix))
    return [level.name for level in last_levels if level.parent == directory.prefix]


def _is_also_key(space: KeySpace, prefix: bytes) -> bool:
    """Returns whether the directory also has a key of the same name, which it lists as `%value`."""
    if len(prefix) < 2 or is_continuation(prefix):  # b"" and b"/" would stand for the empty key
        return False
    return space.store.get(KEYS + prefix[:-1]) is not None and space.is_directory(prefix)
