"""What the tests of quotas and of the trash share: a host with the methods of its control socket."""

import functools
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from aspenfs.control.command import Call
from aspenfs.features.files.service.rpc import files_commands
from tests.support.coherence.hosts import Host, Hosts, run
from tests.support.trees.subject import Mounted

HOUR_MS = 3_600_000


class Admin(Mounted):
    def __init__(self, host: Host) -> None:
        super().__init__(host.tree)
        self.host, self.files, self.store = host, host.tree, host.store
        self.items: list[Any] = []  # of the last call

    async def call(self, method: str, **params: Any) -> Any:
        async def note(item: Any) -> None:
            self.items += [item] if item else []

        self.items = []
        return await files_commands(self.files)[method].handler(Call(params, b"", 0, note, lambda: None))

    async def limit(self, path: bytes, **limits: int) -> None:
        if not await self.exists(path):
            await self.mkdir(path)
        await self.call("quota.set", path=b"files/" + path, **limits)

    async def usage(self) -> dict[bytes, tuple[int, int]]:
        """Bytes and inodes of each quota, once the orphans are deleted."""
        await trio.sleep(4)
        await self.call("quota.list")
        return {item["path"][6:]: (item["bytes"], item["inodes"]) for item in self.items}

    async def trashed(self, **params: Any) -> list[bytes]:
        await self.call("trash.list", **params)
        return sorted(item["path"].removeprefix(b"files/") for item in self.items)

    async def restore(self, path: bytes, **params: Any) -> tuple[int, int]:
        result = await self.call("trash.restore", path=b"files/" + path, **params)
        return result["restored"], result["left"]

    def walk(self, ino: int = 1, path: bytes = b"") -> dict[bytes, int]:
        """The inodes below a directory by path, each directory after its entries."""
        found: dict[bytes, int] = {}
        for entry in self.files.names.entries(ino, None, 0):
            found |= self.walk(entry.ino, path + entry.name + b"/") | {path + entry.name: entry.ino}
        return found

    async def remove_tree(self, top: bytes) -> None:
        for path in [*self.walk((await self.stat(top)).ino, top + b"/"), top]:
            await (self.rmdir if (await self.stat(path)).mode >> 12 == 4 else self.unlink)(path)

    def kinds_of_rows(self) -> bytes:
        """The third bytes of the keys of files/."""
        return bytes(sorted({key[2] for key, _ in self.store.scan(b"f/", b"f0")}))


async def admins(hosts: Hosts, mode: str, count: int = 2) -> list[Admin]:
    hosts.alone = mode == "alone"
    if hosts.alone:
        return [Admin(await hosts.host(1))] * count
    return [Admin(await hosts.host(node + 1, mode=mode)) for node in range(count)]


def alone_and_in_a_cluster(test: Callable[[Admin], Awaitable[None]]) -> Callable[[], None]:
    """All invariants are checked after each run."""

    async def main(mode: str, hosts: Hosts) -> None:
        admin, _ = await admins(hosts, mode)
        await test(admin)
        await admin.files.sync()

    def both() -> None:
        for mode in ("alone", "nowsync"):
            run(functools.partial(main, mode))

    return both
