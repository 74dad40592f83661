"""What a tree may ask of its mount: what the kernel has cached of the tree, and how to drop that.

`FileSystem` makes one `Mount` for each tree and gives it to the tree's constructor (`views.Resources.mount`).
All inode numbers are the tree's own.
"""


class Mount:
    """The defaults are those of a tree that no kernel sees, on a node without others."""

    owners_shown = True  # the kernel checks permissions by the owners and modes that the tree reports

    @property
    def sends_flush(self) -> bool:
        """Whether the kernel sends FLUSH at each close(2). Then a write may return before its commit, because
        close(2) can report its error."""
        return False

    def inode_of(self, ino: int) -> int:
        """The inode number that stat(2) shows."""
        return ino

    def knows(self, ino: int) -> bool:
        """Whether the kernel has looked the inode up and not forgotten it."""
        return False

    def invalidate_data(self, ino: int) -> None:
        """Drops the kernel's pages and attributes of a file. Call it when a write had another result than the
        kernel assumes."""

    def invalidate_name(self, parent: int, name: bytes, ino: int) -> None:
        """Call it when the tree has given an inode a name that the kernel did not request."""

    def drop_attributes(self, ino: int) -> None:
        """Drops the kernel's attributes of an inode before it returns."""

    async def write_back(self, ino: int, start: int, end: int) -> None:
        """Returns when the pages of [start, end) that programs have changed through mappings were written."""

    async def barrier(self) -> None:
        """Returns when reads on this node show all that was committed anywhere before the call. NoQuorum."""

    async def wait_invalidated(self, ino: int) -> None:
        """Returns when the kernel has dropped all that other nodes had changed before the call: of this file,
        and of any other."""
