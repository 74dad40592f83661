"""Delivers items to subscriptions: requests, such as watches, that stream an `ItemSource` until cancelled.

The subscriptions of one connection that have the same selection and position form a *group*, which one task
serves. Groups share the packed items. A group holds only its position until its connection has room, so a
client that does not read costs one page. Not here: what an item contains.
"""

from collections import OrderedDict
from collections.abc import Callable, Container, Hashable
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakValueDictionary

import trio

from aspenfs.control import protocol
from aspenfs.control.command import Cursor, ItemSource, ItemSubscription
from aspenfs.control.outbox import ControlOutbox
from aspenfs.limits import CONTROL_PAGE_BYTES, MIB

CACHE_BYTES_MAX: Final = 4 * MIB
_ENTRY_BYTES: Final = 400  # of the objects around a cached item, about
_PAGE_ITEMS_MAX: Final = 128  # a few milliseconds of reading and packing
_TURNS_MAX: Final = 4  # reads and writes of all groups in one pass of the event loop
_PAUSE_S: Final = 0.002  # between two pages of a group, for each other group with its selection
_PAUSE_S_MAX: Final = 0.25


@dataclass(eq=False)
class _Feed:
    """Counts the groups of all connections that have one selection, and identifies it in the cache."""

    group_count: int = 0


@dataclass(slots=True)
class _Page:
    """Consecutive packed items, which a group sends to each of its requests."""

    following: Cursor  # the position after the last item; the group's position while there is none
    items: list[bytes] = field(default_factory=list)
    size: int = 0

    @property
    def is_full(self) -> bool:
        return len(self.items) >= _PAGE_ITEMS_MAX or self.size >= CONTROL_PAGE_BYTES

    def add(self, item: bytes, following: Cursor) -> None:
        self.items.append(item)
        self.size += len(item)
        self.following = following


@dataclass(eq=False, slots=True)
class _Group:
    """The subscriptions of one connection that have the same selection and position."""

    source: ItemSource
    feed: _Feed
    position: Cursor
    requests: dict[int, Callable[[], object]]  # `ItemSubscription.ended`, by the id of the request
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class SharedFeeds:
    """What all subscriptions share: a cache of packed items, and a bounded share of the event loop."""

    def __init__(self) -> None:
        # By selection. A feed lives as long as a group or a cached item refers to it.
        self._feeds: WeakValueDictionary[Hashable, _Feed] = WeakValueDictionary()
        self._group_count = 0
        # (feed, position before an item) -> (the packed item, position after it), oldest first.
        self._cache: OrderedDict[tuple[_Feed, Cursor], tuple[bytes, Cursor]] = OrderedDict()
        self._cache_bytes = 0
        self._turns = trio.Semaphore(_TURNS_MAX)

    def join(self, selection: Hashable) -> _Feed:
        feed = self._feeds.setdefault(selection, _Feed())
        feed.group_count += 1
        self._group_count += 1
        return feed

    def leave(self, feed: _Feed) -> None:
        feed.group_count -= 1
        self._group_count -= 1
        if not self._group_count:
            self._cache.clear()
            self._cache_bytes = 0

    async def wait_turn(self) -> None:
        """Waits for one of the limited turns that subscriptions get in a pass of the event loop.

        A waiting task holds the semaphore until the loop's next pass, which bounds the turns of one pass.
        """
        await self._turns.acquire()
        self._turns.release()

    async def page(self, group: _Group, start: Cursor, stops: Container[tuple[_Feed, Cursor]]) -> _Page:
        """Returns the items after the group's position: first those in the cache, then some from the source.

        The source has no item between the group's position and `start`, so a read may skip that far.
        `stops` has the positions at which the connection's other groups wait. The page ends at such a
        position, so that this group can merge with the one there.
        """
        page = _Page(group.position)
        feed = group.feed
        while cached := self._cache.get((feed, page.following)):
            page.add(*cached)
            if page.is_full or (feed, page.following) in stops:
                return page
        for value, item_end in await group.source.read(max(start, page.following)):
            if item_end <= page.following:
                continue  # an item that does not advance is dropped, see `ItemSource.read`
            key = feed, page.following
            # A group of another connection may have cached the next item already.
            page.add(*(self._cache.get(key) or self._pack(key, value, item_end)))
            # If that item ends elsewhere than `value`, the rest of this read does not follow on from it.
            is_out_of_step = page.following != item_end
            if page.is_full or is_out_of_step or (feed, item_end) in stops:
                break
        return page

    def _pack(self, key: tuple[_Feed, Cursor], value: object, following: Cursor) -> tuple[bytes, Cursor]:
        """Packs an item, and caches it if another group has the same selection."""
        item = protocol.pack(value)
        feed, _ = key
        if feed.group_count > 1:
            self._cache[key] = item, following
            self._cache_bytes += len(item) + _ENTRY_BYTES
            while self._cache_bytes > CACHE_BYTES_MAX:
                _, (oldest, _) = self._cache.popitem(last=False)
                self._cache_bytes -= len(oldest) + _ENTRY_BYTES
        return item, following


class ConnectionSubscriptions:
    """The subscriptions of one connection, by the ids of their requests.

    The groups run in `nursery`. `failed` gets each id whose source has raised an error, and that error.
    """

    def __init__(
        self,
        feeds: SharedFeeds,
        outbox: ControlOutbox,
        nursery: trio.Nursery,
        failed: Callable[[int, Exception], object],
    ) -> None:
        self._feeds = feeds
        self._outbox = outbox
        self._nursery = nursery
        self._failed = failed
        self._groups: dict[int, _Group] = {}  # by the id of each request, until that is removed
        self._waiting: dict[tuple[_Feed, Cursor], _Group] = {}  # all groups but the one that is sending
        self._sending = trio.StrictFIFOLock()

    def __len__(self) -> int:
        return len(self._groups)

    def __contains__(self, number: int) -> bool:
        return number in self._groups

    def add(self, number: int, follower: ItemSubscription) -> None:
        source, position, ended = follower
        self._groups[number] = _Group(source, self._feeds.join(source.selection), position, {number: ended})
        self._nursery.start_soon(self._serve, self._groups[number])

    def remove(self, number: int) -> None:
        """Ends a subscription. No item is written for it after this call."""
        group = self._groups.pop(number)
        ended = group.requests.pop(number)
        ended()
        if not group.requests:
            self._withdraw(group)
            group.scope.cancel()

    async def _serve(self, group: _Group) -> None:
        """Sends pages to a group until its requests have ended, or have moved to an equal group."""
        try:
            with group.scope:
                is_behind = True
                while group.requests and not self._merge(group):
                    other_count = group.feed.group_count - 1
                    if other_count and not is_behind:
                        # Many groups send the same items. The pause lets each send fewer, larger pages.
                        await trio.sleep(min(other_count * _PAUSE_S, _PAUSE_S_MAX))
                    start = await group.source.wait(group.position)
                    async with self._sending:
                        is_behind = await self._send_page(group, start)
        except Exception as error:  # the connection logs it if it is a bug
            for number in group.requests:
                self._failed(number, error)
        finally:
            for number in list(group.requests):
                self.remove(number)
            self._feeds.leave(group.feed)

    def _merge(self, group: _Group) -> bool:
        """Moves the requests to an equal group that waits and returns True, or lists `group` as waiting."""
        equal = self._waiting.setdefault((group.feed, group.position), group)
        if equal is group:
            return False
        self._groups |= dict.fromkeys(group.requests, equal)
        equal.requests |= group.requests
        group.requests.clear()
        return True

    def _withdraw(self, group: _Group) -> None:
        if self._waiting.get((group.feed, group.position)) is group:
            del self._waiting[group.feed, group.position]

    async def _send_page(self, group: _Group, start: Cursor) -> bool:
        """Sends the next page of items to all requests of `group`. Returns whether the page was full."""
        await self._outbox.wait_room()
        await self._feeds.wait_turn()
        await self._outbox.wait_to_produce()
        self._withdraw(group)
        page = await self._feeds.page(group, start, self._waiting)
        if page.items:
            frames = protocol.ItemFrames(page.items)
            numbers = list(group.requests)
            # Each request gets a copy of the page, and one write holds about CONTROL_PAGE_BYTES.
            requests_per_write = max(1, CONTROL_PAGE_BYTES // page.size)
            for first in range(0, len(numbers), requests_per_write):
                if first:
                    await self._feeds.wait_turn()
                await self._outbox.wait_room()
                # A request that was cancelled meanwhile has had its last message.
                batch = numbers[first : first + requests_per_write]
                living = [number for number in batch if number in group.requests]
                self._outbox.write(b"".join(map(frames.of, living)))
        group.position = page.following
        return page.is_full
