"""What one mount keeps in memory for people who edit issues, patches and policies as files."""

from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Final, TypeVar, cast
from weakref import WeakKeyDictionary, WeakValueDictionary

from aspenfs import errors
from aspenfs.forge.forge import Forge
from aspenfs.limits import MIB
from aspenfs.views.buffer import Buffer
from aspenfs.views.forge.nodes import Node

DRAFTS_MAX: Final = 32  # of one user; then the oldest one goes
DRAFT_BYTES_MAX: Final = MIB
OPEN_FILES_MAX: Final = 256  # of one user: each has its text in memory
HELD_BYTES_MAX: Final = 256 * MIB  # of one user's open diffs and blames
REFUSALS_MAX: Final = 1_000
SomeNode = TypeVar("SomeNode", bound=Node)


@dataclass(eq=False, slots=True)
class Draft:
    """A temporary file. `bases`: those of the fields beside it when it was made, by their files' keys."""

    uid: int
    gid: int
    pid: int
    time_ns: int
    bases: dict[Hashable, str]
    buffer: Buffer = field(default_factory=lambda: Buffer(b"", DRAFT_BYTES_MAX))
    is_saved: bool = False  # it was renamed onto a field


class Workspace:
    def __init__(self) -> None:
        self._drafts: dict[int, dict[Hashable, Draft]] = {}
        self._refusals: dict[tuple[bytes, int], str] = {}
        self._nodes = WeakValueDictionary[Hashable, Node]()
        self._open = Counter[int]()
        self._held_bytes = Counter[int]()

    def shared(self, node: SomeNode) -> SomeNode:
        """The node in use with the same key, if there is one: a lookup makes a new one, without state."""
        return cast(SomeNode, self._nodes.setdefault(node.key, node))

    def opened(self, uid: int) -> None:
        if self._open[uid] >= OPEN_FILES_MAX:
            raise errors.Overloaded(f"you have {OPEN_FILES_MAX} editable files open: close some")
        self._open[uid] += 1

    def closed(self, uid: int) -> None:
        self._open[uid] -= 1

    def hold(self, uid: int, size: int) -> None:
        """A negative size gives bytes back."""
        if self._held_bytes[uid] + size > HELD_BYTES_MAX:
            raise errors.Overloaded(f"you have {HELD_BYTES_MAX // MIB} MiB of diffs open: close some")
        self._held_bytes[uid] += size

    def draft(self, uid: int, place: Hashable) -> Draft | None:
        return self._drafts.get(uid, {}).get(place)

    def keep_draft(self, place: Hashable, draft: Draft) -> None:
        drafts = self._drafts.setdefault(draft.uid, {})
        drafts[place] = draft
        if len(drafts) > DRAFTS_MAX:
            del drafts[next(iter(drafts))]

    def drop_draft(self, uid: int, place: Hashable) -> Draft | None:
        return self._drafts.get(uid, {}).pop(place, None)

    def refusal(self, repository: bytes, uid: int) -> str:
        return self._refusals.get((repository, uid), "")

    def note_refusal(self, repository: bytes, uid: int, reason: str) -> None:
        self._refusals.pop((repository, uid), None)
        self._refusals[repository, uid] = reason
        if len(self._refusals) > REFUSALS_MAX:
            del self._refusals[next(iter(self._refusals))]


_workspaces: Final = WeakKeyDictionary[Forge, Workspace]()


def workspace_of(forge: Forge) -> Workspace:
    """It outlives the inodes, which the kernel may forget at any time."""
    return _workspaces.get(forge) or _workspaces.setdefault(forge, Workspace())
