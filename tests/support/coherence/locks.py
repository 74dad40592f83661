"""Requests for file locks on the hosts of `hosts.py`, and the locks that their store records."""

from functools import partial

import trio

from aspenfs import errors
from aspenfs.limits import SESSION_TTL_MS
from aspenfs.vfs.locks.table import END_MAX, Lock
from tests.support.coherence.hosts import Host, Hosts, together

CUT_OFF_S = 2 * SESSION_TTL_MS / 1000
INO, OTHER_INO = 100, 101  # a lock needs no inode


def lock(
    owner: int = 1, *, write: bool = True, flock: bool = False, start: int = 0, end: int = END_MAX
) -> Lock:
    return Lock(0, owner, flock, write, start, end, owner, owner, 0)


async def tries(host: Host, ino: int, wanted: Lock) -> bool:
    await host.store.barrier()
    try:
        await host.tree.lock(ino, wanted, waits=False)
    except errors.WouldBlock:
        return False
    return True


async def take_lapsed(host: Host) -> None:
    """Takes and releases the locks of the hosts that are away, so that those cannot reclaim them."""
    await host.store.barrier()
    for ino in host.tree.locks.tables.files():
        for lapsed in host.tree.locks.tables.rows(ino).lapsed:
            wanted = lock(flock=lapsed.is_flock)
            assert await tries(host, ino, wanted)
            await host.tree.unlock(ino, wanted)


def table(host: Host) -> list[tuple[int, bool]]:
    """(node, whether it waits) of each fcntl lock on INO."""
    locks = [found for ino, found in host.tree.locks.all() if ino == INO and not found.is_flock]
    return [(found.host, bool(found.turn)) for found in locks]


def start_waiting(host: Host, ino: int = INO) -> list[object]:
    """Starts a blocking request. The list gets its result: None, or an error."""
    results: list[object] = []

    async def wait() -> None:
        results.extend(await together(partial(host.tree.lock, ino, lock(), waits=True)))

    host.tasks.spawn(wait)
    return results


def keep_session(hosts: Hosts, host: Host, through: Host) -> None:
    """The session outlives a partition, as it does while the cluster has no leader to end it."""

    async def renew() -> None:
        while True:
            await through.store.lease_keepalive(host.tree.orphans.session.lease)
            await trio.sleep(5)

    hosts.nursery.start_soon(renew)
