"""Shows the rows of a backup as the mount would: entries below files/, kv/ and forge/.

The features' own readers decode the rows. Nothing here reads a chunk: the content of a file is a list of
extents, which `extraction.py` fills.
"""

import os
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple, cast

import trio

from aspenfs import errors
from aspenfs.chunks.core.backends import LocalChunks
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.attributes import AttributeOperations
from aspenfs.features.files.core.content import FileContent
from aspenfs.features.files.core.layout import Extent, slice_extent
from aspenfs.features.files.core.namespace import Namespace
from aspenfs.features.files.core.volume import Volume
from aspenfs.features.files.tree.inode_stats import to_attr
from aspenfs.features.forge.core import rows as forge_rows
from aspenfs.features.forge.core.lfs.pointers import Pointer
from aspenfs.features.forge.core.names import SUFFIX
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.kv.tree import attributes, listing
from aspenfs.features.kv.tree.inodes import DirectoryInode
from aspenfs.features.kv.tree.key_space import MARKERS, KeySpace
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.limits import CHUNK_BYTES_MAX
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.state import State
from aspenfs.vfs.tree import Attr
from aspenfs.vfs.values import paths

NO_OWNER: Final = -1  # as chown(2) takes it
# The rows that each tree is read from.
PREFIXES: Final[Mapping[bytes, tuple[bytes, ...]]] = {
    b"files": (layout.INODE_PREFIX[:2],),
    b"forge": (forge_rows.KEYSPACE, CHUNK_PREFIX),
    b"kv": (KEYS, MARKERS),
}
_PAGE: Final = 1_000  # names read at a time
_GIT_CONFIG: Final = b"[core]\n\trepositoryformatversion = 0\n\tbare = true\n"


class Entry(NamedTuple):
    """A file, directory, link or special file. `target` is that of a symbolic link."""

    name: bytes
    attr: Attr
    children: Callable[[], Iterable["Entry"]] = tuple
    extents: Callable[[], Iterable[Extent]] = tuple
    target: bytes = b""
    xattrs: Sequence[tuple[bytes, bytes]] = ()


class _StateStore(MemoryStore):
    """A Store whose reads go to a given state."""

    def __init__(self, state: State) -> None:
        super().__init__(SystemClock(), SystemEntropy(), trio.Event)
        self.engine = Engine(state, SystemClock(), SystemEntropy(), trio.Event)
        self.get, self.range = self.engine.get, self.engine.range


class BackupEntries:
    """The entries of a state. What has no time of its own gets `time_ns`."""

    def __init__(self, state: State, time_ns: int) -> None:
        self._store, self._time_ns = _StateStore(state), time_ns
        clock, chunks = SystemClock(), RefcountedChunks(self._store, cast(LocalChunks, None))
        volume = Volume(self._store, chunks, clock)
        self._content, self._attributes = FileContent(volume), AttributeOperations(volume)
        self._names = Namespace(volume, self._content, lambda _: False, lambda _: False)
        self._keys = KeySpace(self._store, clock, NO_OWNER, NO_OWNER)
        self._forge = Forge(self._store, chunks, clock, SystemEntropy(), str)

    def find(self, names: Sequence[bytes]) -> Entry:
        """Returns the entry at a path, without following symbolic links. Raises NotFound."""
        entry = self._directory(b"", lambda: [self._directory(name, tuple) for name in PREFIXES])
        if names:
            entry = self._directory(b"", lambda: [self._tree(names[0])])
        for depth, name in enumerate(names):
            wanted = (name, name + SUFFIX.encode()) if names[0] == b"forge" else (name,)
            found = next((child for child in entry.children() if child.name in wanted), None)
            if found is None:
                above, path = (os.fsdecode(b"/".join(part)) for part in (names[:depth], names))
                if entry.target:
                    raise errors.NotFound(f"{above} is a link to {os.fsdecode(entry.target)}: name that path")
                raise errors.NotFound(f"the backup has no {path}; --list --path {above} shows what is there")
            entry = found
        return entry

    def _tree(self, name: bytes) -> Entry:
        if name == b"forge":
            return self._directory(name, partial(self._repositories, ""))
        return self._key_directory(name, b"") if name == b"kv" else self._inode(name, layout.ROOT)

    def _directory(self, name: bytes, children: Callable[[], Iterable[Entry]], mode: int = 0o755) -> Entry:
        return Entry(name, self._attr(stat.S_IFDIR | mode, 0), children)

    def _attr(self, mode: int, size: int) -> Attr:
        return Attr(0, mode, 1, NO_OWNER, NO_OWNER, 0, size, 0, self._time_ns, self._time_ns, self._time_ns)

    # --- files/ ---

    def _inode(self, name: bytes, ino: int) -> Entry:
        record = self._store.get(layout.inode_key(ino))
        if record is None:
            raise errors.NotFound(f"the backup has no inode for {os.fsdecode(name)}")
        attr = to_attr(ino, layout.unpack_inode(record.value))
        xattrs = [(key, self._attributes.get(ino, key)) for key in self._attributes.list(ino)]
        extents = partial(self._content.extents, ino, 0, attr.size)
        return Entry(name, attr, partial(self._inodes, ino), extents, record.value[layout.TARGET :], xattrs)

    def _inodes(self, parent: int) -> Iterator[Entry]:
        after = None
        while page := self._names.entries(parent, after, _PAGE):
            yield from (self._inode(name, ino) for name, ino, _ in page)
            after = page[-1].name

    # --- kv/ ---

    def _key_directory(self, name: bytes, prefix: bytes) -> Entry:
        inode = DirectoryInode(0, prefix, paths.name_bytes_min(prefix))
        return Entry(name, self._keys.directory_attr(inode), partial(self._keys_in, inode))

    def _keys_in(self, directory: DirectoryInode) -> Iterator[Entry]:
        position = None
        while True:
            names, position = listing.list_names(self._keys, directory, position, _PAGE)
            yield from (self._key(directory, name) for name in names)
            if position is None:
                return

    def _key(self, directory: DirectoryInode, name: bytes) -> Entry:
        key, prefix = self._keys.child(directory, name)
        if prefix is not None and self._keys.is_directory(prefix):
            return self._key_directory(name, prefix)
        record = self._store.get(KEYS + key) if key else None
        assert record is not None  # it was listed
        attr = attributes.file_attr(0, record, NO_OWNER, NO_OWNER)
        own = [each for each in attributes.xattr_names(record) if not each.startswith(b"user.aspen.")]
        xattrs = [(each, attributes.xattr_value(record, each)) for each in own]
        target = record.value if attributes.is_symlink(record) else b""
        return Entry(name, attr, tuple, lambda: [_inline(record.value)], target, xattrs)

    # --- forge/ ---

    def _repositories(self, folder: str) -> Iterator[Entry]:
        below = f"{folder}/" if folder else ""
        for name in sorted({path[len(below) :].partition("/")[0] for path in self._forge.names(folder)}):
            if self._forge.names(below + name):
                yield self._directory(name.encode(), partial(self._repositories, below + name))
            else:  # no policy guards the copy, so only its owner may read it
                yield self._directory((name + SUFFIX).encode(), partial(self._bare, below + name), 0o700)

    def _bare(self, name: str) -> Iterator[Entry]:
        """Returns the entries of a bare repository (gitrepository-layout(5))."""
        repository = self._forge.find(name)
        refs, description = repository.refs, repository.settings.description.encode()
        texts = {b"config": _GIT_CONFIG, b"description": description + b"\n", b"packed-refs": refs.packed}
        texts |= {ref: refs.known[ref] + b"\n" for ref in {b"HEAD", *refs.symbolic}}
        files: dict[bytes, list[Extent]] = {path: [_inline(text)] for path, text in texts.items()}
        return self._nested({b"objects/": [], b"refs/": [], **files, **dict(_git_objects(repository))})

    def _nested(self, files: Mapping[bytes, list[Extent]]) -> Iterator[Entry]:
        """Yields the top entries of `files`, which maps paths to extents. A directory may end in a slash."""
        directories: dict[bytes, dict[bytes, list[Extent]]] = {}
        for path, extents in files.items():
            name, slash, rest = path.partition(b"/")
            if slash:
                directories.setdefault(name, {})[rest] = extents
            elif name:
                size = sum(extent.length for extent in extents)
                yield Entry(name, self._attr(stat.S_IFREG | 0o644, size), extents=extents.copy)
        for name, inner in directories.items():
            yield self._directory(name, partial(self._nested, inner))


def _git_objects(repository: Repository) -> Iterator[tuple[bytes, list[Extent]]]:
    """Yields the path and the extents of each pack in use, of its index, and of each loose or LFS object."""
    for name, stored in repository.packs.items():
        if not stored.retired_ns:
            stem = b"objects/pack/pack-" + name.hex().encode()
            yield stem + b".pack", _git_extents(repository, name, stored, 0, stored.size)
            yield stem + b".idx", _git_extents(repository, name, stored, stored.size, stored.index_size)
    for name in repository.loose(b""):
        if (loose := repository.git_objects.find(forge_rows.LOOSE, name)) is not None:
            path = f"objects/{name[:1].hex()}/{name[1:].hex()}".encode()
            yield path, _git_extents(repository, name, loose, 0, loose.size)
    for oid in repository.lfs.oids():
        if (large := repository.lfs.find(oid)) is not None:
            digests = [one for part in range(large.parts) for one in repository.lfs.digests(large, part)]
            yield Pointer(oid, large.size).path.encode(), _chunk_extents(digests, 0, large.size)


def _git_extents(
    repository: Repository, name: bytes, stored: forge_rows.StorageRecord, start: int, size: int
) -> list[Extent]:
    """Returns the extents of a file that consists of `size` of the stored bytes, from `start`."""
    if stored.inline is not None:
        return [_inline(stored.inline[start : start + size])]
    return _chunk_extents(repository.git_objects.digests(name, stored), start, size)


def _chunk_extents(digests: Sequence[bytes], start: int, size: int) -> list[Extent]:
    chunks = (
        Extent(number * CHUNK_BYTES_MAX - start, CHUNK_BYTES_MAX, None, 0, digest)
        for number, digest in enumerate(digests)
    )
    return [
        slice_extent(chunk, max(chunk.offset, 0), min(chunk.offset + chunk.length, size))
        for chunk in chunks
        if -chunk.length < chunk.offset < size
    ]


def _inline(data: bytes) -> Extent:
    return Extent(0, len(data), data, 0, b"")
