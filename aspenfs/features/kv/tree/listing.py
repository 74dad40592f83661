"""Lists a directory of `kv/` in the order of its components, from any position.

First comes `%value`, if the directory is a key too; then the components in the byte order of their unescaped
form. The continuation directory of a long component directly follows the name that is its first piece. A
position depends only on the name, not on whether it is a file or a directory, so an entry that stays is
listed exactly once, whatever happens to it or its neighbours.
"""

from collections.abc import Iterator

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
_LISTED_MAX = 2048  # files in `KeySpace.listed`, whose values have 8 KiB at most
Position = tuple[bytes, int]  # a component, and one of the three stages below
_VALUE = -1  # the entry `%value`
_WHOLE = 0  # the component's own entry
_CONTINUED = 1  # the continuation directory whose first piece is the component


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
    least = directory.name_bytes_min
    after = None if position is None or position[1] == _VALUE else position[0]
    keys = components(rows or space.store, KEYS + prefix, after)
    markers = components(rows or space.store, MARKERS + prefix, after)
    for raw, record, below, continued in _merged(keys, markers):
        # A short component outside a continuation is within all limits, so it is not measured.
        size = escaped_bytes(raw) if least or len(raw) >= PIECE_RAW_BYTES_MIN else 0
        if size >= PIECE_BYTES and (piece := first_piece(raw)) != raw:
            # The continuation comes before the first component that extends `piece`, too long or not.
            here = (piece, _CONTINUED)
            if (position is None or position < here) and space.is_directory(prefix + piece):
                yield here, None
                position = here
        if least <= size <= NAME_BYTES_MAX and (below or record is not None):
            position = (raw, _WHOLE)
            yield position, None if below else record
        if continued and first_piece(raw) == raw:
            position = (raw, _CONTINUED)
            yield position, None


def _merged(
    keys: Iterator[Component], markers: Iterator[Component]
) -> Iterator[tuple[bytes, Record | None, bool, bool]]:
    """Yields each component of the keys and the markers once, in order: the component, the record of its key,
    whether any key or marker is below it, and whether it has the marker of a continuation.
    """
    # Each is a triple: the component, the record of its own row, and whether any row is below it.
    key = next(keys, None)
    marker = next(markers, None)
    while key is not None or marker is not None:
        record: Record | None = None
        below = continued = False
        if marker is None or (key is not None and key[0] <= marker[0]):
            assert key is not None  # the loop's condition
            raw, record, below = key
        else:
            raw = marker[0]
        if marker is not None and marker[0] == raw:
            # A marker that ends with its component, not with "/", is that of a continuation.
            continued = marker[1] is not None and raw != b""
            below = below or marker[2]
            marker = next(markers, None)
        if key is not None and key[0] == raw:
            key = next(keys, None)
        yield raw, record, below, continued


def list_names(
    space: KeySpace, directory: DirectoryInode, behind: Position | None, limit: int
) -> tuple[list[bytes], Position | None]:
    """Returns up to `limit` names after the position `behind`, and the position to continue from, or None at
    the end. It returns fewer names if their values are large.
    """
    names: list[bytes] = []
    if directory.removed:
        return names, None
    if behind is None and _is_key(space, directory.prefix):
        names.append(VALUE_NAME)
        behind = (b"", _VALUE)
    if len(names) < limit:
        rows = MeteredRows(space.store)
        # `space.listed` caches the records of the listed files, for one directory until anything changes.
        state = directory.ino, space.changes, space.store.revision
        if space.listed_at != state or len(space.listed) > _LISTED_MAX:
            space.listed = {}
            space.listed_at = state
        for position, record in entries(space, directory, behind, rows):
            raw, stage = behind = position
            names.append(escape(raw) + CONTINUED if stage == _CONTINUED else escape(raw))
            if raw and record is not None and not is_symlink(record):
                space.listed[names[-1]] = KEYS + directory.prefix + raw, record
            if len(names) == limit or rows.passed_bytes > STEP_BYTES:
                return names, behind
    return names, behind if len(names) == limit else None


def kept_names(space: KeySpace, directory: DirectoryInode) -> list[bytes]:
    """Returns the names of the directories that `list_names` leaves out, since only a watch keeps them."""
    last = (list(levels(prefix))[-1] for prefix in space.only_kept(directory.prefix))
    return [level.name for level in last if level.parent == directory.prefix]


def _is_key(space: KeySpace, prefix: bytes) -> bool:
    """Returns whether the directory also has a key of the same name, which it lists as `%value`."""
    if len(prefix) < 2 or is_continuation(prefix):
        return False
    return space.store.get(KEYS + prefix[:-1]) is not None and space.is_directory(prefix)
