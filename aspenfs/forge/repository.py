"""One repository as this node has it: refs and packs in memory, kept up by the changes of the store."""

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import replace
from typing import Final

from sortedcontainers import SortedDict

from aspenfs import errors
from aspenfs.forge import collection, packed, rows
from aspenfs.forge.policy import Settings, read_settings
from aspenfs.forge.ports import Chunks, Source
from aspenfs.forge.reading import GitObject, Index, read_loose, read_packed
from aspenfs.forge.rows import LOOSE, OBJECT_BYTES, PACK, Stored
from aspenfs.forge.stored import ATTEMPTS, Content, Guard, Shelf
from aspenfs.kv.store import Store
from aspenfs.kv.types import EQUAL, Compare, Event, compare_mod_revision, exists, prefix_end
from aspenfs.limits import MIB

INDEX_BYTES_MAX: Final = 64 * MIB  # of one repository's indexes in memory, besides the largest one

Links = Callable[
    [], Awaitable[Collection[bytes]]
]  # finds the objects that an arrival names and does not have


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
        """The file packed-refs without peeled lines. The same bytes object as long as no ref changes."""
        if self._packed is None:
            self._packed = packed.render(self.known.items())
        return self._packed


class Repository:
    """Names of objects are 20 bytes here, in hex at the edges."""

    def __init__(self, store: Store, chunks: Chunks, identity: bytes) -> None:
        self.store, self.chunks, self.id = store, chunks, identity
        self.refs = Refs(store, identity)
        self.shelf = Shelf(store, chunks, identity, exists(rows.SETTINGS + identity))
        self.collection = collection.Collection(store, identity)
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
            else:
                self.packs[name] = rows.read_stored(event.record.value)
            if event.record is None or self.packs[name].retired_ns:
                self._indexes.pop(name, None)

    # --- objects ---

    async def index(self, name: bytes, stored: Stored) -> Index:
        found = self._indexes.get(name)
        if found is None:
            found = Index(await self.shelf.content(name, stored).index())
            self._remember(name, found)
        elif len(self._indexes) > 1:
            self._indexes.move_to_end(name)
        return found

    def _remember(self, name: bytes, index: Index) -> None:
        self._indexes[name] = index
        sizes = [len(one.data) for one in self._indexes.values()]
        while sum(sizes) - max(sizes) > INDEX_BYTES_MAX:
            self._indexes.popitem(last=False)
            del sizes[0]

    async def find(self, name: bytes, without: Collection[bytes] = ()) -> bytes | None:
        """The key of the row that has an object; None if there is none. `without`: packs to leave out."""
        key = LOOSE + self.id + name
        if self.store.get(key) is not None:
            return key
        for pack, stored in reversed(list(self.packs.items())):
            if not stored.retired_ns and pack not in without and await self._has(pack, stored, name):
                # The pack may have been removed while an index was read.
                return PACK + self.id + pack if pack in self.packs else await self.find(name, without)
        return None

    async def _has(self, pack: bytes, stored: Stored, name: bytes) -> bool:
        return (await self.index(pack, stored)).find(name) is not None

    async def read(self, name: bytes) -> GitObject:
        """NotFound."""
        key = await self.find(name)
        if key is None:
            raise errors.NotFound(f"object {name.hex()}")
        if key.startswith(LOOSE):
            return await read_loose(self.content(LOOSE, name))
        pack = key[-OBJECT_BYTES:]
        stored = self.packs[pack]
        index = await self.index(pack, stored)
        place = index.find(name)
        assert place is not None
        return await read_packed(
            self.shelf.content(pack, stored), index, index.offset(place), self.chunks.yield_to_loop
        )

    def loose(self, first: bytes, limit: int = 0) -> list[bytes]:
        """Names of loose objects that begin with these bytes."""
        start = LOOSE + self.id + first
        found = self.store.range(start, prefix_end(start), limit=limit, keys_only=True)
        return [key[len(LOOSE) + rows.ID_BYTES :] for key, _ in found]

    def content(self, kind: bytes, name: bytes) -> Content:
        """NotFound."""
        stored = self.shelf.find(kind, name)
        if stored is None:
            raise errors.NotFound(f"{name.hex()} is gone")
        return self.shelf.content(name, stored)

    # --- relying on objects while they are collected (docs/design/forge-collection.md) ---

    async def hold(self, name: bytes) -> Compare | None:
        """For a transaction that makes a ref name an object: that it is still stored. None: it is not."""
        same, missing = await self.rely_on([name])
        return None if missing else same

    async def rely_on(self, names: Collection[bytes]) -> tuple[Compare, list[bytes]]:
        """A compare under which these objects stay with all they lead to, and those that are missing.

        A collection that is dropping one of them, or was the last to drop any, is undone."""
        for _ in range(ATTEMPTS):
            state, same = self.collection.read()
            keys, missing = set(), []
            for count, name in enumerate(names, 1):
                if (key := await self.find(name, state.leaving)) is None:
                    missing.append(name)
                else:
                    keys.add(key)
                if not count & 31:
                    await self.chunks.yield_to_loop()
            if missing and await self._undo_collection(state, same, missing):
                continue
            if all(map(self._is_in_use, keys)) and self.collection.read()[1] == same:
                return same, missing
        raise errors.Stale("the repository's packs keep changing: try again")

    def _is_in_use(self, key: bytes) -> bool:
        record = self.store.get(key)
        return record is not None and not rows.read_stored(record.value).retired_ns

    async def _undo_collection(self, state: collection.State, same: Compare, missing: list[bytes]) -> bool:
        """Whether that would bring one of the missing objects back, and was tried."""
        for group, left in ((state.leaving, state.left), (state.left, ())):
            packs = {name: stored for name in group if (stored := self.shelf.find(PACK, name)) is not None}
            if len(packs) < len(group):
                continue  # an object must not come back without those that it leads to
            compares, operations = self.shelf.retiring(packs, 0)
            for pack, stored in packs.items():
                index = await self.index(pack, stored)
                if any(index.find(name) is not None for name in missing):
                    await self.collection.write(
                        replace(state, leaving=(), left=left), [same, *compares], operations
                    )
                    return True
                await self.chunks.yield_to_loop()
        return False

    def _guard(self, links: Links | None, now_ns: int) -> Guard:
        """Git has checked that an arrival is connected, but a collection may have dropped objects since."""

        async def guard() -> Compare:
            state, same = self.collection.read()
            if links is not None and state.is_pruning(now_ns):
                same, missing = await self.rely_on(await links())
                if missing:
                    raise errors.Stale(f"object {missing[0].hex()} is missing, perhaps collected: push again")
            return same

        return guard

    # --- arrivals ---

    async def add_pack(
        self, name: bytes, source: Source, index: bytes, now_ns: int, links: Links | None = None
    ) -> None:
        """A verified pack with its index; without `links` it names no other objects. Returns when a majority
        has it. Stale."""
        if name != pack_name(index):
            cause = f"its checksum is {pack_name(index).hex()}"
            raise errors.Corrupt(f"pack {name.hex()}", 0, cause, "nothing was stored; give it that name")
        parsed = Index(index)
        if parsed.total and not await self._is_repack(parsed):
            await self.shelf.add(PACK, name, source, index, parsed.total, now_ns, self._guard(links, now_ns))
            self._remember(name, parsed)

    async def _is_repack(self, index: Index) -> bool:
        """Whether it has only stored objects, among them one that a ref names: a client's `git gc` made it.

        Unreachable objects that are pushed again are stored again, so that they count as new."""
        for place in range(index.total):
            if await self.find(index.name(place)) is None:
                return False
            if place & 63 == 63:
                await self.chunks.yield_to_loop()
        for count, value in enumerate(set(self.refs.known.values()), 1):
            if (
                not value.startswith(packed.SYMBOLIC)
                and index.find(bytes.fromhex(value.decode())) is not None
            ):
                return True
            if not count & 255:
                await self.chunks.yield_to_loop()
        return False

    async def add_loose(self, name: bytes, source: Source, now_ns: int, links: Links | None = None) -> None:
        """A verified loose object, as `add_pack`."""
        await self.shelf.add(LOOSE, name, source, b"", 1, now_ns, self._guard(links, now_ns))
