"""Gives the whole values of a mount what they need from its daemon, which is a member's or a client's."""

from functools import cache, partial
from typing import TYPE_CHECKING

import trio

from aspenfs.daemon.tasks import BackgroundTasks
from aspenfs.fuse import handshake, mounts, tap
from aspenfs.host.system import SystemClock
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import put
from aspenfs.vfs.values.host import ValueHost

if TYPE_CHECKING:
    from aspenfs.cluster.store.node_store import NodeStore


def value_host(
    tasks: BackgroundTasks, mountpoint: str, stop: trio.Event, store: "NodeStore | None", *, sees_locks: bool
) -> ValueHost:
    @cache
    def device() -> int | None:
        mount = mounts.find_mount(mountpoint)
        return None if mount is None else mount.minor

    def is_paused() -> bool:
        return stop.is_set() or tap.device() < 0

    check = None if store is None else partial(_check_store, store)
    maps_direct_io = handshake.kernel_release() >= handshake.DIRECT_IO_MMAP_SINCE
    return ValueHost(tasks, SystemClock(), check, is_paused, device, sees_locks, maps_direct_io)


async def _check_store(store: "NodeStore") -> None:
    if store.space.is_refusing:
        store.space.check([put(KEYS, b"")])
    await store.barrier()
