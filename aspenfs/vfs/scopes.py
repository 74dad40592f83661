"""What a member must know of each tree in order to export a part of it.

A client of `files/web` must lose a directory that is moved out of it, although it has that inode's ticket.
A *description* names an inode in the same way on every member, so that a ticket that holds it works on all of
them. The boundary of a subtree is checked against the present state at each use.
"""

from typing import Protocol

from aspenfs.vfs.tree import Step, Tree


class ExportedPath(Protocol):
    """`ExportPath` implements and describes it."""

    @property
    def path(self) -> bytes: ...
    @property
    def names(self) -> list[bytes]: ...
    @property
    def is_writable(self) -> bool: ...


class Exported(Protocol):
    """`Export` implements and describes it."""

    @property
    def uid(self) -> int: ...
    @property
    def gid(self) -> int: ...
    @property
    def paths(self) -> tuple[ExportedPath, ...]: ...
    @property
    def in_snapshots(self) -> tuple[bytes, ...]: ...
    @property
    def snapshots_after(self) -> tuple[int, ...]: ...


class Scope(Protocol):
    @property
    def tree(self) -> Tree: ...

    async def root(self, path: ExportedPath) -> int:
        """Returns the inode that an exported path leads to now. It follows no symbolic link."""

    def steps(self, path: ExportedPath) -> list[Step]:
        """Returns the names of an exported path for a barrier, if the tree's barriers are narrow."""

    def contains(self, path: ExportedPath, ino: int) -> bool:
        """Whether an inode that was once found below an exported path may still be used."""

    def describe(self, ino: int) -> bytes:
        """Returns the description of an inode; empty if it has none, because it is removed."""

    def resolve(self, description: bytes) -> int:
        """Returns the inode of a description. Raises Stale if it is gone."""
