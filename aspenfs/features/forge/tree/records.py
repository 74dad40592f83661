"""The descriptions that forge/ leaves to the daemon's successor. `vfs/records.py` has the rules for them."""

from collections.abc import Hashable
from typing import Any, NamedTuple


class NodeRecord(NamedTuple):
    """Begins the description of a node. What its kind needs follows, so it can get no further field."""

    key: Any  # None if the node is lost
    repository: bytes
    kind: str


class StoredFileRecord(NamedTuple):
    """Follows the `NodeRecord` of a pack, its index or a loose object."""

    path: bytes
    name: bytes
    checksum: int
    cache_timeouts: tuple[float, float]


class FixedFileRecord(NamedTuple):
    """Follows the `NodeRecord` of a small file whose content never changes."""

    content: bytes
    cache_timeouts: tuple[float, float]


class ContentRecord(NamedTuple):
    """A reader of a file whose content may differ at each open. A reader of a fixed one has no fields."""

    uid: int = 0
    gid: int = 0
    digest: bytes = b""


class UnfinishedRecord(NamedTuple):
    mark: str  # `UNFINISHED`
    needs_flush: bool


class UpdateHookRecord(NamedTuple):
    mark: str  # `UNFINISHED`
    uid: int
    gid: int | None
    unread: bytes


class LocalFileRecord(NamedTuple):
    made: tuple[int, int, int, int, int, int]  # the arguments of `LocalFile` after the spool
    flags: tuple[bool, bool, bool, bool]
    base: bytes | None
    packed: Any  # `PackedRefs` or None
    lfs_object: Any  # `Pointer` or None


class EditorDraftRecord(NamedTuple):
    made: tuple[int, int, int, int]  # the first fields of `EditorDraft`
    bases: tuple[tuple[Hashable, str], ...]
    content: bytes | None  # None if it is lost
    is_saved: bool


class CreationRecord(NamedTuple):
    headless: tuple[int, int] | None
    settings: bytes
