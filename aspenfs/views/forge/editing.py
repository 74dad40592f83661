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
from aspenfs.vfs.tree import Attr, Caller, SetAttr
from aspenfs.views.buffer import Buffer, BufferedFile
from aspenfs.views.forge.fields import Field
from aspenfs.views.forge.shown import UNCACHED, Shown, View
from aspenfs.views.secrets.places import same_process

_OWN: Final = "own"  # the key of an open file's base


class CountedFile(BufferedFile):
    """An open file that counts for its user's limit."""

    def __init__(self, view: View, uid: int, buffer: Buffer, *, is_changed: bool = False) -> None:
        super().__init__(buffer, is_changed=is_changed)
        self.view, self.uid = view, uid
        view.workspace.opened(uid)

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
            own[-1].resize(wanted.size)
            return
        await self.enter(caller)
        edit = await self.open(os.O_WRONLY, caller)
        try:
            edit.resize(wanted.size)
            await edit.commit()
        finally:
            await edit.release()


class Edit(CountedFile):
    """An open `FieldFile`."""

    def __init__(self, file: FieldFile, flags: int, caller: Caller, bases: dict[Hashable, str]) -> None:
        field = file.field
        self.writes = self.needs_flush = flags & os.O_ACCMODE != os.O_RDONLY
        self._file, self._who, self._pid, self._bases = file, file.view.who(caller), caller.pid, bases
        bases.setdefault(_OWN, field.base())
        truncates = self.writes and bool(flags & os.O_TRUNC)
        self._is_released = False
        self._line: str | None = None  # the one that was stored last
        content = b"" if truncates else field.read().encode()
        self._only_appends = bool(flags & os.O_APPEND) and not (truncates or field.is_line)
        self._stored_bytes = len(content)
        super().__init__(file.view, caller.uid, Buffer(content, field.bytes_max), is_changed=truncates)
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
            self.buffer.resize(0)
            self._line = None
        with self.view.explaining(self.uid):
            try:
                await super().write(offset, data)
                _check_start_of_text(self.buffer.whole())
                if is_line:
                    await self.commit()
            except errors.AspenError as error:
                self.buffer.refuse(error)
                raise
        return len(data)

    def resize(self, size: int) -> None:
        super().resize(size)
        self._only_appends = False

    async def commit(self) -> None:
        if self.buffer or self._file.field.may_be_empty:
            await super().commit()

    async def store(self, content: bytes) -> None:
        field = self._file.field
        with self.view.changing(self.uid):
            for _ in attempts("the text"):
                try:
                    return await self._store_once(content)
                except errors.Stale:
                    if not content and not field.read():
                        return  # see `settle`
                    if not self._only_appends:
                        raise
                    # `>>` relies on no former text, and a shell would drop the refusal.
                    theirs = field.read().encode()
                    content = theirs + self.buffer.whole()[self._stored_bytes :]
                    self.buffer.resize(0)
                    self.buffer.append(content)
                    self._bases[_OWN], self._stored_bytes = field.base(), len(theirs)

    async def _store_once(self, content: bytes) -> None:
        field, text = self._file.field, text_of(content)
        if text.strip() != self._line:  # a newline that comes by itself repeats no command
            self._bases[_OWN] = await field.store(self._who, text, self.base)
            self._line, self._stored_bytes = text.strip() if field.is_line else None, len(content)

    async def flush(self, thread: int = 0) -> None:
        """A shell closes a copy of the descriptor before it writes, and each child closes its own."""
        if self.buffer and same_process(thread, self._pid):
            await self.commit()

    async def settle(self) -> None:
        """Before another open: close(2) does not wait for `release`, which commits an emptied text."""
        field = self._file.field
        is_emptied = self.writes and self.buffer.is_whole and not self.buffer
        if self._is_released and is_emptied and field.may_be_empty:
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
