"""One repository as this node has it: refs and packs in memory, kept up by the changes of the store."""

from collections import OrderedDict
from collections.abc import Iterator
from typing import Final

from sortedcontainers import SortedDict

from aspenfs import errors
from aspenfs.forge import packed, rows
from aspenfs.forge.policy import Settings, read_settings
from aspenfs.forge.ports import Chunks, Source
from aspenfs.forge.reading import GitObject, Index, read_loose, read_packed
from aspenfs.forge.rows import LOOSE, OBJECT_BYTES, PACK, Stored
from aspenfs.forge.stored import Content, Shelf
from aspenfs.kv.store import Store
from aspenfs.kv.types import EQUAL, Compare, Event, compare_mod_revision, exists, prefix_end
from aspenfs.limits import MIB

INDEX_BYTES_MAX: Final = (
    64 * MIB
)  # of indexes in memory, of one repository; the one in use stays whatever it has


def pack_name(index: bytes) -> bytes:
    """A pack's name is its checksum, which its index repeats."""
    return index[-2 * OBJECT_BYTES : -OBJECT_BYTES]


class Refs:
    """The refs as reads of this node see them: name -> what its file says, without the newline."""

    def __init__(self, store: Store, repository: bytes) -> None:
        self._prefix = rows.REF + repository
        self.known: SortedDict[bytes, bytes] = SortedDict(
            (key[len(self._prefix) :], record.value)
            for key, record in store.range(self._prefix, prefix_end(self._prefix))
        )
        self.symbolic = {name for name, value in self.known.items() if value.startswith(packed.SYMBOLIC)}
        self.version = store.revision
        self._packed: bytes | None = None

    def apply(self, event: Event, revision: int) -> None:
        name = event.key[len(self._prefix) :]
        self.symbolic.discard(name)
        if event.record is None:
            self.known.pop(name, None)
        else:
            self.known[name] = event.record.value
            if event.record.value.startswith(packed.SYMBOLIC):
                self.symbolic.add(name)
        self.version, self._packed = revision, None

    def get(self, name: bytes) -> bytes | None:
        found: bytes | None = self.known.get(name)
        return found

    def below(self, prefix: bytes) -> Iterator[bytes]:
        """Names that begin with `prefix`, in order."""
        found: Iterator[bytes] = self.known.irange(prefix, prefix_end(prefix), inclusive=(True, False))
        return found

    @property
    def packed(self) -> bytes:
        """The file packed-refs. The same bytes object as long as no ref changes."""
        if self._packed is None:
            self._packed = packed.render(self.known.items())
        return self._packed


class Repository:
    """Names of objects are 20 bytes here, in hex at the edges."""

    def __init__(self, store: Store, chunks: Chunks, identity: bytes) -> None:
        self.store, self.chunks, self.id = store, chunks, identity
        self.refs = Refs(store, identity)
        self.shelf = Shelf(store, chunks, identity, exists(rows.SETTINGS + identity))
        self.packs: dict[bytes, Stored] = {}
        start = PACK + identity
        for key, record in store.range(start, prefix_end(start)):
            self.packs[key[len(start) :]] = rows.read_stored(record.value)
        self.objects_version = store.revision  # packs or loose objects have come or gone
        self._settings: tuple[int, Settings] | None = None
        self._indexes: OrderedDict[bytes, Index] = OrderedDict()

    @property
    def settings(self) -> Settings:
        """Stale: it was deleted."""
        record = self.store.get(rows.SETTINGS + self.id)
        if record is None:
            raise errors.Stale("the repository was deleted")
        if self._settings is None or self._settings[0] != record.mod_revision:
            self._settings = record.mod_revision, read_settings(record.value)
        return self._settings[1]

    def same_settings(self) -> Compare:
        """That the settings are those of now."""
        record = self.store.get(rows.SETTINGS + self.id)
        return compare_mod_revision(rows.SETTINGS + self.id, EQUAL, record.mod_revision if record else 0)

    def apply(self, event: Event, revision: int) -> None:
        """A change of the store."""
        kind = event.key[: len(rows.REF)]
        if kind in (PACK, LOOSE):
            self.objects_version = revision
        if kind == rows.REF:
            self.refs.apply(event, revision)
        elif kind == PACK:
            name = event.key[len(PACK) + rows.ID_BYTES :]
            if event.record is None:
                self.packs.pop(name, None)
                self._indexes.pop(name, None)
            else:
                self.packs[name] = rows.read_stored(event.record.value)

    # --- objects ---

    async def index(self, name: bytes, stored: Stored) -> Index:
        found = self._indexes.get(name)
        if found is None:
            found = self._indexes[name] = Index(await self.shelf.content(name, stored).index())
            while (
                len(self._indexes) > 1
                and sum(len(one.data) for one in self._indexes.values()) > INDEX_BYTES_MAX
            ):
                self._indexes.popitem(last=False)
        elif len(self._indexes) > 1:
            self._indexes.move_to_end(name)
        return found

    async def find(self, name: bytes) -> bytes | None:
        """The key of the row that has an object; None if there is none."""
        key = LOOSE + self.id + name
        if self.store.get(key) is not None:
            return key
        for pack, stored in reversed(list(self.packs.items())):
            if not stored.retired_ns and (await self.index(pack, stored)).find(name) is not None:
                return PACK + self.id + pack
        return None

    async def hold(self, name: bytes) -> Compare | None:
        """For a transaction that makes a ref name an object: that it is still stored. None: it is not."""
        key = await self.find(name)
        return None if key is None else exists(key)

    def still_has(self, key: bytes) -> Compare:
        """That the objects of a row from `find` are still there."""
        return exists(key)

    async def read(self, name: bytes) -> GitObject:
        """NotFound."""
        key = await self.find(name)
        if key is None:
            raise errors.NotFound(f"object {name.hex()}")
        if key.startswith(LOOSE):
            stored = self.shelf.find(LOOSE, name)
            if stored is None:
                return await self.read(name)
            return await read_loose(self.shelf.content(name, stored))
        pack = key[-OBJECT_BYTES:]
        stored = self.packs[pack]
        index = await self.index(pack, stored)
        place = index.find(name)
        assert place is not None
        return await read_packed(self.shelf.content(pack, stored), index, index.offset(place), self.read)

    def loose(self, first: bytes, limit: int = 0) -> list[bytes]:
        """Names of loose objects that begin with these bytes."""
        start = LOOSE + self.id + first
        found = self.store.range(start, prefix_end(start), limit=limit, keys_only=True)
        return [key[len(LOOSE) + rows.ID_BYTES :] for key, _ in found]

    async def add_pack(self, name: bytes, source: Source, index: bytes, now_ns: int) -> None:
        """A pack that is verified, with its index. Returns when a majority has it."""
        if name != pack_name(index):
            cause = f"its checksum is {pack_name(index).hex()}"
            raise errors.Corrupt(f"pack {name.hex()}", 0, cause, "nothing was stored; give it that name")
        parsed = Index(index)
        if await self._brings_nothing(parsed):
            return
        stored = await self.shelf.add(PACK, name, source, index, parsed.total, now_ns)
        self.packs.setdefault(name, stored)
        self._indexes[name] = parsed

    async def _brings_nothing(self, index: Index) -> bool:
        """Whether all its objects are here: a client has repacked what it sees, or pushes again."""
        for place in range(index.total):
            if not place & 1023:
                await self.chunks.breathe()
            if await self.find(index.name(place)) is None:
                return False
        return True

    async def add_loose(self, name: bytes, source: Source, now_ns: int) -> None:
        """A loose object that is verified."""
        if await self.find(name) is None:
            await self.shelf.add(LOOSE, name, source, b"", 1, now_ns)

    def content(self, kind: bytes, name: bytes) -> Content:
        """NotFound."""
        stored = self.shelf.find(kind, name)
        if stored is None:
            raise errors.NotFound(f"{name.hex()} is gone")
        return self.shelf.content(name, stored)
