"""Files in a topic's tmp/. A rename into new/ publishes one as a single message, as in a maildir.

Unlike close(2), a rename reports its error to a shell, and a killed writer makes none. Drafts are in the
memory of this daemon only.
"""

from itertools import count
from typing import Final

from aspenfs import errors
from aspenfs.events.topics import model
from aspenfs.limits import MIB
from aspenfs.seams import Clock
from aspenfs.vfs.tree import Caller, OpenFile

UNPUBLISHED_BYTES_MAX: Final = 256 * MIB  # of one mount: drafts and unfinished lines
DRAFTS_MAX: Final = 1_024
IDLE_NS_MAX: Final = 3_600 * 10**9


class Budget:
    """Every change of the size of a buffer goes through it."""

    def __init__(self) -> None:
        self._left = UNPUBLISHED_BYTES_MAX

    def resize(self, buffer: bytearray, size: int) -> None:
        growth = size - len(buffer)
        if size > model.PAYLOAD_BYTES_MAX:
            raise model.too_large()
        if growth > self._left:
            raise errors.NoSpace("too many bytes wait to be published: remove files in topics/*/tmp/")
        self._left -= growth
        del buffer[size:]
        buffer += bytes(max(growth, 0))

    def write(self, buffer: bytearray, offset: int, data: bytes) -> None:
        self.resize(buffer, max(len(buffer), offset + len(data)))
        buffer[offset : offset + len(data)] = data


class Draft:
    def __init__(self, serial: int, caller: Caller, budget: Budget, clock: Clock) -> None:
        self.serial, self.owner, self._budget, self._clock = serial, (caller.uid, caller.gid), budget, clock
        self.content = bytearray()
        self.is_incomplete = self._is_gone = False
        self.written_ns = clock.time_ns()

    def check(self) -> None:
        if self._is_gone:
            raise errors.Stale("the file was published or removed")

    def write(self, offset: int, data: bytes) -> None:
        self.check()
        self.written_ns = self._clock.time_ns()
        try:
            self._budget.write(self.content, offset, data)
        except errors.AspenError:
            self.is_incomplete = True
            raise

    def truncate(self, size: int) -> None:
        self.write(size, b"")
        self._budget.resize(self.content, size)
        self.is_incomplete &= bool(size)

    def discard(self) -> None:
        self._budget.resize(self.content, 0)
        self._is_gone = True


class DraftFile(OpenFile):
    direct_io = True

    def __init__(self, draft: Draft) -> None:
        self._draft = draft

    async def read(self, offset: int, size: int) -> bytes:
        self._draft.check()
        return bytes(self._draft.content[offset : offset + size])

    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        self._draft.write(len(self._draft.content) if self.appends else offset, data)
        return len(data)


class Drafts:
    def __init__(self, budget: Budget, clock: Clock) -> None:
        self._budget, self._clock, self._serials = budget, clock, count(1)
        self._named: dict[tuple[int, bytes], Draft] = {}  # by the id of the topic, and name

    def names(self, topic_id: int) -> list[bytes]:
        return [name for topic, name in self._named if topic == topic_id]

    def named(self, topic_id: int, name: bytes) -> Draft:
        if (topic_id, name) not in self._named:
            raise errors.NotFound(name)
        return self._named[topic_id, name]

    def numbered(self, serial: int) -> Draft:
        for draft in self._named.values():
            if draft.serial == serial:
                return draft
        raise errors.NotFound("the file was published or removed")

    def create(self, topic_id: int, name: bytes, caller: Caller) -> Draft:
        if (topic_id, name) in self._named:
            raise errors.AlreadyExists(name)
        if len(self._named) >= DRAFTS_MAX:
            raise errors.NoSpace(f"{DRAFTS_MAX} files wait in topics/*/tmp/: remove some")
        draft = self._named[topic_id, name] = Draft(next(self._serials), caller, self._budget, self._clock)
        return draft

    def remove(self, topic_id: int, name: bytes) -> None:
        if draft := self._named.pop((topic_id, name), None):
            draft.discard()

    def expire(self) -> None:
        oldest_ns = self._clock.time_ns() - IDLE_NS_MAX
        for key in [key for key, draft in self._named.items() if draft.written_ns < oldest_ns]:
            self.remove(*key)
