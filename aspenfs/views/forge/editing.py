"""A field as a file, and the moment at which its new text is committed (docs/design/forge-files.md).

Each open file has its own copy of the text, so writers never mix and readers never see half a change.
"""

import os
import stat
from collections.abc import Hashable
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.forge.plan import attempts
from aspenfs.secrets.age.keys import text_of
from aspenfs.vfs.tree import Attr, Caller, OpenFile, SetAttr
from aspenfs.views.forge.fields import Field
from aspenfs.views.forge.shown import UNCACHED, Shown, View
from aspenfs.views.secrets.places import same_process

_OWN: Final = "own"  # the key of an open file's base


def resize(content: bytearray, size: int, bytes_max: int) -> None:
    if size > bytes_max:
        raise errors.TooLarge(f"this file has {bytes_max} bytes at most")
    content[size:] = bytes(max(0, size - len(content)))


class Buffer(OpenFile):
    """An open file whose bytes are in memory."""

    direct_io = True
    keep_cache = False
    needs_flush = True

    def __init__(self, view: View, uid: int, content: bytearray, bytes_max: int) -> None:
        self.view, self.uid, self.content, self.bytes_max = view, uid, content, bytes_max
        view.workspace.opened(uid)

    async def read(self, offset: int, size: int) -> bytes:
        return bytes(self.content[offset : offset + size])

    def put(self, offset: int, data: bytes) -> None:
        start = len(self.content) if self.appends else offset
        resize(self.content, max(len(self.content), start + len(data)), self.bytes_max)
        self.content[start : start + len(data)] = data

    async def release(self) -> None:
        self.view.workspace.closed(self.uid)


class FieldFile(Shown):
    """Its mode admits everybody, because all users share the inode; `open` checks the policy."""

    mode = stat.S_IFREG | 0o666
    kept = UNCACHED
    is_live = True

    def __init__(
        self, field: Field, key: Hashable, time_ns: int, swap: Hashable, owner: tuple[int, int] = (0, 0)
    ) -> None:
        """`swap`: the place of the draft that vim keeps while it edits this file."""
        super().__init__(field.view, key, time_ns)
        self.field, self._swap, self.owner = field, swap, owner
        self.edits: list[Edit] = []
        self._digest: int | None = None

    @property
    def size(self) -> int:
        return len(self.field.read().encode())

    def attr(self, ino: int) -> Attr:
        # Editors warn when the time has changed, so it follows this text and not the whole issue.
        digest = hash(self.field.read())
        if self._digest not in (None, digest):
            self.time_ns = self.view.area.forge.clock.time_ns()
        self._digest = digest
        return super().attr(ino)

    def base_for(self, caller: Caller) -> str:
        """That of the text which the process has open, as `sed -i` has; else that of now."""
        return next((edit.base for edit in self.edits if edit.is_of(caller)), self.field.base())

    async def open(self, flags: int, caller: Caller) -> "Edit":
        for edit in list(self.edits):
            await edit.settle()
        with self.view.explaining(caller.uid):
            if flags & os.O_ACCMODE != os.O_RDONLY:
                self.field.check(self.view.who(caller))
            return Edit(self, flags, caller, self._bases(caller))

    def _bases(self, caller: Caller) -> dict[Hashable, str]:
        """Where an open file keeps its base. Each `:w` of one run of vim saves the same new comment."""
        swap = self.view.workspace.draft(caller.uid, self._swap) if self.field.is_new else None
        return swap.bases if swap is not None and swap.pid == caller.pid else {}

    async def setattr(self, wanted: SetAttr, caller: Caller) -> None:
        """Owner, mode and times are ignored: editors and `cp -p` set them."""
        if wanted.size is None:
            return
        if own := [edit for edit in self.edits if edit.writes and edit.is_of(caller)]:
            own[-1].truncate(wanted.size)
            return
        await self.enter(caller)
        edit = await self.open(os.O_WRONLY, caller)
        try:
            edit.truncate(wanted.size)
            await edit.commit()
        finally:
            await edit.release()


class Edit(Buffer):
    """An open `FieldFile`."""

    def __init__(self, file: FieldFile, flags: int, caller: Caller, bases: dict[Hashable, str]) -> None:
        field = file.field
        self.writes = self.needs_flush = flags & os.O_ACCMODE != os.O_RDONLY
        self._file, self._who, self._pid, self._bases = file, file.view.who(caller), caller.pid, bases
        bases.setdefault(_OWN, field.base())
        self._is_changed = self.writes and bool(flags & os.O_TRUNC)
        self._is_released = False
        self._refusal: errors.AspenError | None = None  # of a write: the text has a gap
        self._line: str | None = None  # the one that was stored last
        content = b"" if self._is_changed else field.read().encode()
        self._only_appends = bool(flags & os.O_APPEND) and not (self._is_changed or field.is_line)
        self._stored_bytes = len(content)
        super().__init__(file.view, caller.uid, bytearray(content), field.bytes_max)
        file.edits.append(self)

    @property
    def base(self) -> str:
        return self._bases[_OWN]

    def is_of(self, caller: Caller) -> bool:
        return not self._is_released and caller.uid == self.uid and same_process(caller.pid, self._pid)

    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        is_line = self._file.field.is_line
        if is_line and not offset and not self.appends:
            self.content.clear()
            self._refusal = self._line = None
        with self.view.explaining(self.uid):
            if self._refusal is not None:
                raise self._refusal
            try:
                self.put(offset, data)
                _check_start_of_text(bytes(self.content))
                self._is_changed = True
                if is_line:
                    await self.commit()
            except errors.AspenError as error:
                self._refusal = error
                raise
        return len(data)

    def truncate(self, size: int) -> None:
        resize(self.content, size, self.bytes_max)
        self._is_changed, self._only_appends = True, False

    async def commit(self) -> None:
        field = self._file.field
        if not self._is_changed or self._refusal or not (self.content or field.may_be_empty):
            return
        self._is_changed = False
        with self.view.changing(self.uid):
            for _ in attempts("the text"):
                try:
                    return await self._store()
                except errors.Stale:
                    if not self.content and not field.read():
                        return  # see `settle`
                    if not self._only_appends:
                        raise
                    # `>>` relies on no former text, and a shell would drop the refusal.
                    self._bases[_OWN], theirs = field.base(), field.read().encode()
                    self.content[: self._stored_bytes] = theirs
                    self._stored_bytes = len(theirs)

    async def _store(self) -> None:
        field, text, size = self._file.field, text_of(bytes(self.content)), len(self.content)
        if text.strip() != self._line:  # a newline that comes by itself repeats no command
            self._bases[_OWN] = await field.store(self._who, text, self.base)
            self._line, self._stored_bytes = text.strip() if field.is_line else None, size

    async def flush(self, thread: int = 0) -> None:
        """A shell closes a copy of the descriptor before it writes, and each child closes its own."""
        if self.content and same_process(thread, self._pid):
            await self.commit()

    async def sync(self, data_only: bool) -> None:
        await self.commit()

    async def settle(self) -> None:
        """Before another open: close(2) does not wait for `release`, which commits an emptied text."""
        field = self._file.field
        if self._is_released and self.writes and field.may_be_empty and not self.content:
            with suppress(errors.AspenError):  # Stale: `release` was faster
                await field.store(self._who, "", self.base)

    async def release(self) -> None:
        self._is_released = True
        try:
            with suppress(errors.AspenError):  # nobody is left to get it; the file `error` has it
                await self.commit()
        finally:
            self._file.edits.remove(self)
            await super().release()


def _check_start_of_text(data: bytes) -> None:
    """InvalidArgument, while write(2) can still report it. The last character may be incomplete."""
    for rest in (b"", b"\x80", b"\x80\x80", b"\xa0\x80", b"\x80\x80\x80", b"\x90\x80\x80", b"\xdc\xdc"):
        with suppress(errors.InvalidArgument):
            if "\0" not in text_of(data + rest):
                return
    raise errors.InvalidArgument("this is no text in UTF-8: convert it with iconv(1)")
