"""The rules of a Pijul repository: pushing a change, taking one off a channel, making and deleting channels.

A channel is one row, so each of these is one transaction, on condition that this row and the settings are
unchanged. A change stays stored until its repository is deleted, so a client can fetch what it has listed.
"""

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.audit import recorded_push
from aspenfs.features.forge.core.policy import PIJUL
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.txn_builder import TxnBuilder, retry_of, unchanged
from aspenfs.features.forge.pijul import change_file, records
from aspenfs.features.forge.pijul.records import Change, Channel, spell
from aspenfs.limits import CHUNK_BYTES_MAX
from aspenfs.state_machine.types import Compare, add, delete, merge, prefix_end, put

CHANNELS_MAX: Final = 200  # `aspen forge show` reads all of them
CHANGES_MAX: Final = 25_000  # on a channel, with those that they replace: its row must fit a transaction
_CHANGES_A_STEP: Final = 128  # some milliseconds


class PijulRepository:
    """A view of a repository without state of its own. Raises NotSupported for one of git."""

    def __init__(self, repository: Repository) -> None:
        repository.settings.check_kind(PIJUL)
        self.repository = repository
        self._store = repository.store
        self._chunks = repository.chunks
        self._channels = rows.CHANNEL + repository.id
        self._changes = rows.PIJUL_CHANGE + repository.id

    # --- reading ---

    def channel_names(self) -> list[str]:
        channel_rows = self._store.range(self._channels, prefix_end(self._channels), keys_only=True)
        return [key.removeprefix(self._channels).decode() for key, _ in channel_rows]

    def find_channel(self, name: str) -> Channel | None:
        record = self._store.get(self._channel_key(name)) if records.CHANNEL_NAME.fullmatch(name) else None
        return None if record is None else records.read_channel(record.value)

    def channel(self, name: str) -> Channel:
        """Returns the channel of this name. Raises NotFound."""
        if (channel := self.find_channel(name)) is None:
            advice = f"`aspen forge channel create {self.repository.settings.name} NAME` creates one"
            raise errors.NotFound(f"there is no channel {name[:100]!r}: {advice}")
        return channel

    def _channel_key(self, name: str) -> bytes:
        return self._channels + name.encode()

    def find_change(self, name: bytes) -> Change | None:
        record = self._store.get(self._changes + name)
        return None if record is None else records.read_change(record.value)

    def change(self, name: bytes) -> Change:
        """Returns the stored change of this name. Raises NotFound."""
        if (change := self.find_change(name)) is None:
            raise errors.NotFound(f"there is no change {spell(name)}")
        return change

    async def change_names(self) -> list[bytes]:
        """Returns the names of all stored changes, also of those that are on no channel."""
        change_rows = self.repository.git_objects.walk(self._changes, prefix_end(self._changes))
        return [key.removeprefix(self._changes) async for key, _ in change_rows]

    async def walk(self, names: Collection[bytes]) -> AsyncIterator[tuple[bytes, Change]]:
        """Yields each name with its change, and lets other tasks run."""
        for count, name in enumerate(names, 1):
            yield name, self.change(name)
            if not count % _CHANGES_A_STEP:
                await self._chunks.yield_to_loop()

    async def read(self, digests: Sequence[bytes], offset: int, size: int) -> bytes:
        """Returns a range of a change's file, which must lie within the file."""
        end = offset + size
        pieces = []
        while offset < end:
            number, start = divmod(offset, CHUNK_BYTES_MAX)
            length = min(end - offset, CHUNK_BYTES_MAX - start)
            pieces.append(await self._chunks.read(digests[number], start, length))
            offset += length
        return b"".join(pieces)

    async def _verify(self, name: bytes, digests: Sequence[bytes], size: int) -> Change:
        return await change_file.verify(name, partial(self.read, digests), size, self._chunks.yield_to_loop)

    async def faults(self) -> list[str]:
        """Verifies every change and channel, and returns a sentence for each fault."""
        faults = []
        async for name, change in self.walk(await self.change_names()):
            try:
                await self._verify(name, change.digests, change.size)
            except (errors.InvalidArgument, errors.TooLarge, errors.StorageError) as error:
                faults.append(f"change {spell(name)}: {error}")
        for title in self.channel_names():
            if channel := self.find_channel(title):
                faults += [f"channel {title}: {fault}" for fault in records.faults(channel, self.find_change)]
            await self._chunks.yield_to_loop()
        return faults

    # --- changing; each method raises NotPermitted unless the user is a writer ---

    def _conditions(self, who: Principal, title: str) -> list[Compare]:
        """Returns the compares for a change of a channel. Read the channel before the next await."""
        settings = self.repository.settings
        if not settings.may_write(who):
            raise errors.NotPermitted(f"{settings.name}: {who.name} may not write")
        if not records.CHANNEL_NAME.fullmatch(title):
            raise errors.InvalidArgument(
                f"invalid channel name {title[:100]!r}: use letters, digits and . _ + -"
            )
        return [self.repository.still_exists(), unchanged(self._store, self._channel_key(title))]

    async def push(
        self,
        title: str,
        name: bytes,
        receive: Callable[[int], Awaitable[bytes]],
        who: Principal,
        now_ns: int,
        confirm: Callable[[], Awaitable[Principal]],
    ) -> None:
        """Adds a change to a channel, unless that has it or a replacement of it, and waits for the commit.

        `receive` returns so many bytes of its file, or fewer at the end. `confirm` identifies the user anew.
        Raises like `change_file.verify`, and Conflict if the change does not fit the channel.
        """
        digests = list[bytes]()
        size = 0
        moved = RefChange(title.encode(), None, spell(name).encode())
        with recorded_push(self.repository.settings.name, who, [moved], act="pijul.push"):
            self._conditions(who, title)  # refuses before anything is received
            try:
                while piece := await receive(CHUNK_BYTES_MAX):
                    size += len(piece)
                    change_file.check_size(size)
                    await self._chunks.headroom.admit()
                    digests.append(self._chunks.put(piece))
                change = await self._verify(name, digests, size)
                change = change._replace(pusher=who.name, pushed_ns=now_ns, digests=tuple(digests))
                retry = retry_of(f"the channel {title}")
                while retry.attempt():
                    if await self._add(title, name, change, await confirm()):
                        break
            finally:
                self._chunks.release(digests)
            await self._store.committed(self._store.revision)

    async def _add(self, title: str, name: bytes, change: Change, who: Principal) -> bool:
        """Makes one attempt to add a change to a channel. Returns False if a compare has failed."""
        txn = TxnBuilder(self._conditions(who, title))
        channel = self.channel(title)
        if name in channel.log or name in channel.replaced:
            return True
        leaving = channel.log.keys() & change.replaces
        for needed in change.dependencies:
            if needed not in channel.log or needed in leaving:
                raise errors.Conflict(f"{spell(name)} depends on {spell(needed)}, which {title} lacks")
        for other in await self._with_dependents(channel, leaving):
            if other not in leaving:
                raise errors.Conflict(
                    f"{spell(other)} on {title} depends on a change that {spell(name)} replaces"
                )
        key = self._channel_key(title)
        replaced = channel.replaced.union(change.replaces)
        if len(channel.log) - len(leaving) + len(replaced) >= CHANGES_MAX:
            raise errors.TooLarge(
                f"a channel cannot have more than {CHANGES_MAX} changes, including replaced ones"
            )
        if not change.replaces:
            txn.operations.append(merge(key, *channel.appending(name)))
            return await self._commit_with(txn, name, change)
        log = {other: position for other, position in channel.log.items() if other not in leaving}
        after = Channel(channel.id, channel.next_position + 1, log | {name: channel.next_position}, replaced)
        # The rows of a change and of a whole channel may not fit one transaction.
        is_stored = await self._commit_with(TxnBuilder([*txn.compares]), name, change)
        return is_stored and (await self._store.txn(txn.compares, [put(key, after.pack())])).succeeded

    async def _commit_with(self, txn: TxnBuilder, name: bytes, change: Change) -> bool:
        """Runs a transaction that also stores a change.

        Files of one name can differ where no hash covers them. The stored one stays while a channel has it.
        Otherwise a push replaces it, so that a file which breaks clones does not spoil its name.
        """
        key = self._changes + name
        former = self.find_change(name)
        refcounts = Counter[bytes]()
        same = unchanged(self._store, key)
        if former is None or (former.digests != change.digests and not await self._is_on_a_channel(name)):
            refcounts.update(change.digests)
            refcounts.subtract(former.digests if former else ())
            added_bytes = change.size - (former.size if former else 0)
            growth = add(0, int(former is None)), add(8, added_bytes)  # the totals of changes and of bytes
            txn.compares.append(same)
            txn.operations += [put(key, change.pack()), merge(rows.CHANGES + self.repository.id, *growth)]
        return (await self._chunks.txn(txn.compares, txn.operations, refcounts)).succeeded

    async def _is_on_a_channel(self, name: bytes) -> bool:
        for title in self.channel_names():
            if (channel := self.find_channel(title)) and name in channel.log:
                return True
            await self._chunks.yield_to_loop()
        return False

    async def _with_dependents(self, channel: Channel, names: Collection[bytes]) -> list[bytes]:
        """Returns changes of a channel together with all that depend on them, in the order of its log."""
        affected = dict[bytes, None]()
        first = min((channel.log[name] for name in names), default=2**32)
        async for name, change in self.walk([name for name, at in channel.log.items() if at >= first]):
            if name in names or not affected.keys().isdisjoint(change.dependencies):
                affected[name] = None
        return list(affected)

    async def unrecord(self, title: str, start: str, who: Principal) -> list[bytes]:
        """Takes the change whose name begins with `start` off a channel, with all that depend on it.

        Returns their names. What they have replaced can be pushed again.
        """
        retry = retry_of(f"the channel {title}")
        while retry.attempt():
            compares = self._conditions(who, title)
            channel = self.channel(title)
            matches = [name async for name, _ in self.walk(channel.log) if spell(name).startswith(start)]
            if len(matches) != 1:
                error = errors.InvalidArgument if matches else errors.NotFound
                raise error(f"{len(matches)} changes on {title} begin with {start!r}: see the channel's log")
            leaving = await self._with_dependents(channel, matches)
            log = dict(channel.log)
            for name in leaving:
                del log[name]
            replaced = frozenset([name async for _, change in self.walk(log) for name in change.replaces])
            row = put(self._channel_key(title), channel._replace(log=log, replaced=replaced).pack())
            if (await self._store.txn(compares, [row])).succeeded:
                return leaving

    async def set_channel(
        self, title: str, channel: Channel | None, who: Principal, *, is_new: bool = False
    ) -> None:
        """Stores a channel whose changes are stored, or with None deletes one. Raises like `check_set`."""
        retry = retry_of(f"the channel {title}")
        while retry.attempt():
            compares = self.check_set(title, who, is_new=is_new)
            key = self._channel_key(title)
            row = put(key, channel.pack()) if channel else delete(key)
            if (await self._store.txn(compares, [row])).succeeded:
                return

    def check_set(self, title: str, who: Principal, *, is_new: bool) -> list[Compare]:
        """Returns the compares for `set_channel`. With `is_new` it may raise AlreadyExists or TooLarge."""
        compares = self._conditions(who, title)
        titles = self.channel_names()
        if is_new and title in titles:
            raise errors.AlreadyExists(f"there is a channel {title} already").because(Reason.CHANNEL_EXISTS)
        if is_new and len(titles) >= CHANNELS_MAX:
            raise errors.TooLarge(f"a repository cannot have more than {CHANNELS_MAX} channels: delete some")
        return compares

    async def adopt(self, name: bytes, change: Change, keeps_chunks: Compare) -> None:
        """Stores a change of a snapshot, whose chunks last while `keeps_chunks` holds. Raises Stale."""
        txn = TxnBuilder([self.repository.still_exists(), keeps_chunks])
        if not await self._commit_with(txn, name, change):
            raise errors.Stale("the snapshot or the repository changed during the restore: try again")
