"""issues/, and the files that an issue and a patch both have."""

import json
import re
import stat
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.forge.items import ISSUE, STATES, Comment, Item
from aspenfs.vfs.tree import Caller, OpenFile, SetAttr
from aspenfs.views.forge.desk import Desk
from aspenfs.views.forge.fields import CommentText, Field, NewComment, NewIssue, Part
from aspenfs.views.forge.nodes import Node
from aspenfs.views.forge.shown import UNCACHED, Link, Refusal, Shown, Snapshot, Text, View
from aspenfs.views.forge.spelling import file_name, slug, timestamp

LISTED_MAX: Final = 1_000  # of each state
_ITEM: Final = re.compile(rb"([1-9][0-9]{0,9})(-[^.]*)?")
_COMMENT: Final = re.compile(rb"([0-9]{4})-.*\.md")


def _name_of(item: Item) -> bytes:
    return f"{item.number}-{slug(item.title)}".rstrip("-").encode()


class Items(Desk):
    """N-TITLE is the directory; N, and N with any other title, are links to it."""

    kind: str

    def __init__(self, view: View) -> None:
        super().__init__(view, self.kind, view.area.time_ns)
        self._listed: tuple[int, Sequence[bytes]] = -1, ()

    def directory(self, number: int) -> Node:
        return ItemDirectory(self.view, number)

    async def other(self, name: bytes, caller: Caller | None) -> Node:
        tracker, found = self.view.tracker, []
        if matched := _ITEM.fullmatch(name):
            found = [tracker.item(int(matched[1]), self.kind)]
        elif name == b"last" and caller is not None:
            found = await tracker.items(self.kind, author=self.view.who(caller).name, limit=1)
        if not found:
            raise errors.NotFound(name)
        if name == _name_of(found[0]):
            return self.directory(found[0].number)
        return Link(self.view, (self.key, name), _name_of(found[0]), found[0].created_ns)

    async def names(self) -> Sequence[bytes]:
        tracker, listed = self.view.tracker, self._listed
        if listed[0] != (revision := tracker.store.revision):
            pages = [await tracker.items(self.kind, state, limit=LISTED_MAX) for state in STATES]
            names = {item.number: _name_of(item) for page in pages for item in page}
            listed = self._listed = revision, [*self.fields(), *names.values()]
        return listed[1]


class Issues(Items):
    kind = ISSUE
    advice = "to open an issue, write its title and text to issues/NEW"

    def fields(self) -> Mapping[bytes, Field]:
        return {b"NEW": NewIssue(self.view)}

    def new_field(self, name: bytes) -> Field:
        return super().new_field(name) if _ITEM.fullmatch(name) else NewIssue(self.view)


class OfItem(Shown):
    """A directory that belongs to an issue or a patch. `which` tells several of one class apart."""

    is_live = True

    def __init__(self, view: View, number: int, which: str = "") -> None:
        super().__init__(view, (type(self), number, which), 0)
        self.number, self.which = number, which

    @property
    def item(self) -> Item:
        return self.view.tracker.item(self.number)

    @property
    def modified_ns(self) -> int:
        return self.item.updated_ns

    def line(self, name: str, text: str) -> Node:
        """A read-only file."""
        return Text(self.view, (self.key, name, text), f"{text}\n".encode(), self.item.created_ns)


class ItemDirectory(OfItem, Desk):
    def fields(self) -> Mapping[bytes, Field]:
        part = partial(Part, self.view, self.number)
        return {b"title": part("title"), b"state": part("state"), b"body.md": part("body")}

    def others(self) -> Mapping[bytes, Callable[[], Node]]:
        view, number = self.view, self.number
        return {
            b"assignees": lambda: Assignees(view, number),
            b"author": lambda: self.line("author", self.item.author),
            b"comments": lambda: Comments(view, number),
            b"error": lambda: Refusal(view),
            b"events.jsonl": self._events,
            b"labels": lambda: Labels(view, number),
        }

    async def other(self, name: bytes, caller: Caller | None) -> Node:
        if make := self.others().get(name):
            return make()
        raise errors.NotFound(name)

    async def names(self) -> Sequence[bytes]:
        return [*self.fields(), *self.others()]

    def _events(self) -> Node:
        stored = self.view.tracker.events(self.number)
        events = (
            {"time": timestamp(one.created_ns), "author": one.author, "action": one.action, **one.details}
            for one in stored
        )
        text = "".join(json.dumps(event, ensure_ascii=False) + "\n" for event in events)
        return Text(self.view, (self.key, self.item.event_count), text.encode(), stored[-1].created_ns)


def _comment_name(comment: Comment) -> bytes:
    return b"%04d-%b.md" % (comment.number, file_name(comment.author[:60]))


class Comments(OfItem, Desk):
    advice = "to comment, write a file of any name"

    def new_field(self, name: bytes) -> Field:
        return NewComment(self.view, self.number)

    async def other(self, name: bytes, caller: Caller | None) -> Node:
        if matched := _COMMENT.fullmatch(name):
            comment = self.view.tracker.comment(self.number, int(matched[1]))
            if name == _comment_name(comment):
                field = CommentText(self.view, self.number, comment.number)
                return self.file(name, field, comment.edited_ns or comment.created_ns)
        raise errors.NotFound(name)

    async def names(self) -> Sequence[bytes]:
        return [_comment_name(comment) for comment in self.view.tracker.comments(self.number)]


class Labels(OfItem):
    """A set of names as empty files."""

    mode = stat.S_IFDIR | 0o777

    async def names(self) -> Sequence[bytes]:
        return [name.encode() for name in self.item.labels]

    async def _change(self, caller: Caller, add: Sequence[str], remove: Sequence[str]) -> None:
        await self.view.tracker.label(self.number, self.view.who(caller), add, remove)

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        if name not in await self.names():
            raise errors.NotFound(name)
        return Member(self.view, (self.key, name), self.modified_ns)

    async def create(self, name: bytes, mode: int, flags: int, caller: Caller) -> tuple[Node, OpenFile]:
        with self.view.changing(caller.uid):
            await self._change(caller, [_decoded(name)], [])
        return Member(self.view, (self.key, name), self.modified_ns), Blank(b"")

    async def unlink(self, name: bytes, caller: Caller) -> None:
        with self.view.changing(caller.uid):
            await self._change(caller, [], [_decoded(name)])

    async def rename(self, name: bytes, target: Node, new_name: bytes, flags: int, caller: Caller) -> None:
        if target.key != self.key or flags > 1:  # RENAME_NOREPLACE was checked by the kernel
            raise errors.CrossTree("create the one and remove the other")
        with self.view.changing(caller.uid):
            await self._change(caller, [_decoded(new_name)], [_decoded(name)])


class Assignees(Labels):
    async def names(self) -> Sequence[bytes]:
        return [name.encode() for name in self.item.assignees]

    async def _change(self, caller: Caller, add: Sequence[str], remove: Sequence[str]) -> None:
        await self.view.tracker.assign(self.number, self.view.who(caller), add, remove)


def _decoded(name: bytes) -> str:
    return name.decode(errors="surrogateescape")  # the tracker refuses what is not UTF-8


class Member(Shown):
    """A label or an assignee. It can be touched again."""

    mode = stat.S_IFREG | 0o666
    kept = UNCACHED

    async def open(self, flags: int, caller: Caller) -> OpenFile:
        return Blank(b"")

    async def setattr(self, wanted: SetAttr, caller: Caller) -> None:
        pass


class Blank(Snapshot):
    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        if bytes(data).strip():
            raise errors.InvalidArgument("a label or an assignee has only a name")
        return len(data)
