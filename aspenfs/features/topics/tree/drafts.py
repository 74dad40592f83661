"""Drafts: the files in a topic's tmp/. A rename into new/ publishes one as a single message, as in a maildir.

Unlike close(2), a rename reports its error to a shell, and a killed writer makes none. Drafts are in the
memory of this daemon, which hands them over at a restart. After a crash the successor has only their names,
as drafts that give EIO until they are truncated: otherwise `>>` would begin a new one, and the rest of a
message would pass for a message.
"""

from collections.abc import Mapping
from itertools import count
from typing import Any, Final, override

from aspenfs import errors
from aspenfs.features.topics.core import model
from aspenfs.features.topics.tree.publisher import FailedWrite, FilePublisher
from aspenfs.limits import MIB
from aspenfs.seams import Clock
from aspenfs.vfs.buffer import Buffer, BufferedFile
from aspenfs.vfs.records import UnpublishedMessage
from aspenfs.vfs.tree import Caller

UNPUBLISHED_BYTES_MAX: Final = 256 * MIB  # of one mount: drafts and unfinished lines
DRAFTS_MAX: Final = 1_024
IDLE_NS_MAX: Final = 3_600 * 10**9


class UnpublishedBudget:
    """The memory limit that all unpublished buffers of one mount share. Empty a buffer before dropping it, to
    return its share.
    """

    def __init__(self) -> None:
        self._left = UNPUBLISHED_BYTES_MAX

    def new_buffer(self) -> Buffer:
        return Buffer(b"", model.PAYLOAD_BYTES_MAX, str(model.too_large()), self._reserve)

    def _reserve(self, growth: int) -> None:
        if growth > self._left:
            raise errors.NoSpace(
                f"too much data is waiting to be published (limit {UNPUBLISHED_BYTES_MAX} bytes): "
                "remove files in topics/*/tmp/"
            )
        self._left -= growth


class MessageDraft:
    def __init__(self, serial: int, owner: tuple[int, int], budget: UnpublishedBudget, clock: Clock) -> None:
        self.serial = serial
        self.owner = owner
        self._clock = clock
        self.buffer = budget.new_buffer()
        self.publisher = FilePublisher()
        self._is_gone = self.is_lost = False
        self.written_ns = clock.time_ns()
        self.idle_since_ns = clock.monotonic_ns()  # a jump of the wall clock must not expire it

    def check(self) -> None:
        if self._is_gone:
            raise errors.Stale("the file was published or removed")
        if self.is_lost:
            raise errors.Lost("the file was lost when the daemon restarted: write it again")

    def before_change(self) -> None:
        self.check()
        self.written_ns = self._clock.time_ns()
        self.idle_since_ns = self._clock.monotonic_ns()

    def truncate(self, size: int) -> None:
        self.is_lost &= size > 0  # a lost draft that is emptied can be written again
        self.before_change()
        self.buffer.resize(size)

    def discard(self) -> None:
        self.buffer.resize(0)
        self._is_gone = True


class MessageDraftFile(BufferedFile):
    needs_flush = False

    def __init__(self, draft: MessageDraft) -> None:
        super().__init__(draft.buffer)
        self._draft = draft

    @override
    def describe_privately(self) -> tuple[()]:
        return ()  # the inode names the draft

    @override
    async def read(self, offset: int, size: int) -> bytes:
        self._draft.check()
        return await super().read(offset, size)

    @override
    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        self._draft.before_change()
        return await super().write(offset, data)


class MessageDrafts:
    def __init__(
        self, budget: UnpublishedBudget, clock: Clock, records: dict[tuple[int, bytes], UnpublishedMessage]
    ) -> None:
        """`records` is a table of the ledger."""
        self._records = records
        self._budget = budget
        self._clock = clock
        self._serials = count(1)
        self._named: dict[tuple[int, bytes], MessageDraft] = {}  # by the id of the topic, and name

    def adopt(self, last_serial: int) -> None:
        """Takes over the names of the previous daemon's drafts. New serials are above `last_serial`."""
        for key, (serial, uid, gid) in self._records.items():
            draft = self._named[key] = MessageDraft(serial, (uid, gid), self._budget, self._clock)
            draft.is_lost = True
            last_serial = max(last_serial, serial)
        self._serials = count(last_serial + 1)

    def hand_over(self) -> dict[int, Any]:
        """Returns the drafts that are complete so far, by their serials."""
        return {
            draft.serial: (draft.buffer.whole(), draft.written_ns, draft.publisher.failed)
            for draft in self._named.values()
            if draft.buffer.is_whole and not draft.is_lost
        }

    def inherit(self, left: Mapping[int, Any]) -> None:
        """Fills the adopted drafts with the result of `hand_over`."""
        for draft in self._named.values():
            if draft.serial in left:
                content, draft.written_ns, failed = left[draft.serial]
                draft.buffer.append(content)
                draft.is_lost = False
                draft.publisher = FilePublisher(failed and FailedWrite(*failed))

    def reopen(self, serial: int) -> MessageDraftFile:
        """Returns an inherited open file. That of a published or removed draft can still be closed."""
        try:
            draft = self.numbered(serial)
        except errors.NotFound:
            draft = MessageDraft(serial, (0, 0), self._budget, self._clock)
            draft.discard()
        return MessageDraftFile(draft)

    def names(self, topic_id: int) -> list[bytes]:
        return [name for topic, name in self._named if topic == topic_id]

    def named(self, topic_id: int, name: bytes) -> MessageDraft:
        if (topic_id, name) not in self._named:
            raise errors.NotFound(name)
        return self._named[topic_id, name]

    def numbered(self, serial: int) -> MessageDraft:
        for draft in self._named.values():
            if draft.serial == serial:
                return draft
        raise errors.NotFound("the file was published or removed")

    def create(self, topic_id: int, name: bytes, caller: Caller) -> MessageDraft:
        if (topic_id, name) in self._named:
            raise errors.AlreadyExists(name)
        if len(self._named) >= DRAFTS_MAX:
            raise errors.NoSpace(f"topics/*/tmp/ has reached the limit of {DRAFTS_MAX} files: remove some")
        draft = self._named[topic_id, name] = MessageDraft(
            next(self._serials), (caller.uid, caller.gid), self._budget, self._clock
        )
        self._records[topic_id, name] = UnpublishedMessage(draft.serial, *draft.owner)
        return draft

    def remove(self, topic_id: int, name: bytes) -> None:
        if draft := self._named.pop((topic_id, name), None):
            del self._records[topic_id, name]
            draft.discard()

    def expire(self) -> None:
        oldest_ns = self._clock.monotonic_ns() - IDLE_NS_MAX
        for key in [key for key, draft in self._named.items() if draft.idle_since_ns < oldest_ns]:
            self.remove(*key)
