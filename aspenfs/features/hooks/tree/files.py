"""The directory `cluster/hooks/`: a file NAME.toml for each hook, accessible to root and the daemon's user.

A text is checked and committed when its writer closes it. Every other name is a *draft* in this daemon's
memory: an editor's temporary file, or NAME.error, which says why a text was refused. A successor has no
drafts, and after a crash no text that was being written: it may contain a credential, so the ledger has none.
"""

import hashlib
import itertools
import os
import stat
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple, override

from aspenfs import errors
from aspenfs.features.access.core.audit.acts import administering, by_process
from aspenfs.features.access.core.decision import SubjectOfUser, unrestricted
from aspenfs.features.cluster_status.api import SUBDIRECTORY
from aspenfs.features.hooks.core import rows
from aspenfs.features.hooks.core.declaration import FILE_BYTES_MAX, check_name
from aspenfs.features.hooks.core.registry import HookRegistry, HookStart
from aspenfs.formats.text import decode_text
from aspenfs.formats.unfinished_text import decode_start
from aspenfs.vfs.buffer import Buffer
from aspenfs.vfs.mount import Mount
from aspenfs.vfs.records import decode
from aspenfs.vfs.tree import Attr, Caller, OpenFile, SetAttr
from aspenfs.vfs.values.files import DraftFile

DRAFTS_MAX: Final = 2 * rows.HOOKS_MAX  # then the oldest one is dropped
_BYTES_MAX: Final = 4 * FILE_BYTES_MAX  # editors' swap files are larger than a hook
_REPLACEMENT_NS: Final = 60 * 10**9  # a hook's file that returns within this time has only been replaced
_IDLE_CHECK_S: Final = 0.25
_IDLE_CHECKS: Final = 40  # so the removal of a busy hook's file is refused after ten seconds
_SUFFIX: Final = b".toml"
_NO_REPLACE: Final = 1  # RENAME_NOREPLACE of renameat2(2)


@dataclass(frozen=True, slots=True)
class _Text:
    content: bytes
    time_ns: int
    source: Buffer | None = None  # of a draft: the buffer in which a write was refused


def _hook_of(name: bytes) -> str:
    """Returns the name of the hook that a file name stands for, or "" if the file is a draft."""
    is_hook = name.endswith(_SUFFIX) and not name.startswith(b".")
    return name.removesuffix(_SUFFIX).decode(errors="replace") if is_hook else ""


def _note_of(name: bytes) -> bytes:
    """Returns the name of the draft that says why a hook's text was refused."""
    return name.removesuffix(_SUFFIX)[:200] + b".error"


def _digest(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()


def _ids(caller: Caller | None) -> Sequence[int]:
    return () if caller is None else (caller.uid, caller.gid, caller.pid)


class HookFiles:
    """The `Subdirectory` of cluster/ that shows the hooks' declarations."""

    def __init__(
        self,
        registry: HookRegistry,
        time_ns: Callable[[], int],
        sleep: Callable[[float], Awaitable[None]],
        uid: int,
        gid: int,
        mount: Mount | None = None,
        *,
        subjects: SubjectOfUser = unrestricted,
    ) -> None:
        self._registry = registry
        self._store = registry.store
        self._time_ns = time_ns
        self._sleep = sleep
        self._owner = (uid, gid)
        self._mount = mount or Mount()
        self._subjects = subjects
        self._last_inherited = SUBDIRECTORY  # the numbers up to this one are those of earlier daemons
        self._numbers = itertools.count(SUBDIRECTORY + self._mount.ino_offset + 1)
        self._inos: dict[bytes, int] = {}
        self._names: dict[int, bytes] = {}
        self._drafts: dict[bytes, _Text] = {}
        self.edits: list[OpenHookFile] = []
        # By name, when a hook's file was removed and where the hook was then. install(1), tar(1) and git
        # replace a file by removing it first. An entry goes when the file returns, or at a later removal.
        self._removed: dict[str, tuple[int, HookStart]] = {}

    def _find(self, name: bytes) -> _Text | None:
        if record := self._store.get(rows.key(rows.DECLARATION, _hook_of(name))):
            return _Text(record.value, int(record.attributes.get("mtime", 0)))
        # A new file exists from its creation on, before it has a text.
        is_open = any(edit.is_pending and edit.ino == self._inos.get(name) for edit in self.edits)
        return self._drafts.get(name) or (_Text(b"", self._time_ns()) if is_open else None)

    def _text(self, ino: int) -> _Text | None:
        """Returns an inode's text, or None if it is unlinked. Raises Stale if a takeover lost its name."""
        if ino in self._names:
            return self._find(self._names[ino])
        if ino <= self._last_inherited:
            raise errors.Stale(
                f"inode {ino} was a temporary or unlinked file, and was lost when the daemon restarted"
            )
        return None

    def _assign_ino(self, name: bytes) -> int:
        if name not in self._inos:
            self._inos[name] = next(self._numbers)
            self._names[self._inos[name]] = name
        return self._inos[name]

    def _check(self, caller: Caller | None) -> None:
        """Raises AccessDenied unless the caller is root or the daemon's user.

        The modes do not suffice, because the mount options uid= and umask= can change them.
        """
        if caller is not None and caller.uid not in (0, self._owner[0]):
            raise errors.AccessDenied("only root and the daemon's user may access hooks")

    def _audited(self, method: str, hook: str, by: Sequence[int]) -> AbstractContextManager[None]:
        """Records a change as its control method does. `by` has uid, gid and pid, if they are known."""
        uid, gid, pid = by or (*self._owner, 0)
        return administering(by_process(self._subjects(uid, gid), pid), method, {"name": hook})

    # --- reading ---

    async def refresh(self) -> None:
        """Brings the hooks up to date with a barrier, if possible.

        Like all of cluster/, they stay readable without a majority.
        """
        if self._registry.stream.view().leader:
            with suppress(errors.NoQuorum):
                await self._store.barrier()

    def names(self) -> Sequence[bytes]:
        with suppress(errors.Diverged, errors.Corrupt):
            return sorted({*(name.encode() + _SUFFIX for name in self._registry.names()), *self._drafts})
        return ()

    async def lookup(self, name: bytes) -> Attr:
        await self.refresh()
        if self._find(name) is None:
            raise errors.NotFound(name)
        return self.getattr(self._assign_ino(name))

    def getattr(self, ino: int) -> Attr:
        if ino == SUBDIRECTORY:  # the kernel keeps a listing while the directory's time stands still
            return Attr(ino, stat.S_IFDIR | 0o755, 2, *self._owner, 0, 0, 0, *(self._time_ns(),) * 3)
        text = self._text(ino) or _Text(b"", 0)
        size = len(text.content)
        blocks = -(-size // 512)  # rounded up
        times_ns = (text.time_ns,) * 3  # atime, mtime and ctime
        return Attr(ino, stat.S_IFREG | 0o600, 1, *self._owner, 0, size, blocks, *times_ns)

    def open(self, ino: int, flags: int, caller: Caller) -> OpenHookFile:
        self._check(caller)
        if ino == SUBDIRECTORY:
            raise errors.IsADirectory(ino)
        text = self._text(ino)
        content = None if text is None or flags & os.O_TRUNC else text.content
        return OpenHookFile(self, ino, content, flags, by=_ids(caller))

    def forgotten(self, ino: int) -> None:
        """Takes an inode's name from it, so that the next lookup of that name gives a new number."""
        if ino in self._names:
            del self._inos[self._names.pop(ino)]
            self._mount.inode_changed(ino)

    # --- takeover ---

    def describe(self, ino: int) -> bytes | None:
        name = self._names.get(ino, b"")
        return name if _hook_of(name) else None

    def adopt(self, described: Mapping[int, bytes], last_ino: int) -> None:
        self._names = dict(described)
        self._inos = {name: ino for ino, name in described.items()}
        self._last_inherited = max(SUBDIRECTORY + self._mount.ino_offset, last_ino)
        self._numbers = itertools.count(self._last_inherited + 1)

    def reopen(self, ino: int, description: bytes | tuple[Any, ...]) -> OpenFile:
        """Returns a file that was open under the previous daemon.

        An orderly handover passes a tuple with the text. After a crash there is only a reader's digest, and
        the hook must still have that text.
        """
        text = self._text(ino)
        if isinstance(description, tuple):
            record = decode(HookTextRecord, description)
            file = OpenHookFile(self, ino, record.content, record.flags, by=description[len(record) :])
            if record.is_changed:
                file.resize(len(file.buffer))  # which counts as a change
            return file
        if text is None or _digest(text.content) != description:
            raise errors.Lost("the hook has changed since its file was opened")
        return OpenHookFile(self, ino, text.content, os.O_RDONLY)

    # --- changing ---

    def create(self, name: bytes, flags: int, caller: Caller) -> tuple[Attr, OpenFile]:
        self._check(caller)
        if flags & os.O_EXCL and self._find(name):
            raise errors.AlreadyExists(name)
        if hook := _hook_of(name):
            check_name(hook)
        elif name.isdigit():
            # vim's probe. If it fails, vim writes in place and does not move the hook to a backup.
            raise errors.AccessDenied("a hook's file must be named NAME.toml")
        elif name not in self._drafts:
            self._draft(name, b"")
        ino = self._assign_ino(name)
        return self.getattr(ino), self.open(ino, flags, caller)

    def setattr(self, ino: int, wanted: SetAttr, caller: Caller) -> Attr:
        """Ignores a new owner, mode or time, which editors and `cp -p` set.

        It refuses truncate(2). ftruncate(2) does not come here.
        """
        self._check(caller)
        if wanted.size is not None:
            raise errors.NotSupported("cannot resize a hook's file: rewrite the whole file")
        return self.getattr(ino)

    async def unlink(self, name: bytes, caller: Caller | None) -> None:
        self._check(caller)
        if self._drafts.pop(name, None) is None:
            hook = _hook_of(name)
            with self._noting_errors(name), self._audited("hook.remove", hook, _ids(caller)):
                start = await self._remove_when_idle(hook)
            self._drafts.pop(_note_of(name), None)
            self._forget_old_removals()
            self._removed[hook] = self._time_ns(), start
        self.forgotten(self._inos.get(name, 0))

    async def _remove_when_idle(self, hook: str) -> HookStart:
        """Gives a working hook some seconds for its waiting events, as a deploy's own writes cause them."""
        for _ in range(_IDLE_CHECKS):
            with suppress(errors.Busy):
                return await self._registry.remove_if_idle(hook)
            progress = self._registry.progress(hook)
            if progress.paused or progress.failing or progress.dead:
                break
            await self._sleep(_IDLE_CHECK_S)
        return await self._registry.remove_if_idle(hook)

    def _forget_old_removals(self) -> None:
        oldest_ns = self._time_ns() - _REPLACEMENT_NS
        self._removed = {hook: removal for hook, removal in self._removed.items() if removal[0] >= oldest_ns}

    async def rename(self, name: bytes, new_name: bytes, flags: int, caller: Caller | None) -> None:
        self._check(caller)
        if flags & ~_NO_REPLACE:
            raise errors.InvalidArgument("hooks cannot be exchanged")
        if flags and self._find(new_name):
            raise errors.AlreadyExists(new_name)
        if name not in self._drafts:
            raise errors.NotPermitted("a hook cannot be renamed, because its cursor is tied to its name")
        ino = self._assign_ino(name)
        for edit in [edit for edit in self.edits if edit.ino == ino]:
            await edit.commit()
        draft = self._drafts[name]
        content = draft.content if draft.source is None else draft.source.whole_for_rename()
        await self._save(new_name, content, _ids(caller))
        self._drafts.pop(name, None)
        self.forgotten(ino)
        self.forgotten(self._inos.get(new_name, 0))
        self._inos[new_name] = ino
        self._names[ino] = new_name
        self._mount.inode_changed(ino)

    def keep_refused(self, ino: int, buffer: Buffer) -> None:
        """Marks a draft as incomplete after a write to it was refused, so that renaming it fails."""
        if (name := self._names.get(ino, b"")) in self._drafts:
            self._drafts[name] = replace(self._drafts[name], source=buffer)

    async def save(self, ino: int, content: bytes, by: Sequence[int] = (), appended_from: int = 0) -> None:
        """Stores a text. With `appended_from`, only the bytes from there on are appended to the hook."""
        if ino in self._names:  # else it was unlinked
            await self._save(self._names[ino], content, by, appended_from)

    async def _save(self, name: bytes, content: bytes, by: Sequence[int], appended_from: int = 0) -> None:
        if not (hook := _hook_of(name)):
            self._draft(name, content)
            return
        with self._noting_errors(name), self._audited("hook.put", hook, by):
            if appended_from:
                await self._registry.append(hook, decode_text(content[appended_from:]), self._time_ns())
            else:
                self._forget_old_removals()
                _, start = self._removed.get(hook, (0, None))
                await self._registry.declare(hook, decode_text(content), self._time_ns(), start)
                self._removed.pop(hook, None)
        self._drafts.pop(_note_of(name), None)

    async def check_start(self, ino: int, content: bytes) -> None:
        """Raises the error of `save` for an unfinished text, if nothing that follows could prevent it."""
        name = self._names.get(ino, b"")
        if hook := _hook_of(name):
            with self._noting_errors(name):
                await self._registry.check_start(hook, decode_start(content))

    @contextmanager
    def _noting_errors(self, name: bytes) -> Iterator[None]:
        """Writes an error of the block into the draft NAME.error, and raises it again."""
        try:
            yield
        except errors.AspenError as error:
            self._draft(_note_of(name), f"{error}\n".encode())
            raise

    def _draft(self, name: bytes, content: bytes) -> None:
        self._drafts[name] = _Text(content, self._time_ns())
        if len(self._drafts) > DRAFTS_MAX:
            del self._drafts[next(iter(self._drafts))]


class HookTextRecord(NamedTuple):
    """Begins an open file's private description. Its opener's uid, gid and pid follow, if they are known."""

    content: bytes
    flags: int
    pid: int  # only release 0.4.0 reads it
    is_changed: bool


class OpenHookFile(DraftFile):
    """An open file of cluster/hooks/, with its own copy of the text."""

    explains_errors = True

    def __init__(
        self,
        files: HookFiles,
        ino: int,
        content: bytes | None,
        flags: int,
        *,
        by: Sequence[int] = (),
    ) -> None:
        self._files = files
        self.ino = ino
        self._by = by
        self._writes = flags & os.O_ACCMODE != os.O_RDONLY
        self._stored = content if flags & os.O_APPEND else None  # an appender does not store this part again
        too_large = f"the file of a hook may have at most {FILE_BYTES_MAX} bytes"
        buffer = Buffer(content or b"", _BYTES_MAX, too_large)
        super().__init__(buffer, is_changed=self._writes and content is None)
        files.edits.append(self)

    @property
    def is_pending(self) -> bool:
        """Whether this file's copy of the text has changes that are not saved yet."""
        return self._is_changed

    @override
    def describe(self) -> bytes | None:
        return None if self._writes else _digest(self.buffer.whole())

    @override
    def describe_privately(self) -> tuple[Any, ...] | None:
        if not self.buffer.is_whole:
            return None
        flags = os.O_RDWR if self._writes else os.O_RDONLY
        return *HookTextRecord(self.buffer.whole(), flags, 0, self._is_changed), *self._by

    @override
    async def check_appended(self) -> None:
        await self._files.check_start(self.ino, self.buffer.whole())

    @override
    async def store(self, content: bytes) -> None:
        appended_from = 0
        if self._stored and content.startswith(self._stored):
            appended_from = len(self._stored)
        await self._files.save(self.ino, content, self._by, appended_from)
        self._stored = content if appended_from else None

    @override
    async def commit(self) -> None:
        await self.flush()
        await super().commit()

    @override
    async def flush(self, thread: int = 0) -> None:
        if not self.buffer.is_whole:
            self._files.keep_refused(self.ino, self.buffer)

    @override
    async def release(self) -> None:
        self._files.edits.remove(self)
        with suppress(errors.AspenError):  # nobody is left to get it; NAME.error has it
            await self.commit()
