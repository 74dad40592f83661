"""TopicsTree: names and attributes below topics/, and who may open what.

The kernel caches nothing of this tree, so a publish invalidates nothing. Mode bits cannot express a topic's
lists of users; open(2) checks those. Not here: what an open file does.
"""

import json
import os
import re
import stat
from collections.abc import Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.events.topics.model import Message, Stored
from aspenfs.events.topics.service import Topics
from aspenfs.vfs.permissions import in_group
from aspenfs.vfs.tree import Attr, Caller, OpenFile, SetAttr, Tree, Usage
from aspenfs.views import Resources
from aspenfs.views.forge.counted import CountedChunks
from aspenfs.views.topics.drafts import Budget, DraftFile, Drafts
from aspenfs.views.topics.lines import Lines
from aspenfs.views.topics.places import ACCESS, FIXED, ROOT_INO, Inodes, Kind, Place
from aspenfs.views.topics.reading import Next, Payload, Receive, Text
from aspenfs.views.topics.stream import Streams

LISTED_MESSAGES_MAX: Final = 1_000
_NUMBER: Final = re.compile(rb"0|[1-9][0-9]{0,17}")
_RECEIVE: Final = re.compile(rb"receive(?:-(0|[1-9][0-9]?))?")  # with the seconds to wait
_RECEIVE_S, _RECEIVE_S_MAX = 1, 60
_RENAME_NOREPLACE: Final = 1


class TopicsTree(Tree):
    name = "topics"
    root = ROOT_INO
    writable = True
    entry_timeout_s = attr_timeout_s = 0.0

    def __init__(self, topics: Topics, resources: Resources) -> None:
        self.topics, self._resources = topics, resources
        self._chunks = CountedChunks(resources.volume)
        self._inodes, self._budget, self._streams = Inodes(), Budget(), Streams(topics)
        self._drafts = Drafts(self._budget, resources.clock)
        self._mounted_ns = resources.clock.time_ns()

    # --- names and attributes ---

    def _below(self, above: Place, name: bytes, pid: int = 0) -> Place:
        """`_attr` tells whether it exists."""
        if kind := FIXED.get(above.kind, {}).get(name):
            return above._replace(kind=kind, number=pid if kind is Kind.STREAM else 0)
        text = name.decode(errors="replace")
        match above.kind:
            case Kind.ROOT:
                return Place(Kind.TOPIC, text, self.topics.topic(text).id)
            case Kind.GROUPS:
                return above._replace(kind=Kind.GROUP, group=text)
            case Kind.TOPIC if _NUMBER.fullmatch(name) and int(name) < len(
                above.find(self.topics).partitions
            ):
                return above._replace(kind=Kind.PARTITION, partition=int(name))
            case Kind.PARTITION if _NUMBER.fullmatch(name):
                return above._replace(kind=Kind.MESSAGE, number=int(name))
            case Kind.GROUP if found := _RECEIVE.fullmatch(name):
                if (wait_s := int(found[1] or _RECEIVE_S)) <= _RECEIVE_S_MAX:
                    return above._replace(kind=Kind.RECEIVE, number=wait_s * 1000)
            case Kind.TMP:
                return above._replace(kind=Kind.DRAFT, number=self._drafts.named(above.topic_id, name).serial)
        raise errors.NotFound(name)

    def _attr(self, place: Place) -> Attr:
        mode, shared, act = ACCESS[place.kind]
        owner, size, time_ns = (self._resources.uid, self._resources.gid), 0, self._mounted_ns
        if place.topic:
            settings = place.find(self.topics).settings
            if settings.publishers if act == "publish" else settings.consumers:
                mode |= shared
        if place.group:
            self.topics.group(place.topic, place.group)
        match place.kind:
            case Kind.MESSAGE:
                message = self._message(place)
                size, time_ns = message.size, message.time_ns
            case Kind.DRAFT:
                draft = self._drafts.numbered(place.number)
                owner, size, time_ns = draft.owner, len(draft.buffer), draft.written_ns
            case Kind.STREAM:
                size = self._streams.size(place)
            case Kind.INFO | Kind.LAG | Kind.SKIPPED:
                size = len(self._text(place))
        return Attr(self._inodes.ino(place), mode, 1, *owner, 0, size, -(-size // 512), *(time_ns,) * 3)

    def _message(self, place: Place) -> Stored:
        found = self.topics.read(place.topic, place.partition, place.number)
        if not found or found[0].offset != place.number:
            raise errors.NotFound(f"no message {place.partition}/{place.number}")
        return found[0]

    def _text(self, place: Place) -> bytes:
        topics = self.topics
        facts = (
            topics.describe_group(place.topic, place.group) if place.group else topics.describe(place.topic)
        )
        shown = facts if place.kind is Kind.INFO else facts[place.kind.name.lower()]
        return json.dumps(shown).encode() + b"\n"

    async def lookup_by(self, parent: int, name: bytes, caller: Caller | None) -> Attr:
        return self._attr(self._below(self._inodes.place(parent), name, caller.pid if caller else 0))

    async def lookup(self, parent: int, name: bytes) -> Attr:
        return await self.lookup_by(parent, name, None)

    async def getattr(self, ino: int) -> Attr:
        return self._attr(self._inodes.place(ino))

    def list_names(self, ino: int, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        place = self._inodes.place(ino)
        if not stat.S_ISDIR(ACCESS[place.kind].mode):
            raise errors.NotADirectory(ino)
        try:
            names = sorted(name for name in self._names(place) if name > (behind or b""))
        except errors.NotFound:
            return [], None
        return names[:limit], names[limit - 1] if len(names) > limit else None

    def _names(self, place: Place) -> list[bytes]:
        if place.kind is Kind.ROOT:
            return [name.encode() for name in self.topics.names()]
        partitions = place.find(self.topics).partitions
        match place.kind:
            case Kind.TOPIC:
                return [*FIXED[Kind.TOPIC], *(b"%d" % index for index in range(len(partitions)))]
            case Kind.PARTITION:
                offsets = range(partitions[place.partition].first, partitions[place.partition].end)
                return [b"%d" % offset for offset in offsets[-LISTED_MESSAGES_MAX:]]
            case Kind.GROUPS:
                return [name.encode() for name in self.topics.group_names(place.topic)]
            case Kind.GROUP:  # `grep -r` and backups would take a message from `next`, or wait for one
                return [name for name, kind in FIXED[Kind.GROUP].items() if kind is not Kind.NEXT]
            case Kind.TMP:
                return self._drafts.names(place.topic_id)
        return []

    def parent_of(self, ino: int) -> int:
        return self._inodes.ino(self._inodes.place(ino).parent)

    async def statfs(self) -> Usage:
        return self._resources.usage()

    def forgotten(self, ino: int) -> None:
        self._inodes.forget(ino)

    # --- open files ---

    def _is_operator(self, caller: Caller) -> bool:
        return caller.uid in (0, self._resources.uid)

    def _admit(self, place: Place, caller: Caller) -> None:
        settings, act = place.find(self.topics).settings, ACCESS[place.kind].act
        if act is None or self._is_operator(caller):
            return
        if not settings.allows(act, caller.uid, lambda gid: in_group(caller, gid)):
            raise errors.AccessDenied(f"uid {caller.uid} may not {act} in topic {place.topic}")

    async def open(self, ino: int, flags: int, caller: Caller) -> OpenFile:
        place = self._inodes.place(ino)
        self._drafts.expire()
        self._admit(place, caller)
        if flags & (os.O_ACCMODE | os.O_TRUNC):
            _check_writable(place)
        match place.kind:
            case Kind.INFO | Kind.LAG | Kind.SKIPPED:
                return Text(self._text(place))
            case Kind.MESSAGE:
                payload = Payload(self.topics, self._chunks, self._message(place))
                # A node alone shows messages before they are durable.
                await self.topics.store.committed(self.topics.store.revision)
                return payload
            case Kind.NEXT:
                return Next(self.topics, self._chunks, place)
            case Kind.RECEIVE:
                return Receive(self.topics, self._chunks, place, self._resources.clock)
            case Kind.STREAM:
                return self._streams.open(place)
            case Kind.DRAFT:
                draft = self._drafts.numbered(place.number)
                if flags & os.O_TRUNC:
                    draft.truncate(0)
                return DraftFile(draft)
        return Lines(self.topics, place, self._budget, caller.pid)

    async def setattr(self, ino: int, wanted: SetAttr, caller: Caller) -> Attr:
        """What `cp -p` and `mv` set on a draft is dropped: a message has neither mode nor owner."""
        place = self._inodes.place(ino)
        if place.kind is not Kind.DRAFT and (wanted.mode, wanted.uid, wanted.gid) != (None, None, None):
            raise errors.NotPermitted("`aspen topic set` changes who may publish and consume")
        if wanted.size is not None:
            _check_writable(place)
            if place.kind is Kind.DRAFT:
                self._drafts.numbered(place.number).truncate(wanted.size)
        return self._attr(place)

    # --- changing names ---

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, caller: Caller
    ) -> tuple[Attr, OpenFile]:
        place = self._tmp(parent)
        self._drafts.expire()
        self._admit(place, caller)
        draft = self._drafts.create(place.topic_id, name, caller)
        return self._attr(self._below(place, name)), DraftFile(draft)

    def _tmp(self, ino: int) -> Place:
        place = self._inodes.place(ino)
        if place.kind is not Kind.TMP:
            raise errors.NotPermitted("only the files in a topic's tmp/ can be created, moved and removed")
        return place

    async def unlink(self, parent: int, name: bytes) -> None:
        self._drafts.remove(self._tmp(parent).topic_id, name)

    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int,
        caller: Caller | None = None,
    ) -> None:
        source, target = self._tmp(parent), self._inodes.place(new_parent)
        if flags & ~_RENAME_NOREPLACE:
            raise errors.InvalidArgument("only a plain rename publishes")
        if target.kind is not Kind.NEW or caller is None:
            raise errors.NotPermitted("a file in tmp/ can only move to new/")
        self._admit(target, caller)
        draft = self._drafts.named(source.topic_id, name)
        await self.topics.publish(target.topic, [Message(draft.buffer.whole_for_rename())])
        self._drafts.remove(source.topic_id, name)

    async def mkdir(self, parent: int, name: bytes, mode: int, caller: Caller) -> Attr:
        place, text = self._inodes.place(parent), name.decode(errors="replace")
        if not self._is_operator(caller):
            raise errors.AccessDenied("topics and groups are created by root and the daemon's user")
        if place.kind is Kind.ROOT:
            await self.topics.create(text)
        elif place.kind is Kind.GROUPS:
            await self.topics.create_group(place.topic, text)
        else:
            raise errors.NotPermitted("mkdir creates a topic in topics/, or a group in groups/")
        return await self.lookup(parent, name)

    async def rmdir(self, parent: int, name: bytes) -> None:
        raise errors.NotPermitted("`aspen topic` deletes topics and groups")


def _check_writable(place: Place) -> None:
    """The kernel lets root pass whatever the mode."""
    if not ACCESS[place.kind].mode & stat.S_IWUSR:
        raise errors.AccessDenied("this file cannot be written")
