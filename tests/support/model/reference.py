"""What the product promises, as sets of permitted results. It knows nothing of the implementation.

Everything that can change is a `Register`. A call may see the last value whose change had ended when the call
began, and each whose change overlaps the call. So calls that follow one another have exactly one result.
"""

import errno
import math
import os
import stat
from collections import defaultdict
from dataclasses import dataclass
from typing import Any

from tests.support.model.kernel import may


@dataclass(frozen=True)
class Unfinished:
    """The content of a file that is being written in place. Only its start `kept` is certain."""

    kept: bytes


@dataclass
class Change:
    """`ended_s` stays infinite if its outcome is unknown. On `host` it may count from `ended_there_s` on."""

    value: Any
    begun_s: float = -math.inf
    ended_s: float = math.inf
    host: object = None
    ended_there_s: float = math.inf


class Register:
    def __init__(self, value: Any = None) -> None:
        self.changes = [Change(value, ended_s=-1e9)]

    def begin(self, value: Any, now_s: float) -> Change:
        self.changes.append(Change(value, now_s))
        return self.changes[-1]

    def since(self, start_s: float, host: object = None) -> list[Any]:
        """Returns the values that a call may see which began at `start_s` and has just ended."""
        ended = (
            one
            for one in self.changes
            if one.ended_s < start_s or (one.host is host and one.ended_there_s < start_s)
        )
        last_s = max(one.begun_s for one in ended)
        return [one.value for one in self.changes if one.ended_s >= last_s]


class Node:
    """An inode of files/. Its content is bytes, or the target of a symbolic link."""

    def __init__(self, mode: int, owner: int = 0, content: Any = b"") -> None:
        self.kind = stat.S_IFMT(mode)
        self.mode, self.owner, self.content = Register(stat.S_IMODE(mode)), Register(owner), Register(content)
        self.entries: dict[str, Register] = defaultdict(Register)


class View:
    """The states that one call of a user may see. `errors` collects those with which it may fail."""

    def __init__(self, root: Node, uid: int, start_s: float) -> None:
        self._root, self.uid, self.start_s = root, uid, start_s
        self.errors: set[int] = set()

    def permitted(self, nodes: list[Node], wanted: int) -> list[Node]:
        found = []
        for node in nodes:
            modes, owners = node.mode.since(self.start_s), node.owner.since(self.start_s)
            answers = {may(self.uid, mode, owner, wanted) for mode in modes for owner in owners}
            found += [node] * (True in answers)
            self.errors |= {errno.EACCES} if False in answers else set()
        return found

    def children(self, parents: list[Node], name: str) -> list[Node | None]:
        return list(
            dict.fromkeys(one for parent in parents for one in parent.entries[name].since(self.start_s))
        )

    def parents(self, path: str, start: list[Node] | None = None) -> list[Node]:
        """Returns the directories in which the last name of a path may be looked up."""
        nodes = self.permitted(start or [self._root], os.X_OK)
        name, _, rest = path.partition("/")
        if not rest:
            return nodes
        found = []
        for parent in nodes:
            for child in self.children([parent], name):
                if child is None:
                    self.errors.add(errno.ENOENT)
                elif child.kind == stat.S_IFLNK:
                    found += self.parents(f"{child.content.changes[0].value}/{rest}", [parent])
                else:
                    found += self.parents(rest, [child])
        return list(dict.fromkeys(found))

    def nodes(self, path: str, wanted: int = 0) -> list[Node]:
        found = self.children(self.parents(path), path.rpartition("/")[2])
        self.errors |= {errno.ENOENT} if None in found else set()
        return self.permitted(list(filter(None, found)), wanted)

    # The rest is for a call that overlaps no other change of its files, and so has one result.

    def place(self, path: str) -> tuple[Node | None, Register, Node | None]:
        """Returns the directory of a path, its entry there, and its file."""
        parent = next(iter(self.parents(path)), None)
        entry = Register() if parent is None else parent.entries[path.rpartition("/")[2]]
        return parent, entry, entry.changes[-1].value

    def check_change(self, parent: Node | None, removed: Node | None = None) -> None:
        """Notes the errors of adding a name to a directory, or of removing one."""
        if parent is not None:
            self.permitted([parent], os.W_OK | os.X_OK)
            owners = [one.owner.changes[-1].value for one in (parent, removed) if one]
            if removed and parent.mode.changes[-1].value & stat.S_ISVTX and self.uid not in (0, *owners):
                self.errors.add(errno.EPERM)


def names_of(directory: Node) -> list[str]:
    return [name for name, entry in directory.entries.items() if entry.changes[-1].value]
