"""Turns a local user's transaction into one that does only what the user could do through the mount.

The compares are evaluated here, on this node's state. The transaction that is proposed has the chosen branch,
and *guards*: compares that hold while the keys and directories that were checked are the same.
"""

from collections.abc import Sequence
from typing import Final

from aspenfs import errors
from aspenfs.features.kv.service.user_leases import require_own
from aspenfs.features.kv.tree.attributes import DIRECTORY_MODE, FILE_MODE
from aspenfs.features.kv.tree.inodes import DirectoryInode
from aspenfs.features.kv.tree.key_space import MARKERS, no_directory
from aspenfs.features.kv.tree.rights import KeyRights, UserAccess
from aspenfs.host.local_user import LocalUser
from aspenfs.limits import MIB
from aspenfs.state_machine import txn, types
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import EQUAL, Compare, Operation, Record
from aspenfs.vfs.tree import NumberedCaller
from aspenfs.vfs.values.paths import is_continuation, levels

READ_BYTES_MAX: Final = 8 * MIB  # of the values that one transaction names, in all
LEVELS_MAX: Final = 2_048  # of the paths of all its keys; each is a lookup
_NO_RANGES: Final = "only root and the daemon's user can use a range in a transaction: name each key"


class UserTransaction:
    """Checks the parts of one transaction, and collects their guards. It must not be used across an await."""

    def __init__(self, rights: KeyRights, user: LocalUser, umask: int = 0) -> None:
        self._space = rights.space
        self._store = rights.space.store
        self._user = user
        self._new_mode = FILE_MODE & ~umask
        self._access = UserAccess(rights, user)
        self.guards: dict[Compare, None] = {}  # an ordered set
        self._read_bytes = self._levels = 0

    def holds(self, compares: Sequence[Compare]) -> bool:
        """Evaluates compares. Raises AccessDenied unless the user may read each of their keys."""
        for target, _, key, _ in compares:
            if target in (types.RANGE_EMPTY, types.EACH):
                raise errors.NotSupported(_NO_RANGES)
            self._pin(key)
            self._access.require_read(key[len(KEYS) :])
        return all(txn.holds_for(self._store.get(compare[2]), compare) for compare in compares)

    def branch(self, operations: Sequence[Operation]) -> list[Operation]:
        """Returns the operations with the owners of new keys, followed by those that make missing
        directories. Raises AccessDenied or LeaseNotFound.
        """
        checked: list[Operation] = []
        markers: dict[bytes, Operation] = {}
        deleted: set[bytes] = set()
        for operation in operations:
            # An UPDATE is (code, key, value, lease, attributes). A MERGE has its edits at index 2.
            code, key = operation[:2]
            if code in (types.RANGE, types.DELETE_RANGE):
                raise errors.NotSupported(_NO_RANGES)
            name = key[len(KEYS) :]
            record = self._pin(key)
            if code == types.GET:
                self._access.require_read(name)
            elif code == types.DELETE:
                self._access.require_removal(name, record)
                deleted.add(key)
            elif record is None or key in deleted:
                owner = self._create(name, markers)
                if code == types.UPDATE:
                    operation = (*operation[:4], owner | operation[4])
                else:
                    operation = types.merge(key, *operation[2], types.set_attributes(owner))
            else:
                self._access.require_write(name, self._access.file(record.attributes))
                if code == types.UPDATE and operation[3] != record.lease:
                    self._access.require_removal(name, record)  # the lease decides when the key is deleted
            if code == types.UPDATE and operation[3]:
                self.guards[types.exists(require_own(self._store, self._user.uid, operation[3]))] = None
            checked.append(operation)
        return [*checked, *markers.values()]

    def _pin(self, key: bytes) -> Record | None:
        """Returns a key's record, and guards it. Raises AccessDenied if its directory is closed."""
        name = key[len(KEYS) :]
        if not name:
            raise errors.InvalidArgument("empty key")
        self._levels += 1 + name.count(b"/")
        if self._levels > LEVELS_MAX:
            raise errors.TxnTooLarge(
                f"the paths of a transaction cannot have more than {LEVELS_MAX} components in total"
            )
        if not self._access.may_find(name):
            raise self._access.denied("reach", name)
        record = self._store.get(key)
        self._read_bytes += len(record.value) if record else 0
        if self._read_bytes > READ_BYTES_MAX:
            raise errors.TxnTooLarge(
                f"the keys of a transaction cannot hold more than {READ_BYTES_MAX} bytes in total"
            )
        self.guards[types.compare_mod_revision(key, EQUAL, record.mod_revision if record else 0)] = None
        return record

    def _create(self, name: bytes, markers: dict[bytes, Operation]) -> dict[str, int | bytes | str]:
        """Checks the creation of a key, and returns its attributes. Adds to `markers` the directories that
        `mkdir -p` would make.
        """
        space = self._space
        access = self._access
        path = [b"", *(level.directory for level in levels(access.parent(name)))]
        missing = []
        while not space.is_stored(path[-1]):
            missing.append(path.pop())
        access.require_write(name, access.directory(path[-1]))
        marker = space.marker(path[-1])
        created = marker.create_revision if marker else 0
        self.guards[types.compare_create_revision(MARKERS + path[-1], EQUAL, created)] = None
        parent = DirectoryInode(0, path[-1], 0)
        caller = NumberedCaller(self._user.uid, self._user.gid, 0, 0, 0)
        for prefix in missing:
            if len(prefix) > 1 and not is_continuation(prefix) and self._pin(KEYS + prefix[:-1]):
                raise errors.NotADirectory(
                    f"{prefix[:-1].decode(errors='replace')!r:.200} is a key, not a directory"
                )
            owner = space.owner(parent, DIRECTORY_MODE, caller, directory=True)
            markers[prefix] = types.put(MARKERS + prefix, b"", 0, owner)
        self.guards |= dict.fromkeys(no_directory(missing[-1] if missing else None))
        return space.owner(parent, self._new_mode, caller)
