"""Files that are open for reading, and how they go on under the daemon's successor.

The ledger must hold no value. So it gets the opener, the version, and a digest of the content under a key
that only an unsealed node has. The successor reads the file again as that user, so the seal, the policies and
the audit trail apply, and serves it if the digest is the same. A handover also passes the content on, in case
that version is gone by then.
"""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, override

from aspenfs import errors
from aspenfs.features.access.core.audit.records import AuditRecord
from aspenfs.vfs.bytes_file import FrozenFile
from aspenfs.vfs.values.files import Value, ValueFile


class ReaderRecord(NamedTuple):
    """The ledger's description of a file that is open for reading. `version` is 0 if none applies."""

    uid: int
    gid: int
    pid: int
    version: int
    digest: bytes


class PrivateReaderRecord(NamedTuple):
    record: Any  # `ReaderRecord`
    content: bytes | None


class Repetition(NamedTuple):
    """What another open of a file needs: its audit record, and a function that decrypts its content."""

    access: AuditRecord
    content: Callable[[], bytes]


class VersionFile(FrozenFile):
    """The content of one version of a KV secret, or of one of its fields. It has a `repetition` if only a
    commit, or other groups of its user, can give the next open another result.
    """

    def __init__(self, content: bytes, version: int, repetition: Repetition | None = None) -> None:
        super().__init__(content)
        self.version = version
        self.repetition = repetition


class Reader(FrozenFile, ValueFile):
    """A file that this daemon has opened for reading."""

    def __init__(self, content: bytes, record: ReaderRecord | bytes) -> None:
        """`record` is the content itself if that is public."""
        super().__init__(content)
        self._record = record

    @override
    def describe(self) -> ReaderRecord | bytes:
        return self._record

    @override
    def describe_privately(self) -> PrivateReaderRecord | None:
        return None if isinstance(self._record, bytes) else PrivateReaderRecord(self._record, self.content)

    @property
    def record(self) -> ReaderRecord | None:
        return None if isinstance(self._record, bytes) else self._record

    def go_on(self, record: ReaderRecord, content: bytes) -> None:
        self._record = record
        self.content = content

    @override
    async def load(self) -> Value:
        return Value(self.content)


class InheritedReader(ValueFile):
    """A file that an earlier daemon has opened for reading. `load` returns its content and the digest now."""

    def __init__(
        self,
        record: ReaderRecord,
        load: Callable[[], Awaitable[tuple[bytes, bytes]]],
        kept: bytes | None = None,
    ) -> None:
        self._record = record
        self._load = load
        self._kept = kept  # the content from a handover, in case its version is gone
        self._content: bytes | None = None

    @override
    def describe(self) -> ReaderRecord:
        return self._record

    @override
    def describe_privately(self) -> PrivateReaderRecord:
        return PrivateReaderRecord(self._record, self._kept if self._content is None else self._content)

    @property
    def record(self) -> ReaderRecord:
        return self._record

    def go_on(self, record: ReaderRecord, content: bytes) -> None:
        self._record = record
        self._content = content

    @override
    async def read(self, offset: int, size: int) -> bytes:
        return (await self.load()).content[offset : offset + size]

    @override
    async def load(self) -> Value:
        """Returns the content, which the first call reads again as the opener.

        Raises Sealed until the node is unsealed, and Lost if the user cannot read that content any more.
        """
        if self._content is None:
            try:
                content, digest = await self._load()
            except errors.NotFound:
                content = b""
                digest = b""
            except (errors.AccessDenied, errors.InvalidArgument) as error:
                raise errors.Lost(f"this open file cannot be read again: {error}") from None
            self._content = content if digest == self._record.digest else self._kept
            if self._content is None:
                raise errors.Lost("the content of this open file is gone: open it again")
        return Value(self._content)
