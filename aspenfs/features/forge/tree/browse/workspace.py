"""A mount's in-memory state for editing issues, patches and policies as files: drafts, errors and user
limits.
"""

from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Any, Final, cast
from weakref import WeakKeyDictionary, WeakValueDictionary

from aspenfs import errors
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.tree.nodes import ForgeNode
from aspenfs.features.forge.tree.records import EditorDraftRecord
from aspenfs.limits import MIB
from aspenfs.lru import Lru
from aspenfs.vfs.buffer import Buffer
from aspenfs.vfs.records import EditorFile, decode

DRAFTS_MAX: Final = 32  # of one user; then the oldest one goes
DRAFT_BYTES_MAX: Final = MIB
OPEN_FILES_MAX: Final = 256  # of one user: each has its text in memory
HELD_BYTES_MAX: Final = 256 * MIB  # of one user's open diffs and blames
REFUSALS_MAX: Final = 1_000


@dataclass(eq=False, slots=True)
class EditorDraft:
    """An editor's temporary file. `bases` has the base of each field in its directory at its creation, by
    key.
    """

    uid: int
    gid: int
    pid: int
    time_ns: int
    bases: dict[Hashable, str]
    buffer: Buffer = field(default_factory=lambda: Buffer(b"", DRAFT_BYTES_MAX))
    is_saved: bool = False  # it was renamed onto a field
    is_lost: bool = False  # its content was in the previous daemon

    def describe(self) -> EditorDraftRecord:
        """Returns the draft with its content, for `resumed`. One with a gap counts as lost."""
        creation = self.uid, self.gid, self.pid, self.time_ns
        content = None if self.is_lost or not self.buffer.is_whole else self.buffer.whole()
        return EditorDraftRecord(creation, tuple(self.bases.items()), content, self.is_saved)

    @classmethod
    def resumed(cls, description: tuple[Any, ...]) -> EditorDraft:
        (uid, gid, pid, time_ns), bases, content, is_saved = decode(EditorDraftRecord, description)
        draft = cls(uid, gid, pid, time_ns, dict(bases), is_saved=is_saved, is_lost=content is None)
        draft.buffer.append(content or b"")
        return draft

    def check_kept(self) -> None:
        if self.is_lost:
            raise errors.Lost("a temporary file was lost when the daemon restarted: write it again")

    def truncate(self, size: int) -> None:
        self.is_lost &= size > 0  # emptying a lost draft makes it usable again
        self.check_kept()
        self.buffer.resize(size)


class EditWorkspace:
    def __init__(self) -> None:
        # Maps a uid to its drafts by place (directory and name), the oldest first.
        self._drafts: dict[int, dict[Hashable, EditorDraft]] = {}
        # Maps a repository and a uid to the text of the file `error`.
        self._refusals: dict[tuple[bytes, int], str] = {}
        self._nodes = WeakValueDictionary[Hashable, ForgeNode]()
        # These two count by uid.
        self._open = Counter[int]()
        self._held_bytes = Counter[int]()
        self._records: dict[tuple[int, Hashable], Any] = {}
        # When a user last tried to remove a file of an issue or patch, by `ItemNode.removal_key`.
        self.refused_removals = Lru[Hashable, int](REFUSALS_MAX)

    def record_drafts(self, records: dict[tuple[int, Hashable], Any]) -> None:
        """Keeps the names of drafts in a table of the ledger, and takes over those that are in it as lost.

        If such a name were free, `>>` would begin a new draft, and the end of a text would pass for the text.
        """
        self._records = records
        for (uid, place), (gid, pid, time_ns) in records.items():
            self._drafts.setdefault(uid, {})[place] = EditorDraft(uid, gid, pid, time_ns, {}, is_lost=True)

    def shared[SomeNode: ForgeNode](self, node: SomeNode) -> SomeNode:
        """Returns the existing node with the same key, or else `node`. Each lookup creates a new node without
        state.
        """
        return cast(SomeNode, self._nodes.setdefault(node.key, node))

    def opened(self, uid: int) -> None:
        if self._open[uid] >= OPEN_FILES_MAX:
            raise errors.Overloaded(f"too many editable files are open (limit {OPEN_FILES_MAX}): close some")
        self._open[uid] += 1

    def closed(self, uid: int) -> None:
        self._open[uid] -= 1

    def hold(self, uid: int, size: int) -> None:
        """Counts `size` bytes against the user's limit, or frees them if negative. Raises Overloaded at the
        limit.
        """
        if self._held_bytes[uid] + size > HELD_BYTES_MAX:
            raise errors.Overloaded(
                f"too many diffs are open (limit {HELD_BYTES_MAX // MIB} MiB): close some"
            )
        self._held_bytes[uid] += size

    def draft(self, uid: int, place: Hashable) -> EditorDraft | None:
        return self._drafts.get(uid, {}).get(place)

    def drafts(self) -> list[tuple[Hashable, EditorDraft]]:
        """Returns the drafts of all users, with their places."""
        return [entry for drafts in self._drafts.values() for entry in drafts.items()]

    def keep_draft(self, place: Hashable, draft: EditorDraft) -> None:
        drafts = self._drafts.setdefault(draft.uid, {})
        drafts[place] = draft
        self._records[draft.uid, place] = EditorFile(draft.gid, draft.pid, draft.time_ns)
        if len(drafts) > DRAFTS_MAX:
            self.drop_draft(draft.uid, next(iter(drafts)))

    def drop_draft(self, uid: int, place: Hashable) -> EditorDraft | None:
        self._records.pop((uid, place), None)
        return self._drafts.get(uid, {}).pop(place, None)

    def refusal(self, repository: bytes, uid: int) -> str:
        return self._refusals.get((repository, uid), "")

    def note_refusal(self, repository: bytes, uid: int, reason: str) -> None:
        self._refusals.pop((repository, uid), None)
        self._refusals[repository, uid] = reason
        if len(self._refusals) > REFUSALS_MAX:
            del self._refusals[next(iter(self._refusals))]


_workspaces: Final = WeakKeyDictionary[Forge, EditWorkspace]()


def workspace_of(forge: Forge) -> EditWorkspace:
    """Returns the workspace of a forge. It outlives the inodes, which the kernel may forget at any time."""
    return _workspaces.get(forge) or _workspaces.setdefault(forge, EditWorkspace())
