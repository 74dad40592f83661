"""Decides which changes of a new file's attributes a client may send behind, like its writes.

tar(1) sets the times, the owner and the mode between its last write and close(2). A member accepts those at
once, and only close(2) waits for their commit. A client does the same where two things hold:

- The member will allow the change. That is certain only for the creator of the file, who is its owner.
- The client knows the attributes for the reply, from which the kernel takes the file's size.

The reply has no timeout, so stat(2) still gets the member's own attributes, with their exact times.
"""

import stat

from aspenfs.features.client_mounts.core.export import TRUST_ROOT, Export
from aspenfs.features.client_mounts.tree.inodes import RemoteInode
from aspenfs.features.client_mounts.tree.link import CALLING_USER
from aspenfs.vfs.permissions import SET_IDS
from aspenfs.vfs.tree import Attr, SetAttr


class NewFile:
    """A file of files/ that `thread` has created for `owner`, until its first close(2)."""

    def __init__(self, inode: RemoteInode, owner: int, thread: int) -> None:
        self.thread = thread
        self._inode = inode
        self._creator = CALLING_USER.get()
        self._first_owner = owner
        # These are the attributes after the changes under way, as long as the inode has this stamp.
        self._expected: Attr | None = None
        self._stamp: object = None

    @property
    def attr(self) -> Attr | None:
        """The attributes after this client's changes, or None if another change has come in between. Their
        times may be older than the member's.
        """
        if self._inode.attr is None and self._inode.stamp == self._stamp:
            return self._expected
        return self._inode.attr

    def expect(self, attr: Attr) -> None:
        """Records the attributes after a change that has just been started."""
        self._expected = attr
        self._stamp = self._inode.stamp

    def is_surely_allowed(self, export: Export, wanted: SetAttr) -> bool:
        """Whether the member will make this change for the calling user, exactly as it is wanted."""
        attr = self.attr
        if attr is None or wanted.size is not None:
            return False
        if (attr.mode | (wanted.mode or 0)) & SET_IDS:  # the member refuses or clears these bits
            return False
        user = CALLING_USER.get()
        if export.trust == TRUST_ROOT and user is not None and user[0] == 0:
            return True
        if attr.uid != self._first_owner:
            return False
        if wanted.uid is None and wanted.gid is None:
            # Without trust all local users act as the export's user. A share allows any mode while the file
            # is open for writing.
            return user == self._creator or not export.trust
        # Without trust only a creation names its user, and then the ids are those of a maker (`makers.py`).
        keeps_ids = wanted.uid in (None, attr.uid) and wanted.gid in (None, attr.gid)
        return keeps_ids and user == self._creator


def changed_attr(attr: Attr, wanted: SetAttr) -> Attr:
    """Returns attributes with a new mode, owner or times."""
    fields = {name: value for name, value in wanted._asdict().items() if value is not None}
    if wanted.mode is not None:
        fields["mode"] = stat.S_IFMT(attr.mode) | wanted.mode
    return attr._replace(**fields)
