"""Refuses the renames and removals by which a program that has lost its file lock would publish its result.

In `flock app/lock sh -c 'sort ... > app/new; mv app/new app/list'`, a late mv would undo another host's work.
A rename names no lock owner, so a rule stands in for one: an exclusive lock *guards* the renames and removals
of the user who took it, in the directory of its file and below. They fail once it is lost, and until it is
released. A guarded call gets its check before it waits for anything, and the tree runs that check with each
transaction. So a call that is delayed fails too.

Files record no parent, so the directory is the one in which the kernel last found the file. If that is not
known, as on a node that was alone at the open, the lock guards its whole tree. Inodes are the kernel's.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.host import conditions
from aspenfs.state_machine.types import Compare
from aspenfs.vfs.inodes import ROOT_INODE, MountInodes
from aspenfs.vfs.kernel.names import Name
from aspenfs.vfs.locks.check import NO_CHECK, LockCheck
from aspenfs.vfs.records import GuardRecord
from aspenfs.vfs.tree import Caller, Tree

_WARNINGS_MAX: Final = 10
_DEPTH_MAX: Final = 2048  # a path in a warning has no more parts


class LockGuards:
    """Has a record for each open file through which an exclusive lock was requested."""

    def __init__(self, inodes: MountInodes) -> None:
        self._inodes = inodes
        self._names = inodes.names
        # The ledger gets a copy of `_opened_as` only at a handover.
        self._handed_over: dict[int, Name] = inodes.table("guards.names")
        # Maps a handle to the name of its file, if that was recorded at its open or lock, until its release.
        self._opened_as = dict(self._handed_over)
        # Maps a handle to its guard, from its first request for an exclusive lock until its release.
        self._guards: dict[int, GuardRecord] = inodes.table("guards.locks")
        # Maps a uid and a directory, which are `guard[:2]`, to their handles in `_guards`, while any exist.
        self._handles: dict[tuple[int, int], set[int]] = {}
        for fh, guard in self._guards.items():
            self._handles.setdefault(guard[:2], set()).add(fh)

    def opened(self, fh: int, inode: int) -> None:
        """Records the name of a file, since `KernelNames` has it only for some seconds."""
        if entries := self._names.of(inode):
            self._opened_as[fh] = entries[-1].name

    def name_of(self, fh: int) -> Name | None:
        """Returns the name by which a file was opened, if that is known."""
        return self._opened_as.get(fh)

    def before_lock(self, fh: int, inode: int, uid: int) -> None:
        """Records the request for an exclusive lock."""
        if (guard := self._guards.get(fh)) is not None and guard.uid == uid:
            return
        tree, ino = self._inodes.locate(inode)
        if tree.checks_paths or tree.has_values:
            self.opened(fh, inode)
            directory = tree.root if tree.checks_paths else tree.parent_of(ino)  # a secret has its path
            name = self._opened_as.get(fh) or (self._inodes.inode_of(tree, directory), b"")
            self._drop(fh)
            self._guards[fh] = guard = GuardRecord(uid, *name, inode)
            self._handles.setdefault(guard[:2], set()).add(fh)

    def released(self, fh: int) -> None:
        self._opened_as.pop(fh, None)
        self._drop(fh)

    def _drop(self, fh: int) -> None:
        if fh in self._guards:
            place = self._guards.pop(fh)[:2]
            self._handles[place].remove(fh)
            if not self._handles[place]:
                del self._handles[place]

    def check_for(self, caller: Caller | None, tree: Tree, *directories: int) -> LockCheck:
        """Returns the check for a call that removes or replaces names in these directories of a tree."""
        if not self._handles or caller is None or not (tree.checks_paths or tree.has_values):
            return NO_CHECK
        above = {tree.root}
        for ino in directories:
            with suppress(errors.AspenError):  # the call reports it
                while ino not in above:
                    above.add(ino)
                    ino = tree.parent_of(ino)
        places = ((caller.uid, self._inodes.inode_of(tree, ino)) for ino in above)
        handles = (fh for place in places for fh in self._handles.get(place, ()))
        checks = [check for check in map(self._check, handles) if check]

        def check_all() -> Sequence[Compare]:
            return list(dict.fromkeys(compare for check in checks for compare in check()))

        return check_all

    def _check(self, fh: int) -> LockCheck | None:
        tree, ino = self._inodes.locate(self._guards[fh].inode)
        return tree.lock_check(ino, fh)

    # --- status ---

    def warnings(self, *, with_paths: bool) -> list[conditions.Finding]:
        """Returns a cause and an advice for the first files that have lost a lock."""
        return [
            conditions.LOCK_LOST(
                f"{self._path(guard) if with_paths and guard.name else f'inode {guard.inode}'} has lost its "
                f"lock, so renames and removals by uid {guard.uid} fail in its directory and below",
                "stop the program that has the file open, and run it again",
                subject=conditions.HOST,
            )
            for guard in list(self._lost())[:_WARNINGS_MAX]
        ]

    def _lost(self) -> Iterator[GuardRecord]:
        for fh, guard in self._guards.items():
            try:
                if check := self._check(fh):
                    check()
            except errors.AspenError as error:  # the status reports a damaged state by itself
                if isinstance(error, errors.LockLost):
                    yield guard

    def _path(self, guard: GuardRecord) -> str:
        """Returns the path of a file below the mountpoint, in quotes."""
        at = guard.directory
        parts = [guard.name]
        while at in self._names.directories and len(parts) < _DEPTH_MAX:
            at, name = self._names.directories[at]
            parts.append(name)
        if at != ROOT_INODE:
            tree, ino = self._inodes.locate(at)
            parts.append(tree.name.encode() if ino == tree.root else b"...")
        return repr(b"/".join(parts[::-1]).decode(errors="backslashreplace"))

    # --- takeover ---

    def take_over(self) -> None:
        for fh in {*self._opened_as, *self._guards} - self._inodes.handle_records.keys():
            self.released(fh)

    def hand_over(self) -> None:
        self._handed_over.clear()
        self._handed_over.update(self._opened_as)
