"""The open files that a tree returns for a whole value. They load and store; the mount decides when.

For `echo x > kv/a`, the tree's `KeyFile` sees no truncation and no write, only one call of `store`.
"""

from typing import Any, Final, NamedTuple, Protocol, override

from aspenfs import errors
from aspenfs.vfs.buffer import BufferedFile
from aspenfs.vfs.tree import Caller, OpenFile, SetAttr
from aspenfs.vfs.values.draft_buffer import Span

# Among the flags of an open with O_TRUNC or O_CREAT: the caller keeps a draft, so the tree neither empties
# nor creates the key yet. For reading a secret: the caller gets the draft of its user. Linux does not use
# this bit.
O_DRAFT: Final = 1 << 30
# A member adds this flag when a client goes on with a key that it had open, which may be unlinked by now.
O_RESUMED: Final = 1 << 29
NO_ATTRIBUTES: Final = SetAttr()


class Value(NamedTuple):
    """The content of a file. `is_edit` means that its last change was a write in place. Versions of a key
    with the same `origin` differ only by such writes; 0 is unknown.
    """

    content: bytes
    is_edit: bool = False
    origin: int = 0


class KeyChange(NamedTuple):
    """A key's draft, as it is applied to the newest value: that is cut to `kept` bytes unless this is None,
    gets `spans`, and then `attributes`, which may have a size.

    With `unless_since_ns`, an earlier mtime of the key, the value stays if it has been replaced since. `user`
    is from `KeyFile.check_attributes`.
    """

    kept: int | None
    spans: tuple[Span, ...]
    attributes: SetAttr = NO_ATTRIBUTES
    unless_since_ns: int | None = None
    user: Any = None

    @property
    def is_replacement(self) -> bool:
        return self.kept == 0


class Draft(Protocol):
    """The bytes that one open file will store as a whole."""

    @property
    def draft_size(self) -> int | None:
        """The size of what `commit` would store, or None if there is nothing to store."""

    async def read(self, offset: int, size: int) -> bytes: ...
    async def write(self, offset: int, data: bytes) -> int: ...
    async def truncate(self, size: int) -> None: ...
    async def commit(self) -> None: ...
    def discard(self) -> None: ...


class ValueFile(OpenFile):
    """An open file whose content is one value. If it is open for writing, it is a `KeyFile` or a `Draft`."""

    explains_errors = False  # its tree has a file that says why a draft was refused; the status leaves it out
    is_request = False  # fsync(2) does not store it, since more of it may follow

    @property
    def label(self) -> str:
        """Its name for the log, if the log may have that."""
        return ""

    @property
    def own_size(self) -> int:
        """The size of a secret's copy that this file has for writing, whether it is stored or not."""
        return 0

    @property
    def is_removed(self) -> bool:
        """Whether it writes a secret that was removed or replaced. A successor has the same inode."""
        return False

    async def load(self) -> Value:
        """Returns the value that this open file reads. For a `KeyFile` that is the newest one."""
        raise NotImplementedError

    def is_unchanged(self) -> bool:
        """Whether `load` has certainly had one result ever since this object was made."""
        return False

    async def check_write(self) -> None:
        """Raises the error that storing would give now, as far as that is known without the content."""

    def discard(self) -> None:
        """Drops what it has not stored, so that `release` stores nothing."""


class KeyFile(ValueFile):
    """An open key. Its `write` is an edit in place, and the mount keeps its drafts (`key_draft.py`)."""

    def identify(self, writer: int) -> None:
        """Gives a client's file a number of 31 bits that it has at every member, for the key's history."""

    async def replace(self, content: bytes, unless_since_ns: int | None) -> None:
        """Stores a whole value as one revision. With `unless_since_ns`, an earlier mtime of the key, it does
        nothing if the key has been replaced since.
        """
        await self.store(KeyChange(kept=0, spans=((0, content),), unless_since_ns=unless_since_ns))

    async def store(self, change: KeyChange) -> None:
        """Stores a draft as one revision."""
        raise NotImplementedError

    async def check_attributes(self, wanted: SetAttr, caller: Caller) -> tuple[SetAttr, Any] | None:
        """Raises the error of a setattr that is to be stored with a draft. Returns the allowed change and the
        `user` for `KeyChange`, or None if `store` cannot set attributes.
        """
        return None


class DraftFile(BufferedFile, ValueFile):
    """An open file with its own copy of a value, which is its `Draft`. A subclass implements `store`."""

    @property
    def draft_size(self) -> int | None:
        return len(self.buffer) if self._is_changed and self.buffer.is_whole else None

    @property
    @override
    def own_size(self) -> int:
        return len(self.buffer)

    @override
    async def load(self) -> Value:
        return Value(self.buffer.read(0, len(self.buffer)))

    async def truncate(self, size: int) -> None:
        self.resize(size)

    @override
    def discard(self) -> None:
        self._is_changed = False

    @override
    async def commit(self) -> None:
        """Stores the draft, if there is one. After a failure the buffer refuses everything until it is
        emptied, so no fsync(2) succeeds.
        """
        if self.draft_size is None:
            return
        try:
            await super().commit()
        except BaseException as error:
            self._is_changed = True  # if it was cancelled, the daemon's successor stores it
            if isinstance(error, errors.AspenError):
                self.buffer.refuse(error)
            raise
