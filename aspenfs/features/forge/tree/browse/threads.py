"""The directory threads/ of a patch, with a directory for each discussion of a line."""

import re
from collections.abc import Mapping, Sequence
from typing import Final, override

from aspenfs import errors
from aspenfs.features.forge.core.tracker.revisions import revision_of
from aspenfs.features.forge.tree.browse.base import BrowseContext, ComputedFile
from aspenfs.features.forge.tree.browse.editable_directory import EditableDirectory
from aspenfs.features.forge.tree.browse.fields import EditableField, NewThreadField, ThreadStateField
from aspenfs.features.forge.tree.browse.issues import CommentsDirectory, ItemNode
from aspenfs.features.forge.tree.nodes import ForgeNode
from aspenfs.vfs.tree import Caller

_NUMBER: Final = re.compile(rb"[1-9][0-9]{0,8}")


class ThreadsDirectory(ItemNode, EditableDirectory):
    advice = "to open a thread, write PATH:LINE and your comment to threads/NEW"

    @override
    def fields(self) -> Mapping[bytes, EditableField]:
        return {b"NEW": NewThreadField(self.view, self.number)}

    @override
    async def other(self, name: bytes, caller: Caller | None) -> ForgeNode:
        if not _NUMBER.fullmatch(name):
            raise errors.NotFound(name)
        return ThreadDirectory(
            self.view, self.number, self.view.tracker.thread(self.number, int(name)).number
        )

    @override
    async def names(self) -> Sequence[bytes]:
        return [
            b"NEW",
            *(b"%d" % number for number in range(1, self.view.tracker.thread_count(self.number) + 1)),
        ]


class ThreadDirectory(ItemNode, EditableDirectory):
    advice = "to reply, write a file in comments/"

    def __init__(self, view: BrowseContext, number: int, thread: int) -> None:
        super().__init__(view, number, str(thread))
        self._thread = thread

    @override
    def fields(self) -> Mapping[bytes, EditableField]:
        return {b"state": ThreadStateField(self.view, self.number, self._thread)}

    @override
    async def other(self, name: bytes, caller: Caller | None) -> ForgeNode:
        thread = self.view.tracker.thread(self.number, self._thread)
        match name:
            case b"comments":
                return CommentsDirectory(self.view, self.number, self._thread)
            case b"context":
                return self.line("context", "\n".join(thread.anchor.context))
            case b"origin":
                return self.line("origin", f"{thread.anchor.position} {thread.anchor.commit}")
            case b"position":
                latest = revision_of(self.item)
                return ComputedFile(self.view, (self.key, latest.number), self._position, latest.created_ns)
        raise errors.NotFound(name)

    async def _position(self) -> bytes:
        thread = self.view.tracker.thread(self.number, self._thread)
        positions = await self.view.changes.positions_in_diff(
            [thread], self.view.changes.shown_revision(self.item)
        )
        return f"{positions[thread.number] or 'outdated'}\n".encode()

    @override
    async def names(self) -> Sequence[bytes]:
        return b"comments", b"context", b"origin", b"position", b"state"
