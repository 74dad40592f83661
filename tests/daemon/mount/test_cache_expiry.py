"""Expiring the names that the kernel cached while the node was alone."""

from collections.abc import AsyncIterator
from unittest.mock import Mock

import trio
from trio.testing import MockClock

from aspenfs.daemon.mount.cache_expiry import CacheExpiry


def test_a_name_waits_for_room_in_the_notifier() -> None:
    async def names() -> AsyncIterator[tuple[int, bytes]]:
        yield 1, b"a"

    async def main() -> None:
        expire = Mock()
        notifier = Mock(has_room_for_names=False, expire_entry=expire, invalidate_entry=expire)
        filesystem = Mock(directories=Mock(names_held=names, names_held_absent=names))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(CacheExpiry(filesystem, notifier)._expire)
            await trio.sleep(0.1)
            expire.assert_not_called()
            notifier.has_room_for_names = True
        expire.assert_called_once_with(1, b"a")

    trio.run(main, clock=MockClock(autojump_threshold=0))
