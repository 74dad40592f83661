"""Secrets and keys that are open for writing. Each has a copy of the value, which is stored as a whole.

The ledger must hold no value. So a handover passes the copies on by another way, and a crash loses them.
"""

import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.access.core.router import Authorizer
from aspenfs.state_machine.retry import Retry
from aspenfs.vfs.buffer import Buffer
from aspenfs.vfs.processes import same_process
from aspenfs.vfs.tree import OpenFile
from aspenfs.vfs.values.files import DraftFile

DRAFT: Final = "draft"  # describes a file that is open for writing, which a successor lacks after a crash


class WrittenView(ABC):
    """A view whose files are values that can be written."""

    @abstractmethod
    async def newest(self, name: str, /) -> int:
        """Returns a number that rises with each version of a value; 0 if it has none."""

    @abstractmethod
    async def content(self, who: Authorizer, name: str) -> bytes:
        """Reads the newest version. Raises NotFound or AccessDenied."""

    @abstractmethod
    async def store(self, who: Authorizer, name: str, content: bytes, seen: int | None) -> int:
        """Stores a version, and returns its number. Raises Conflict unless `seen` is None or the newest."""

    @abstractmethod
    def check_write(self, who: Authorizer, name: str) -> None:
        """Raises AccessDenied if the policies allow no write, whatever its content."""


class Writing(NamedTuple):
    """What an open file writes to, and for whom.

    `seen` is the version from which its content was read: if another has been written since, storing raises
    Conflict. `emptied_at` is the version at its truncation, until something is stored. `is_new` means that
    the value does not exist yet. `name` is empty once the file is removed, and then nothing is stored.
    """

    mount: str
    name: str
    uid: int | None
    pid: int
    bytes_max: int
    seen: int | None = None
    emptied_at: int | None = None
    is_new: bool = False


class DraftCopy(NamedTuple):
    """What a client keeps of a draft, to go on with it at another member. `Writing` has the last fields."""

    content: bytes
    is_changed: bool
    seen: int | None
    emptied_at: int | None
    is_new: bool


class OpenWriters(list["SecretWriter"]):
    """The open files of one tree, oldest first."""

    def of(self, mount: str, name: str, who: Authorizer) -> list["SecretWriter"]:
        return [one for one in self if one.writing[:3] == (mount, name, who.identity.uid)]

    def removed(self, mount: str, name: str, who: Authorizer) -> None:
        """Keeps the user's open files from bringing back a value that it has removed or replaced."""
        for one in self.of(mount, name, who):
            one.writing = one.writing._replace(name="", is_new=False)

    def renamed(self, mount: str, old: tuple[str, int], new: tuple[str, int], who: Authorizer) -> None:
        """Makes the user's open files follow a value from one name and version to another."""
        self.removed(mount, new[0], who)
        for one in self.of(mount, old[0], who):
            seen = one.writing.seen
            if seen is not None:
                seen = new[1] if seen == old[1] else 0  # an outdated edit still conflicts
            one.writing = one.writing._replace(name=new[0], seen=seen, emptied_at=None, is_new=False)


Opener = Callable[[], Awaitable[tuple[WrittenView, Authorizer]]]


class SecretWriter(DraftFile):
    """A secret or key that is open for writing. `attach` must precede its use."""

    _opener: Opener
    _place: Any
    is_appender = is_shared = False
    version = -1  # the newest at its open, or the last that was stored from its buffer
    _appended_from: int | None = None  # the offset of its unstored bytes, if it has only appended
    former_buffer = 0  # identifies its buffer in the previous daemon
    stored_by_other: bytes | None = None  # that version, if one of `_sharers` has stored it

    def __init__(self, writers: OpenWriters, writing: Writing, content: bytes = b"") -> None:
        super().__init__(Buffer(content, writing.bytes_max), is_changed=writing.emptied_at is not None)
        self._writers, self.writing = writers, writing
        writers.append(self)

    def attach(self, place: Any, opener: Opener) -> "SecretWriter":
        """Gives it the way to its view and to its user's policies, which may change while it is open."""
        self._place, self._opener = place, opener
        return self

    def join(self, flags: int, version: int) -> "SecretWriter":
        """Shares one buffer with the files that its thread has opened on the same version, if either appends.
        With a copy each, `>s 2>>s` would keep only one of the two streams.
        """
        own, self.is_appender, self.version = self.writing, bool(flags & os.O_APPEND), version
        if flags & (os.O_APPEND | os.O_TRUNC | os.O_EXCL | os.O_RDWR) == os.O_APPEND:
            self._appended_from = len(self.buffer)
        for other in reversed(self._writers) if own.pid else ():
            at = other.writing
            if other is self or at[:4] != own[:4] or other.version != version or not other.buffer.is_whole:
                continue
            if flags & os.O_TRUNC:
                if other.is_appender and (at.is_new or other.draft_size is None):
                    other.buffer, other.writing = self.buffer, own
                    self.is_shared = other.is_shared = True
            elif self.is_appender:
                self.buffer, self.writing, self._is_changed = other.buffer, at, False
                self.is_shared = other.is_shared = True
                break
        return self

    def _sharers(self) -> list["SecretWriter"]:
        return [one for one in self._writers if one.buffer is self.buffer and one is not self]

    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        if not self.appends:
            self._appended_from = None
        return await super().write(offset, data)

    def resize(self, size: int) -> None:
        self._appended_from = None
        super().resize(size)

    def discard(self) -> None:
        if self._is_changed and self._sharers():
            self.buffer.refuse(errors.Lost("a write to this file has failed: write it again"))
        super().discard()

    async def flush(self, thread: int = 0) -> None:
        if self.is_shared and self._is_changed:  # the error may have gone to the other file
            self.buffer.check()

    async def check_write(self) -> None:
        view, who = await self._opener()
        if self.writing.name:
            view.check_write(who, self.writing.name)

    async def store(self, content: bytes) -> None:
        (view, who), writing = await self._opener(), self.writing
        if not writing.name:
            return
        stored, self.stored_by_other = self.stored_by_other, None
        if stored == content and self.version == await view.newest(writing.name):
            return
        is_emptied = not content and writing.seen is None and writing.emptied_at is not None
        if is_emptied and await view.newest(writing.name) != writing.emptied_at:
            return  # the truncation came first
        if self._appended_from is None or self.is_shared:
            number = await view.store(who, writing.name, content, writing.seen)
        else:
            number = await self._append(view, who, content, content[self._appended_from :])
        for one in (self, *self._sharers()):
            # An append must not replace a version that somebody else writes later.
            seen = None if one.writing.seen is None and not one.is_appender else number
            one.writing = one.writing._replace(seen=seen, emptied_at=None, is_new=False)
            one.version, one.stored_by_other = number, None if one is self else content

    async def _append(self, view: WrittenView, who: Authorizer, content: bytes, added: bytes) -> int:
        """Stores `content`, or else `added` after a newer version: a shell would ignore Conflict at close."""
        name, seen, retry = self.writing.name, self.writing.seen, Retry()
        if seen is None:
            seen = self.version
            if seen:  # it is deleted, or somebody has created it since the kernel's lookup
                with suppress(errors.NotFound, errors.AccessDenied):
                    content = await view.content(who, name) + added
        while retry.attempt():
            try:
                number = await view.store(who, name, content, seen)
            except errors.Conflict as conflict:
                seen = await view.newest(name)
                try:
                    content = await view.content(who, name) + added
                except (errors.NotFound, errors.AccessDenied):
                    raise conflict from None
            else:
                if not self._is_changed and not self.is_shared:
                    self.buffer, self._appended_from = Buffer(content, self.writing.bytes_max), len(content)
                return number

    async def release(self) -> None:
        try:
            await self.commit()
        finally:
            self._writers.remove(self)

    # --- a client's change of members ---

    def for_client(self) -> DraftCopy | None:
        if not self.buffer.is_whole:
            return None
        at = self.writing
        return DraftCopy(self.buffer.whole(), self._is_changed, at.seen, at.emptied_at, at.is_new)

    def restore(self, copy: DraftCopy) -> None:
        seen = self.writing.seen if copy.seen is None else copy.seen
        self.writing = self.writing._replace(seen=seen, emptied_at=copy.emptied_at, is_new=copy.is_new)
        self.buffer, self._is_changed = Buffer(copy.content, self.writing.bytes_max), copy.is_changed

    # --- takeover ---

    def describe(self) -> str:
        return DRAFT

    def describe_privately(self) -> dict[str, Any]:
        content = self.buffer.whole() if self.buffer.is_whole else None
        return {
            "place": self._place,
            "writing": self.writing,
            "content": content,
            "changed": self._is_changed,
            "shared": (id(self.buffer), self.is_appender, self.version),
        }

    @classmethod
    def adopt(cls, writers: OpenWriters, description: dict[str, Any]) -> "SecretWriter":
        writer = cls(writers, Writing(*description["writing"]), description["content"] or b"")
        writer._is_changed = description["changed"]
        writer.former_buffer, writer.is_appender, writer.version = description.get("shared", (0, False, -1))
        for other in writers:
            if other is not writer and other.former_buffer == writer.former_buffer != 0:
                writer.buffer, writer.is_shared, other.is_shared = other.buffer, True, True
        if description["content"] is None:
            writer.buffer.refuse(errors.Lost("a write to this file has failed: write it again"))
        return writer


async def truncate(
    view: WrittenView,
    who: Authorizer,
    writers: list[SecretWriter],
    open_file: Callable[[], Awaitable[OpenFile]],
    size: int,
    stored_size: int | None,
) -> None:
    """Resizes the newest of `writers` that the calling process has opened. Without one, it stores a resized
    version at once, unless the size is right: the daemon's successor repeats the request after a crash.
    """
    for writer in reversed(writers):
        if same_process(writer.writing.pid, who.identity.pid or 0):
            writer.resize(size)
            return
    file = await open_file()
    assert isinstance(file, SecretWriter)
    try:
        if size != stored_size:
            file.resize(size)
            await view.store(who, file.writing.name, file.buffer.whole(), file.writing.seen)
    finally:
        file.discard()
        await file.release()
