"""Marks the later changes of an open file, so that all its steps count as one value of the key's history.

A file that may write on also *signs* its changes, in the attribute `writer`. By that the daemon's successor,
or a client's next member, recognises them. A replacement of the value voids the signature.
"""

from collections.abc import Sequence
from typing import Final

from aspenfs.features.kv.tree.attributes import origin_of
from aspenfs.state_machine.history.endings import CONTINUES
from aspenfs.state_machine.merge import apply_edits
from aspenfs.state_machine.types import Edit, Record

WRITER: Final = "writer"
_IDS: Final = 2**31 - 1  # a prime, so that a coarse clock still gives all of them
_SLOW_NS: Final = 10**9 // 2  # a file that is open for longer may be stored by the timer of its draft


class Steps:
    """What one open file has done to its key. `writer` tells it from the key's other open files."""

    __slots__ = ("_former", "_opened_ns", "_origin", "writer")

    def __init__(self, now_ns: int, writer: int = 0) -> None:
        self._opened_ns = now_ns
        self.writer = writer or now_ns % _IDS + 1
        self._origin: int | None = None  # of the value that it has last changed
        self._former: bytes | None = None  # the value before its first change

    def marks(
        self, record: Record, edits: Sequence[Edit], origin: int, now_ns: int, *, appends: bool
    ) -> dict[str, int]:
        """Returns the attributes to send with `edits` of `record`, after which the value has `origin`.

        A version that still has the former bytes is no step, or those would be lost.
        """
        held = origin_of(record)
        # A signature is the writer's id XOR the value's origin, so it fits no value with another origin.
        is_signed = record.attributes.get(WRITER) == self.writer ^ held
        if is_signed or (self._origin == held and record.value != self._former):
            return {CONTINUES: record.mod_revision, WRITER: self.writer ^ origin}
        is_slow = now_ns - self._opened_ns > _SLOW_NS
        if appends or (is_slow and apply_edits(record.value, {}, edits)[0] != record.value):
            return {WRITER: self.writer ^ origin}
        return {}

    def note(self, origin: int, former: bytes | None = None) -> None:
        """Notes a change. `former` is the value that it has replaced, if it had no marks."""
        self._origin = origin
        self._former = former
