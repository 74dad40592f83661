"""The directory forge/NAME/ of a Pijul repository: channels/CHANNEL/{log,state} and changes/HASH.change."""

import stat
from collections.abc import Sequence
from functools import partial
from typing import Final, override

from aspenfs import errors
from aspenfs.features.forge.core.policy import PIJUL
from aspenfs.features.forge.pijul.channels import PijulRepository
from aspenfs.features.forge.pijul.records import Change, read_name, spell
from aspenfs.features.forge.tree.browse.base import (
    UNCACHED,
    BrowseContext,
    BrowseNode,
    ComputedFile,
    LastErrorFile,
    StaticTextFile,
)
from aspenfs.features.forge.tree.browse.root import BrowseRoot
from aspenfs.features.forge.tree.mounted_repository import MountedRepository
from aspenfs.features.forge.tree.nodes import ForgeNode, OpenRangeFile
from aspenfs.vfs.tree import Caller, OpenFile

CHANNELS = b"channels"
CHANGES = b"changes"
LOG = b"log"
STATE = b"state"
_SUFFIX: Final = b".change"


def file_name(name: bytes) -> bytes:
    return spell(name).encode() + _SUFFIX


def log_line(name: bytes, change: Change) -> bytes:
    columns = spell(name), change.time, change.author, change.pusher, change.message
    return "\t".join(column or "-" for column in columns).encode() + b"\n"


def browse_root(mounted: MountedRepository) -> BrowseRoot:
    """Returns forge/NAME/ for a repository of either kind."""
    return PijulRoot(mounted) if mounted.repository.settings.kind == PIJUL else BrowseRoot(mounted)


def notice_for_git(mounted: MountedRepository) -> ForgeNode:
    """Returns forge/NAME.git, which no listing shows. Git follows such a file, and prints where it leads."""
    content = b"gitdir: /this is a Pijul repository: use pijul by HTTPS or SSH\n"
    return StaticTextFile(BrowseContext(mounted), "notice", content, mounted.time_ns)


class PijulRoot(BrowseRoot):
    @override
    async def other(self, name: bytes, caller: Caller | None) -> ForgeNode:
        if name == b"error":
            return LastErrorFile(self.view)
        if name not in (CHANNELS, CHANGES):
            raise errors.NotFound(name)
        return (_Channels if name == CHANNELS else _Changes)(self.view, name)

    @override
    async def names(self) -> Sequence[bytes]:
        return [*self.fields(), CHANGES, CHANNELS, b"error"]


class _Directory(BrowseNode):
    cache_timeouts = UNCACHED
    is_live = True

    def __init__(self, view: BrowseContext, path: bytes) -> None:
        super().__init__(view, path, view.mounted.time_ns)
        self._path = path

    @property
    def _pijul(self) -> PijulRepository:
        return PijulRepository(self.view.mounted.repository)


class _Channels(_Directory):
    @override
    async def names(self) -> Sequence[bytes]:
        return [title.encode() for title in self._pijul.channel_names()]

    @override
    async def find(self, name: bytes, caller: Caller | None) -> ForgeNode:
        if name not in await self.names():
            raise errors.NotFound(name)
        return _Channel(self.view, b"%b/%b" % (CHANNELS, name))


class _Channel(_Directory):
    @override
    async def names(self) -> Sequence[bytes]:
        return LOG, STATE

    @override
    async def find(self, name: bytes, caller: Caller | None) -> ForgeNode:
        if name not in (LOG, STATE):
            raise errors.NotFound(name)
        return ComputedFile(self.view, (self._path, name), partial(self._render, name), self.time_ns)

    async def _render(self, name: bytes) -> bytes:
        pijul = self._pijul
        channel = pijul.channel(self._path.partition(b"/")[2].decode())
        if name == STATE:
            return f"{channel.state}\n".encode()
        # The log shows the newest change first.
        return b"".join([log_line(*entry) async for entry in pijul.walk(list(channel.log)[::-1])])


class _Changes(_Directory):
    @override
    async def names(self) -> Sequence[bytes]:
        return [file_name(name) for name in await self._pijul.change_names()]

    @override
    async def find(self, name: bytes, caller: Caller | None) -> ForgeNode:
        change_name = read_name(name.removesuffix(_SUFFIX).decode(errors="replace"))
        if change_name is None or name != file_name(change_name):
            raise errors.NotFound(name)
        return _ChangeFile(self.view, self._pijul.change(change_name))


class _ChangeFile(BrowseNode):
    is_immutable = True
    mode = stat.S_IFREG | 0o444

    def __init__(self, view: BrowseContext, change: Change) -> None:
        super().__init__(view, (CHANGES, b"".join(change.digests)), change.pushed_ns)
        self._digests = change.digests
        self._size = change.size

    @property
    @override
    def size(self) -> int:
        return self._size

    @override
    async def reader(self, caller: Caller) -> OpenFile:
        return OpenRangeFile(
            partial(PijulRepository(self.view.mounted.repository).read, self._digests), 0, self._size
        )
