"""Decides which calls may overtake a connection's writes, which run one after the other.

A client does not wait for its writes, and relies on later calls to see them. That matters only for the
written files. For example, behind fifty appends to `log`, `cat config` runs at once, while `stat log` waits.
"""

import os
from typing import Final

from aspenfs.features.client_mounts.core.export import SECRETS
from aspenfs.features.client_mounts.core.protocol import WireCall
from aspenfs.features.client_mounts.service.member.client_cache import ClientCache
from aspenfs.features.client_mounts.service.member.session import Session
from aspenfs.features.client_mounts.tree.changes import changed_handle

_ANY: Final = -1  # as an inode's number, this means that a change may concern any inode


class WriteBacklog:
    """A connection's unfinished changes. `written` maps the number of each call to that of its inode."""

    def __init__(self, session: Session, cache: ClientCache) -> None:
        self._session = session
        self._cache = cache
        # An entry comes when the change arrives, and the channel removes it when the change has run.
        self.written: dict[int, int] = {}

    def add(self, call: WireCall) -> set[int] | None:
        """Takes each call as it arrives. If it may overtake writes, the result has their inodes. A lookup or
        listing that finds one of those must run again in its turn.
        """
        handles = self._session.handles
        if (handle := changed_handle(call.name, call.arguments)) >= 0:
            self.written[call.number] = handles[handle].number if handle in handles else _ANY
        elif (
            call.name == "release"
            and (opened := handles.get(call.arguments.handle))
            and opened.flags & os.O_ACCMODE
        ):
            if opened.path.tree == SECRETS:  # it may store a secret, which several inodes show
                self.written[call.number] = _ANY
        elif self.written and (number := self._inode_read_by(call)) is not None:
            ahead = set(self.written.values())
            return ahead if ahead.isdisjoint((number, _ANY)) else None
        return None

    def _inode_read_by(self, call: WireCall) -> int | None:
        """Returns the inode of a reader's call, 0 if only its answer will tell, or None for other calls."""
        match call.name:
            case "read" | "load" | "seek":
                opened = self._session.handles.get(call.arguments.handle)
                return opened.number if opened else None
            case "release" if opened := self._session.handles.get(call.arguments.handle):
                tree = self._session.scopes[opened.path.tree].tree
                may_guard_writes = tree.may_have_locks(opened.ino)
                return None if may_guard_writes else opened.number
            case "open" if not call.arguments.flags & (os.O_ACCMODE | os.O_TRUNC):
                number, _ = call.arguments.reference
                return number if number in self._cache.known else None
            case "getattr" | "lookup" | "lookup_all" | "listing" | "readlink" | "getxattr" | "listxattr":
                number, _ = call.arguments.reference
                return int(number)
        return None
