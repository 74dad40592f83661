"""Sequential specifications of single objects, against which `linearizability.py` checks histories.

A model defines an object's initial state, the effect of each call, and the objects that a call touches.
Models are pure, and their states are hashable values. For a call of unknown outcome, `step` gets UNKNOWN as
the result.
"""

from collections.abc import Hashable, Sequence
from typing import Any, Protocol

from tools.simulator.consistency.history import HistoryOperation

UNKNOWN: Any = object()  # the result of a call that never returned

_IMPOSSIBLE: tuple[bool, Any] = (False, None)


class SequentialModel(Protocol):
    def initial(self) -> Hashable: ...

    def keys(self, operation: HistoryOperation) -> Sequence[Hashable]:
        """Returns the objects that the call touches. Calls that share no object are checked separately."""

    def step(self, state: Any, operation: HistoryOperation, result: Any) -> tuple[bool, Any]:
        """Returns whether the call can give `result` in `state`, and the state after it. UNKNOWN matches any
        result.
        """

    def changes(self, operation: HistoryOperation) -> bool:
        """Returns whether the call can change the state. If not, and its outcome is unknown, the search
        ignores it.
        """

    def within(self, operations: Sequence[HistoryOperation]) -> SequentialModel:
        """Returns a model specialized for the calls of one partition, to prune the search.

        It may reject states that lead to none of the observed results, and ignore calls of unknown outcome
        whose effect was never observed.
        """


class RegisterModel:
    """A key that holds a value or nothing (None). Calls, all with the key first:

    read(key) -> value; write(key, value) -> None; cas(key, old, new) -> bool; delete(key) -> bool, was there.
    """

    def initial(self) -> Hashable:
        return None

    def keys(self, operation: HistoryOperation) -> Sequence[Hashable]:
        return (operation.arguments[0],)

    def changes(self, operation: HistoryOperation) -> bool:
        return operation.name != "read"

    def step(self, state: Any, operation: HistoryOperation, result: Any) -> tuple[bool, Any]:
        name = operation.name
        arguments = operation.arguments
        if name == "read":
            return result is UNKNOWN or result == state, state
        if name == "write":
            return True, arguments[1]
        if name == "cas":
            _, old, new = arguments
            holds = state == old
            return result is UNKNOWN or result == holds, new if holds else state
        assert name == "delete", name
        return result is UNKNOWN or result == (state is not None), None

    def within(self, operations: Sequence[HistoryOperation]) -> SequentialModel:
        return self


class AppendListModel:
    """A list that only grows. append(key, item) -> None; read(key) -> tuple of items.

    Every state must be a prefix or an extension of the longest list that was read, which prunes the search.
    """

    def __init__(self, longest: tuple[Any, ...] | None = None) -> None:
        self._longest = longest

    def initial(self) -> Hashable:
        return ()

    def within(self, operations: Sequence[HistoryOperation]) -> SequentialModel:
        answers = [call.result for call in operations if call.name == "read" and call.known]
        return AppendListModel(max(answers, key=len, default=()))

    def keys(self, operation: HistoryOperation) -> Sequence[Hashable]:
        return (operation.arguments[0],)

    def changes(self, operation: HistoryOperation) -> bool:
        if operation.name != "append":
            return False
        return self._longest is None or operation.arguments[1] in self._longest

    def step(self, state: Any, operation: HistoryOperation, result: Any) -> tuple[bool, Any]:
        if operation.name == "append":
            item = operation.arguments[1]
            longest = self._longest
            size = len(state)
            if longest is not None and size < len(longest) and longest[size] != item:
                return _IMPOSSIBLE
            return True, (*state, item)
        assert operation.name == "read", operation.name
        return result is UNKNOWN or result == state, state


class DirectoryModel:
    """Directory entries: a path names an inode or nothing.

    create(path, inode) -> bool: O_EXCL, False is EEXIST; unlink(path) -> bool, False is ENOENT;
    lookup(path) -> inode or None; rename(old, new) -> bool, False is ENOENT, replaces what `new` names;
    link(old, new) -> bool, False if there is no `old` or there is a `new`; list(*paths) -> those that are
    there, sorted, at one instant. Paths that a rename, link or list names together are one object.
    """

    def initial(self) -> Hashable:
        return frozenset()

    def keys(self, operation: HistoryOperation) -> Sequence[Hashable]:
        return operation.arguments[:1] if operation.name == "create" else operation.arguments

    def changes(self, operation: HistoryOperation) -> bool:
        return operation.name not in ("lookup", "list")

    def within(self, operations: Sequence[HistoryOperation]) -> SequentialModel:
        return self

    def step(self, state: Any, operation: HistoryOperation, result: Any) -> tuple[bool, Any]:
        name = operation.name
        arguments = operation.arguments
        entries = dict(state)
        if name == "lookup":
            return result is UNKNOWN or result == entries.get(arguments[0]), state
        if name == "list":
            there = tuple(sorted(path for path in arguments if path in entries))
            return result is UNKNOWN or result == there, state
        done = self._change(entries, name, *arguments)
        if result is not UNKNOWN and result != done:
            return _IMPOSSIBLE
        return True, frozenset(entries.items()) if done else state

    def _change(self, entries: dict[Any, Any], name: str, path: Any, other: Any = None) -> bool:
        """Applies the call `name` to `entries`, and returns whether it succeeds. `other` is the inode of a
        create, or the new path of a rename or link.
        """
        if name == "create":
            if path in entries:
                return False
            entries[path] = other
        elif name == "unlink":
            return entries.pop(path, None) is not None
        elif path not in entries:
            return False
        elif name == "rename":
            inode = entries[path]
            # rename(2): two names of one inode, then it does nothing and says that it did.
            if entries.get(other) != inode:
                del entries[path]
                entries[other] = inode
        else:
            assert name == "link", name
            if other in entries:
                return False
            entries[other] = entries[path]
        return True


class FileModel:
    """The content of a file, which starts empty.

    Calls: append(inode, data) -> the data's offset, or None if it is not known; write(inode, offset, data) ->
    None; truncate(inode, size) -> None; size(inode) -> int; read(inode) -> bytes.
    """

    def initial(self) -> Hashable:
        return b""

    def keys(self, operation: HistoryOperation) -> Sequence[Hashable]:
        return (operation.arguments[0],)

    def changes(self, operation: HistoryOperation) -> bool:
        return operation.name not in ("size", "read")

    def within(self, operations: Sequence[HistoryOperation]) -> SequentialModel:
        return self

    def step(self, state: Any, operation: HistoryOperation, result: Any) -> tuple[bool, Any]:
        name = operation.name
        arguments = operation.arguments
        if name == "append":
            return result is UNKNOWN or result is None or result == len(state), state + arguments[1]
        if name == "write":
            _, offset, data = arguments
            return True, state[:offset].ljust(offset, b"\0") + data + state[offset + len(data) :]
        if name == "truncate":
            _, size = arguments
            return True, state[:size].ljust(size, b"\0")
        if name == "size":
            return result is UNKNOWN or result == len(state), state
        assert name == "read", name
        return result is UNKNOWN or result == state, state
