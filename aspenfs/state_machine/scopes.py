"""Barrier scopes of keys and secrets, by which a read waits only for the log entries that concern it.

A scope is a collection of numbers, and a read waits for a command if their scopes meet. The numbers here are
hashes, so a collision, also with those of files/ (`features/files/core/scopes.py`), only costs a wait.

    a row            the key with this path
    below a prefix   any key or marker at or below that directory
    a directory      its marker, apart from the times that each new or removed name sets
    ranges           any key or marker, since a deletion of a range does not name them
    secrets          any of their rows, since policies, identities and the seal decide each read

Paths and prefixes are those of `kv/`, without their keyspace. The scopes of a directory's prefix hold only if
it ends with a slash, so the continuation of a long name has none.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Final

from aspenfs.state_machine import commands
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import ATTRIBUTES, DELETE_RANGE, GET, MERGE, RANGE, Operation, prefix_end

Scope = Collection[int] | None  # None meets every command

_ROW, _BELOW, _DIRECTORY, _RANGES, _SECRETS = range(5)
_MARKERS = b"d/"
_SEALED = b"s/"
_TIMES: Final = frozenset(("mtime", "ctime", "atime", "mode_since"))  # see `features/kv/tree/attributes.py`
_ANY_RANGE: Final = hash((_RANGES, b""))
SECRETS: Final = (hash((_SECRETS, b"")),)


def _prefixes(path: bytes) -> Iterator[bytes]:
    """Yields the prefix of the root, and each beginning of `path` that ends with a slash."""
    yield b""
    end = 0
    while end := path.find(b"/", end) + 1:
        yield path[:end]


def of_permissions(path: bytes) -> list[int]:
    """Returns the scope of the modes and owners of the directories on a path, and of their markers' lives."""
    return [_ANY_RANGE, *(hash((_DIRECTORY, prefix)) for prefix in _prefixes(path))]


def of_name(path: bytes) -> list[int]:
    """Returns the scope of all that a path may show: a key, or a directory with its names and times."""
    return [hash((_ROW, path)), hash((_BELOW, path + b"/")), *of_permissions(path)]


def changed_by(command: Command) -> set[int]:
    """Returns the scope of a command's operations. It omits the keys that end with a lease."""
    scope = set[int]()
    for operation in commands.operations_of(command):
        code, key = operation[:2]
        if code == DELETE_RANGE and operation[2] != key + b"\0":
            for space, number in ((KEYS, _ANY_RANGE), (_MARKERS, _ANY_RANGE), (_SEALED, *SECRETS)):
                # The range overlaps this keyspace. Its end is `operation[2]`, where b"" means no end.
                if key < prefix_end(space) and not b"" != operation[2] <= space:
                    scope.add(number)
        elif code in (GET, RANGE):
            continue
        elif (space := key[:2]) == _SEALED:
            scope.update(SECRETS)
        elif space in (KEYS, _MARKERS):
            scope.update(hash((_BELOW, prefix)) for prefix in _prefixes(key[2:]))
            if not (space == _MARKERS and _sets_only_times(operation)):
                scope.add(hash((_ROW if space == KEYS else _DIRECTORY, key[2:])))
    return scope


def _sets_only_times(operation: Operation) -> bool:
    return operation[0] == MERGE and all(
        edit[0] == ATTRIBUTES and edit[1].keys() <= _TIMES for edit in operation[2]
    )


async def barrier(store: Store, scope_of: Callable[[], Scope]) -> None:
    """Passes a barrier for a scope that may depend on the local state. It is computed only if there are
    unapplied entries. If one of them meets it, the state and so the scope will change, and all are awaited.
    """
    if store.is_current() or not store.is_current(scope := scope_of()):
        scope = None
    await store.barrier(scope)
