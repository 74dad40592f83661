"""The directory issues/, and the files that issues and patches have in common."""

import json
import re
import stat
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import partial
from typing import Final, override

from aspenfs import errors
from aspenfs.features.forge.core.tracker.items import ISSUE, STATES, ItemComment, TrackerItem
from aspenfs.features.forge.tree.browse.base import (
    UNCACHED,
    BrowseContext,
    BrowseNode,
    BrowseSymlink,
    LastErrorFile,
    StaticTextFile,
)
from aspenfs.features.forge.tree.browse.editable_directory import EditableDirectory
from aspenfs.features.forge.tree.browse.fields import (
    CommentField,
    EditableField,
    ItemTextField,
    NewCommentField,
    NewIssueField,
)
from aspenfs.features.forge.tree.browse.slugs import file_name, slug
from aspenfs.features.forge.tree.nodes import ForgeNode
from aspenfs.formats.rfc3339 import format_time
from aspenfs.vfs.bytes_file import FrozenFile
from aspenfs.vfs.tree import Caller, OpenFile, SetAttr

LISTED_MAX: Final = 1_000  # of each state
_ITEM: Final = re.compile(rb"([1-9][0-9]{0,9})(-[^.]*)?")
REMOVAL_NS: Final = 60_000_000_000  # for `rm -r` to get from the title of an item to its labels
_COMMENT: Final = re.compile(rb"([0-9]{4})-.*\.md")


def item_name(item: TrackerItem) -> bytes:
    return f"{item.number}-{slug(item.title)}".rstrip("-").encode()


class ItemListDirectory(EditableDirectory):
    """A directory of issues or patches, each named N-TITLE. N alone, or with another title, is a symlink."""

    kind: str

    def __init__(self, view: BrowseContext) -> None:
        super().__init__(view, self.kind, view.mounted.time_ns)
        self._listed: tuple[int, Sequence[bytes]] = -1, ()  # the last listing, with the store's revision

    def directory(self, number: int) -> ForgeNode:
        return ItemDirectory(self.view, number)

    def listed_fields(self) -> Sequence[bytes]:
        return [*self.fields()]

    @override
    async def other(self, name: bytes, caller: Caller | None) -> ForgeNode:
        tracker = self.view.tracker
        matches = []
        if matched := _ITEM.fullmatch(name):
            matches = [tracker.item(int(matched[1]), self.kind)]
        elif name == b"last" and caller is not None:
            matches = await tracker.items(self.kind, author=self.view.who(caller).name, limit=1)
        if not matches:
            raise errors.NotFound(name)
        item = matches[0]
        if name == item_name(item):
            return self.directory(item.number)
        return BrowseSymlink(self.view, (self.key, name), item_name(item), item.created_ns)

    @override
    async def names(self) -> Sequence[bytes]:
        tracker = self.view.tracker
        cached_revision, listing = self._listed
        if cached_revision != (revision := tracker.store.revision):
            pages = [await tracker.items(self.kind, state, limit=LISTED_MAX) for state in STATES]
            names = {item.number: item_name(item) for page in pages for item in page}
            listing = [*self.listed_fields(), *names.values()]
            self._listed = revision, listing
        return listing


class IssuesDirectory(ItemListDirectory):
    kind = ISSUE
    advice = "to open an issue, write its title and text to issues/NEW"

    @override
    def fields(self) -> Mapping[bytes, EditableField]:
        return {b"NEW": NewIssueField(self.view)}

    @override
    def new_field(self, name: bytes) -> EditableField:
        return super().new_field(name) if _ITEM.fullmatch(name) else NewIssueField(self.view)


class ItemNode(BrowseNode):
    """A directory that belongs to one issue or patch. `which` distinguishes several of the same class."""

    is_live = True

    def __init__(self, view: BrowseContext, number: int, which: str = "") -> None:
        super().__init__(view, (type(self).__name__, number, which), 0)
        self.number = number
        self.which = which

    @property
    def item(self) -> TrackerItem:
        return self.view.tracker.item(self.number)

    @property
    @override
    def modified_ns(self) -> int:
        return self.item.updated_ns

    def removal_key(self, caller: Caller) -> Hashable:
        """Identifies a user's attempt to remove the item. find and xargs spread it over processes."""
        return self.view.mounted.id, self.number, caller.uid

    def line(self, name: str, text: str) -> ForgeNode:
        """Returns a read-only file that contains `text` and a newline."""
        return StaticTextFile(self.view, (self.key, name, text), f"{text}\n".encode(), self.item.created_ns)


class ItemDirectory(ItemNode, EditableDirectory):
    @override
    def fields(self) -> Mapping[bytes, EditableField]:
        part = partial(ItemTextField, self.view, self.number)
        return {b"title": part("title"), b"state": part("state"), b"body.md": part("body")}

    def others(self) -> Mapping[bytes, Callable[[], ForgeNode]]:
        view = self.view
        number = self.number
        return {
            b"assignees": lambda: AssigneesDirectory(view, number),
            b"author": lambda: self.line("author", self.item.author),
            b"comments": lambda: CommentsDirectory(view, number),
            b"error": lambda: LastErrorFile(view),
            b"events.jsonl": self._events,
            b"labels": lambda: LabelsDirectory(view, number),
        }

    @override
    async def other(self, name: bytes, caller: Caller | None) -> ForgeNode:
        if make := self.others().get(name):
            return make()
        raise errors.NotFound(name)

    @override
    async def names(self) -> Sequence[bytes]:
        return [*self.fields(), *self.others()]

    @override
    async def unlink(self, name: bytes, caller: Caller) -> None:
        """Removes a draft, and refuses any other file.

        The refusal is recorded, so that `rm -r`, which goes on after it, cannot remove the labels either.
        """
        try:
            await super().unlink(name, caller)
        except errors.NotPermitted:
            now_ns = self.view.mounted.forge.clock.monotonic_ns()
            self.view.workspace.refused_removals.keep(self.removal_key(caller), now_ns)
            raise

    def _events(self) -> ForgeNode:
        stored = self.view.tracker.events(self.number)
        events = (
            {
                "time": format_time(event.created_ns),
                "author": event.author,
                "action": event.action,
                **event.details,
            }
            for event in stored
        )
        text = "".join(json.dumps(event, ensure_ascii=False) + "\n" for event in events)
        return StaticTextFile(
            self.view, (self.key, self.item.event_count), text.encode(), stored[-1].created_ns
        )


def _comment_name(comment: ItemComment) -> bytes:
    return b"%04d-%b.md" % (comment.number, file_name(comment.author[:60]))


class CommentsDirectory(ItemNode, EditableDirectory):
    """The comments of a thread, or else those that belong to no thread."""

    advice = "to comment, write a file of any name"

    def __init__(self, view: BrowseContext, number: int, thread: int = 0) -> None:
        super().__init__(view, number, str(thread or ""))
        self._thread = thread

    @override
    def new_field(self, name: bytes) -> EditableField:
        return NewCommentField(self.view, self.number, self._thread or None)

    @override
    async def other(self, name: bytes, caller: Caller | None) -> ForgeNode:
        if matched := _COMMENT.fullmatch(name):
            comment = self.view.tracker.comment(self.number, int(matched[1]))
            if name == _comment_name(comment) and comment.thread == self._thread:
                field = CommentField(self.view, self.number, comment.number)
                return self.file(name, field, comment.edited_ns or comment.created_ns)
        raise errors.NotFound(name)

    @override
    async def names(self) -> Sequence[bytes]:
        comments = self.view.tracker.comments(self.number)
        return [_comment_name(comment) for comment in comments if comment.thread == self._thread]


class LabelsDirectory(ItemNode):
    """The labels of an issue or patch as empty files. Creating or removing a file changes the labels."""

    mode = stat.S_IFDIR | 0o777

    @override
    async def names(self) -> Sequence[bytes]:
        return [name.encode() for name in self.item.labels]

    async def _change(self, caller: Caller, add: Sequence[str], remove: Sequence[str]) -> None:
        await self.view.tracker.label(self.number, self.view.who(caller), add, remove)

    @override
    async def find(self, name: bytes, caller: Caller | None) -> ForgeNode:
        if name not in await self.names():
            raise errors.NotFound(name)
        return LabelFile(self.view, (self.key, name), self.modified_ns)

    @override
    async def create(self, name: bytes, mode: int, flags: int, caller: Caller) -> tuple[ForgeNode, OpenFile]:
        with self.view.changing(caller.uid):
            await self._change(caller, [_decoded(name)], [])
        return LabelFile(self.view, (self.key, name), self.modified_ns), OpenLabelFile(b"")

    @override
    async def unlink(self, name: bytes, caller: Caller) -> None:
        refused_ns = self.view.workspace.refused_removals.get(self.removal_key(caller))
        with self.view.changing(caller.uid):
            if (
                refused_ns is not None
                and self.view.mounted.forge.clock.monotonic_ns() < refused_ns + REMOVAL_NS
            ):
                raise errors.NotPermitted(
                    f"{self.item.kind} {self.number} cannot be removed: close it, or retry in a minute"
                )
            await self._change(caller, [], [_decoded(name)])

    @override
    async def rename(
        self, name: bytes, target: ForgeNode, new_name: bytes, flags: int, caller: Caller
    ) -> None:
        if target.key != self.key or flags > 1:  # RENAME_NOREPLACE was checked by the kernel
            raise errors.CrossTree("cannot move this file: create the new one and remove the old one")
        with self.view.changing(caller.uid):
            await self._change(caller, [_decoded(new_name)], [_decoded(name)])


class AssigneesDirectory(LabelsDirectory):
    @override
    async def names(self) -> Sequence[bytes]:
        return [name.encode() for name in self.item.assignees]

    @override
    async def _change(self, caller: Caller, add: Sequence[str], remove: Sequence[str]) -> None:
        await self.view.tracker.assign(self.number, self.view.who(caller), add, remove)


def _decoded(name: bytes) -> str:
    return name.decode(errors="surrogateescape")  # the tracker refuses what is not UTF-8


class LabelFile(BrowseNode):
    """The empty file for one label or assignee. Touching it again succeeds and changes nothing."""

    mode = stat.S_IFREG | 0o666
    cache_timeouts = UNCACHED

    @override
    async def open(self, flags: int, caller: Caller) -> OpenFile:
        return OpenLabelFile(b"")

    @override
    async def setattr(self, wanted: SetAttr, caller: Caller) -> None:
        pass


class OpenLabelFile(FrozenFile):
    is_generated = False  # it is always empty

    @override
    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        if bytes(data).strip():
            raise errors.InvalidArgument("the file of a label or an assignee must be empty")
        return len(data)
