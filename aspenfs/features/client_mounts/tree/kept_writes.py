"""A client's copy of its writes to one file, until a member has confirmed their commit. The changes of
attributes that it has sent behind count as writes without bytes.

Without a table of slots, the client also records the states in which those writes may have left the file
(`receipts.py`). A state is named by the file's ctime. An unrecorded state is another host's work, and no
write is replayed over it.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from aspenfs.features.client_mounts.tree.changes import WRITES, written_bytes
from aspenfs.features.client_mounts.tree.link import RemoteCall
from aspenfs.vfs.locks.check import LOCK_CHECK, LockCheck
from aspenfs.vfs.writes import UnsavedWrite

_CALL_BYTES: Final = 1024  # a kept write takes this much memory besides its data


class _State(NamedTuple):
    """The file has all writes before `order`, and with `is_exact` no later one. `base` is its size without
    the appends that were counted here.
    """

    order: int
    base: int
    is_exact: bool


class KeptWrites:
    """The uncommitted writes to one file. `count` is called with each change of the memory that they take."""

    def __init__(self, count: Callable[[int], None]) -> None:
        # Maps a write's order to its call and the bytes appended before it, until it is committed or given
        # up.
        self.calls: dict[int, tuple[RemoteCall, int]] = {}
        self._checks: dict[int, LockCheck] = {}  # the check of each of those writes, by its order
        # Maps a ctime to the state that it names. `before` and `writing` add entries, which displace the
        # oldest ones.
        self._states: dict[int, _State] = {}
        self._count = count
        self._appended = 0
        # These are the orders of the last dropped change and the last truncation.
        self._last_dropped = self.resized_by = 0
        # All writes are appends and none has failed, so the file's size counts them.
        self._only_appends = True

    def add(self, call: RemoteCall) -> None:
        """Keeps the write that the current task has just started."""
        self._checks[call.order] = LOCK_CHECK.get()
        size = written_bytes(call.name, call.arguments)
        appends = _appends(call)
        self.calls[call.order] = call, self._appended
        if appends:
            self._appended += size
        self._only_appends &= appends
        self._count(size + _CALL_BYTES)

    def drop(self, order: int, *, has_landed: bool) -> None:
        """Frees the copy of the change `order`, if there is one, and records that it cannot be repeated."""
        self._last_dropped = max(self._last_dropped, order)
        self._only_appends &= has_landed
        if order in self.calls:
            del self._checks[order]
            call, _ = self.calls.pop(order)
            self._count(-written_bytes(call.name, call.arguments) - _CALL_BYTES)

    def as_unsaved(self, call: RemoteCall) -> UnsavedWrite:
        offset = None if call.arguments.appends else call.arguments.offset
        return UnsavedWrite.of(self._checks[call.order], offset, call.arguments.data)

    def before(self, order: int, ctime: int, size: int) -> None:
        """Records the state of the file after all writes before `order`."""
        if order in self.calls:
            self._note(ctime, _State(order, size - self.calls[order][1], True))

    def writing(self, ctime: int, next_ctime: int) -> None:
        """Records that some of these writes lead from one state to another."""
        if ctime in self._states:
            self._note(next_ctime, self._states[ctime]._replace(is_exact=False))

    def _note(self, ctime: int, state: _State) -> None:
        self._states[ctime] = state
        while len(self._states) > 2 * len(self.calls) + 16:
            del self._states[next(iter(self._states))]

    def unwritten(self, written: Mapping[int, Sequence[int]]) -> list[RemoteCall] | None:
        """Returns the writes to repeat by a table of slots, or None if they would leave a gap or undo a later
        change. `written` is by handle, as in `SlotReport`.
        """
        if any(failed in self.calls for _, failed in written.values()):
            return None
        calls = (call for call, _ in self.calls.values())
        later = [call for call in calls if call.order > written.get(call.arguments.handle, (0,))[0]]
        return None if later and later[0].order < self.resized_by else later

    def missing(self, ctime: int, size: int) -> list[RemoteCall] | None:
        """Returns the writes to repeat on a file in this state, or None if that cannot be known."""
        if (state := self._states.get(ctime)) is None:
            return None
        later = [write for order, write in self.calls.items() if order >= state.order]
        if not state.is_exact and later and later[0][0].order < self._last_dropped:
            return None  # they would undo that change
        if state.is_exact or not any(_appends(call) for call, _ in later):  # these may land twice
            return [call for call, _ in later]
        landed = size - state.base
        if not self._only_appends or landed not in (self._appended, *(before for _, before in later)):
            return None
        return [call for call, before in later if before >= landed]


def _appends(call: RemoteCall) -> bool:
    return call.name in WRITES and call.arguments.appends
