"""What the tests of delegations share: hosts that are driven below the views, so that no call waits for a
commit unless the protocol makes it."""

import stat
from typing import Any

import trio

from aspenfs.features.files.core import layout
from aspenfs.features.files.core.rename import rename
from aspenfs.limits import TAKE_QUIET_MS
from aspenfs.state_machine.speculative.writes import EpochEnd
from tests.support.coherence.hosts import Host, Hosts

QUIET_S = TAKE_QUIET_MS / 1000 + 0.1


class Worker:
    def __init__(self, host: Host) -> None:
        self.host, self.store, self.volume, self.tree = host, host.store, host.volume, host.tree
        self.names, self.delegations, self.sent = host.tree.names, host.volume.delegations, host.peers.sent
        self.holds, self.losses = self.delegations.holds, list[EpochEnd]()
        self.delegations.on_loss.append(self.losses.append)

    async def mkdir(self, name: bytes, parent: int = layout.ROOT) -> int:
        return (await self.names.make(parent, name, stat.S_IFDIR | 0o755, 0, 0))[0]

    async def create(self, parent: int, name: bytes, data: bytes = b"") -> int:
        ino, _ = await self.names.make(parent, name, stat.S_IFREG | 0o644, 0, 0)
        if data:
            await self.append(ino, data)
        return ino

    async def append(self, ino: int, data: bytes) -> None:
        await self.tree.writer.write(ino, None, data)

    async def rename(self, parent: int, name: bytes, new_parent: int, new_name: bytes) -> None:
        await rename(self.names, parent, name, new_parent, new_name, 0)

    async def read(self, ino: int) -> bytes:
        await self.delegations.barrier((ino,))
        return bytes(self.tree.content.read(ino, 0, 1 << 20, self.volume.inode(ino).size))

    async def listing(self, ino: int) -> list[bytes]:
        await self.delegations.barrier((ino,))
        return [entry.name for entry in self.names.entries(ino, None, 0)]

    async def publish(self) -> None:
        await self.delegations.wait_committed()
        await self.host.hosts.everywhere()


async def workers(hosts: Hosts, mode: str = "nowsync", count: int = 2) -> tuple[Any, ...]:
    """Hosts, and last a directory that the first of them holds."""
    some = [Worker(await hosts.host(node, mode=mode)) for node in range(1, count + 1)]
    await trio.sleep(QUIET_S)
    directory = await some[0].mkdir(b"d")
    await some[0].publish()
    return *some, directory
