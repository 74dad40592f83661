"""The tree .snapshots of a client mount. Its member shows it the snapshots of the export's paths."""

import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, timezone
from typing import override

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import SNAPSHOTS_PATH
from aspenfs.features.client_mounts.tree.inodes import ROOT
from aspenfs.features.client_mounts.tree.remote import RemoteExport
from aspenfs.features.client_mounts.tree.tree import RemoteTree
from aspenfs.features.snapshots.api import LATEST_MOMENT
from aspenfs.formats.times import parse_time_ns
from aspenfs.vfs.tree import Attr


def _without_zone(remote: RemoteExport, name: bytes) -> bytes:
    """Turns `~14:30` or `@friday` into seconds since the epoch, since the member may be in another time zone.

    Other names stay, among them `~2h`, which counts from the member's clock, and times with a zone.
    """
    if not name.startswith((b"~", b"@")):
        return name
    text = os.fsdecode(name[1:])
    now_ns = remote.clock.time_ns()
    needs_zone = parse_time_ns(text, now_ns, UTC) != parse_time_ns(text, now_ns, timezone.max)
    if not needs_zone:
        return name
    remote.reread_zone()  # a laptop changes its zone while it stays mounted
    time_ns = parse_time_ns(text, now_ns)
    if time_ns is None:
        raise errors.NotFound(name)
    return b"%b%09d" % (name[:1], time_ns // 10**9)


class RemoteSnapshots(RemoteTree):
    """In a mount of a subtree, a snapshot's name leads straight to that subtree within the snapshot."""

    _subtree: Sequence[bytes] = ()

    @override
    def show_subtree(self, subtree: Sequence[bytes]) -> None:
        self._subtree = subtree

    @override
    async def top_of(self, ino: int) -> Attr:
        top = await self.lookup(ROOT, SNAPSHOTS_PATH.names[0])
        if self._subtree:
            await self.before_listing(top.ino)
            is_used = bool(self.list_names(top.ino, None, 1)[0]) or await self._has_history(top.ino)
            if self._subtree[0] == b"secrets" or not is_used:
                raise errors.NotFound(self.name)
        return top

    async def _has_history(self, top: int) -> bool:
        if self._subtree[0] == b"files":
            with suppress(errors.NotFound, errors.NotSupported):
                await super().lookup(top, LATEST_MOMENT)
                return True
        return False

    def _is_top(self, ino: int) -> bool:
        return ino not in self._inodes.stems and self._inodes.find(ino).parent == ROOT

    def _leads_to_subtree(self, ino: int) -> bool:
        return bool(self._subtree) and self._is_top(ino)

    @override
    async def lookup(self, parent: int, name: bytes) -> Attr:
        if self._is_top(parent):
            name = _without_zone(self._remote, name)
        attr = await super().lookup(parent, name)
        if self._leads_to_subtree(parent) and stat.S_ISDIR(attr.mode):
            for part in self._subtree:
                attr = await super().lookup(attr.ino, part)
                if not stat.S_ISDIR(attr.mode):
                    raise errors.NotFound(name)
        return attr

    @override
    async def lookup_all(self, ino: int, names: Sequence[bytes]) -> list[Attr | None]:
        if not self._leads_to_subtree(ino):
            return await super().lookup_all(ino, names)
        by_name = dict[bytes, Attr]()
        for name in names:
            with suppress(errors.NotFound, errors.AccessDenied):
                by_name[name] = await self.lookup(ino, name)
        return [by_name.get(name) for name in names]
