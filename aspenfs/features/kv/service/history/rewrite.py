"""Writes an earlier value of a key as a new revision, so that it gets no reader that it did not have.

A key that exists keeps its owner and mode, less the read bits that the value lacked. For example, if the
value had mode 0600 and the key now has 0644, the key gets 0600. A key that was deleted or replaced by another
file returns with its mode, and for root with its owner; so do its removed directories.

If a directory's former mode is no longer known, the directory gets mode 0700. Whenever a mode ends up
narrower, the caller receives the chmod and chown commands that would give the former readers access again.
"""

import stat
from collections.abc import Callable
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.kv.service.user_txn import UserTransaction
from aspenfs.features.kv.tree.attributes import (
    CREATOR,
    GID,
    MAKER,
    MODE,
    MTIME,
    TYPE,
    UID,
    XATTR,
    directory_ownership,
    file_ownership,
    is_symlink,
    stamp,
)
from aspenfs.features.kv.tree.key_space import MARKERS
from aspenfs.features.kv.tree.rights import KeyRights, directories_of
from aspenfs.host.local_user import LocalUser, Ownership
from aspenfs.state_machine.history.endings import is_backup
from aspenfs.state_machine.history.past_values import PastValue
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import (
    EQUAL,
    NO_ATTRIBUTES,
    PUT,
    UPDATE,
    Attributes,
    Compare,
    Operation,
    Record,
    absent,
    compare_mod_revision,
    delete,
    put,
    update,
)
from aspenfs.stored.rollback import CHANGED_MEANWHILE
from aspenfs.stored.undo_commands import command_line
from aspenfs.vfs.values.paths import levels, path_of, place_of

_SEARCHABLE: Final = 0o111
_PRIVATE: Final = Ownership(0o600, -1, -1)  # as a limit, it lets only the owner read
SOME_MOUNT: Final = b"MOUNTPOINT"  # in commands, if this host does not mount the whole tree


# The directories of a key by prefix, from the top, each with its former mode and owner or None if those are
# no longer known.
_Directories = dict[bytes, Ownership | None]


class Rewritten(NamedTuple):
    """The result of writing one value.

    `revision` is 0 in a dry run. `notes` name modes that may surprise the user, and `reopen` has the commands
    that would give former readers access again.
    """

    revision: int
    notes: list[str]
    reopen: list[str]


class Rewriter:
    """Writes the values of one rollback, with the rights of `user`, or with root's if that is None."""

    def __init__(
        self,
        rights: KeyRights,
        user: LocalUser | None,
        *,
        is_dry_run: bool,
        mountpoint: Callable[[], bytes] = lambda: SOME_MOUNT,
    ) -> None:
        self._mountpoint = mountpoint
        self._rights = rights
        self._space = rights.space
        self._user = user
        self._is_dry_run = is_dry_run
        self._restored: set[bytes] = set()  # the prefixes of the directories that it has brought back

    async def write(self, key: bytes, value: PastValue, now: Record | None) -> Rewritten:
        """Writes an earlier value to a key, whose present record is `now`, or None if the key is absent.

        1. It finds the directories that must come back with the key.
        2. It builds the change, with the key's attributes, as the user or as root.
        3. It takes from the mode the read bits that the value lacked.
        4. It commits if the key still has the record `now`.

        Raises Conflict, AccessDenied, NotADirectory, or an error of the store.
        """
        space = self._space
        former = value.record
        directories = self._former_directories(key, value.ended - 1) if now is None else {}
        to_restore = {prefix: owner for prefix, owner in directories.items() if not space.is_stored(prefix)}
        notes = self._notes_on_unknown_modes(to_restore, value)

        attributes = stamp(space.clock.time_ns())
        change: list[Operation] = []
        staying_attributes = NO_ATTRIBUTES
        if now is None:
            attributes |= self._returning_attributes(former)
        elif is_symlink(now) or is_symlink(former):
            # For the kernel, an inode's type and a link's target never change, so the key is made anew.
            change.append(delete(KEYS + key))
            attributes |= self._returning_attributes(former)
        else:
            staying_attributes = now.attributes
            if replaced := self._replaced_rights(key, value, now):
                attributes |= self._changes_to(replaced, now)
                notes.append("it gets back the mode and owner that it had before another file replaced it")
        change.append(update(KEYS + key, former.value, 0, attributes))
        if self._user:
            compares, change = self._as_user(self._user, change, to_restore)
        else:
            compares, change = self._as_root(change, to_restore)

        reopen = self._reopen_directories(to_restore, change)
        if not is_symlink(former):
            # The attributes come from the change, since `_as_user` adds the owner of a new key.
            planned = self._owner({**staying_attributes, **_written_attributes(change)})
            narrowed = self._within(planned, self._limits(key, value, directories))
            if narrowed != planned:
                mode = stat.S_IMODE(narrowed.mode)
                change = _with_mode(change, mode)
                notes.append(f"its mode becomes {mode:04o}, so that the value gets no new readers")
            path = path_of(key, is_directory=space.is_stored(key + b"/"))
            for_former_readers = self._reopen(path, narrowed, self._owner(former.attributes))
            reopen += for_former_readers or self._reopen(path, narrowed, planned)

        revision = await self._commit(key, now, compares, change)
        self._restored.update(to_restore)
        return Rewritten(revision, notes, reopen)

    def _returning_attributes(self, former: Record) -> Attributes:
        """Returns the attributes that a key which is made anew gets back. Only root restores the owner."""
        names = (MODE, TYPE) if self._user else (MODE, TYPE, UID, GID, MAKER, CREATOR)
        return {
            name: setting
            for name, setting in former.attributes.items()
            if name in names or name.startswith(XATTR)
        }

    async def delete(self, key: bytes, now: Record) -> int:
        """Deletes a key if it still has the record `now`. Returns the revision, and raises like `write`."""
        change = [delete(KEYS + key)]
        compares: list[Compare] = []
        if self._user:
            compares, change = self._as_user(self._user, change, {})
        return await self._commit(key, now, compares, change)

    async def _commit(
        self, key: bytes, present: Record | None, compares: list[Compare], change: list[Operation]
    ) -> int:
        if self._is_dry_run:
            return 0
        store = self._space.store
        unchanged = compare_mod_revision(KEYS + key, EQUAL, present.mod_revision if present else 0)
        result = await store.txn([unchanged, *compares], change)
        if not result.succeeded:
            raise errors.Conflict(CHANGED_MEANWHILE)
        await store.committed(result.revision)
        return result.revision

    def _within(self, owner: Ownership, limits: list[Ownership]) -> Ownership:
        """Returns `owner` without the read bits that one of the limits lacks.

        Raises AccessDenied if that changes the mode of another user's key.
        """
        mode = owner.mode
        for limit in limits:
            mode &= _narrowed(owner, limit, 0o044)
        if mode != owner.mode and self._user is not None and self._user.uid != owner.uid:
            raise errors.AccessDenied(
                "cannot restore the value: it had fewer readers, and only the key's owner can set the mode"
            )
        return owner._replace(mode=mode)

    def _replaced_rights(self, key: bytes, value: PastValue, record: Record) -> Ownership | None:
        """Returns the mode and owner of a value, if the present ones came with the file that replaced it.

        A file of mktemp(1) brings mode 0600 along, for example. A later chmod(2) is a decision, and stays.
        `record` is the key's present record.
        """
        former = self._owner(value.record.attributes)
        present = self._owner(record.attributes)
        has_same_owner = (former.uid, former.gid) == (present.uid, present.gid)
        may_set = self._user is None or (has_same_owner and self._user.uid == present.uid)
        if former == present or not may_set or value.ending is None:
            return None
        store = self._space.store
        replaced_at = value.ended  # the revision at which the next file got this name
        if value.ending.is_deletion:
            records = [past.record for past in store.past_values(KEYS + key, whole=True, with_erased=True)]
            replaced_at = min(later.create_revision for later in records if later.mod_revision > value.ended)
        successor: Record | None = record
        if record.mod_revision != replaced_at:
            try:
                successor = store.get(KEYS + key, revision=replaced_at)
            except errors.Compacted:
                return None
        came_with_successor = successor is not None and self._owner(successor.attributes) == present
        return former if came_with_successor else None

    def _changes_to(self, wanted: Ownership, record: Record) -> Attributes:
        """Returns the attributes that give a key the `wanted` mode and owner."""
        present = self._owner(record.attributes)
        mode = stat.S_IMODE(wanted.mode)
        if (wanted.uid, wanted.gid) == (present.uid, present.gid):
            # A key with a stored owner can be neither renamed nor closed through secrets/keys/.
            return {MODE: mode}
        return {MODE: mode, UID: wanted.uid, GID: wanted.gid}

    def _reopen_directories(self, to_restore: _Directories, change: list[Operation]) -> list[str]:
        """Returns the commands that give each directory which `change` makes its former rights, or 0755."""
        commands = []
        marker_puts = sorted(operation for operation in change if operation[0] == PUT)
        for _, marker, _, _, attributes in marker_puts:
            prefix = marker[len(MARKERS) :]
            created = directory_ownership(attributes, self._space.uid, self._space.gid)
            wanted = to_restore.get(prefix) or created._replace(mode=stat.S_IFDIR | 0o755)
            commands += self._reopen([level.name for level in levels(prefix)], created, wanted)
        return commands

    def _reopen(self, names: list[bytes], actual: Ownership, wanted: Ownership) -> list[str]:
        """Returns the commands that give a path below kv/ the `wanted` rights, if it may lack a reader."""
        read_bits = 0o555 if stat.S_ISDIR(actual.mode) else 0o444
        commands = []
        has_other_owner = (actual.uid, actual.gid) != (wanted.uid, wanted.gid)
        is_public = actual.mode & read_bits == read_bits
        if has_other_owner and not is_public:
            commands.append(f"chown {wanted.uid}:{wanted.gid}")
        if wanted.mode & ~actual.mode & read_bits:
            commands.append(f"chmod {stat.S_IMODE(wanted.mode):04o}")
        needs_root = self._user is not None and (has_other_owner or self._user.uid != actual.uid)
        sudo = "sudo " if needs_root else ""
        return [
            command_line(sudo + command, b"/".join([self._mountpoint(), b"kv", *names]))
            for command in commands
        ]

    def _owner(self, attributes: Attributes) -> Ownership:
        return file_ownership(attributes, self._space.uid, self._space.gid)

    def _former_directories(self, key: bytes, revision: int) -> _Directories:
        """Returns the directories of a key at a revision. Below an unknown one, all count as unknown."""
        rights = self._rights
        directories: _Directories = {}
        is_known = True
        path = directories_of(place_of(key)[0])
        if rights.may_have_been_directory(key + b"/", revision, if_compacted=False):
            path.append(key + b"/")  # a key that is also a directory lies inside it, as %value
        for prefix in path:
            is_known = is_known and rights.is_known(prefix, revision)
            directories[prefix] = rights.ownership(rights.marker_at(prefix, revision)) if is_known else None
        return directories

    def _notes_on_unknown_modes(self, to_restore: _Directories, value: PastValue) -> list[str]:
        """Returns a note for each directory that comes back with a guessed mode and owner."""
        notes = []
        for prefix, former in to_restore.items():
            # Before the remembered changes, the lack of a marker does not prove that there was none.
            is_remembered = value.ended > self._rights.known_from
            is_exact = is_remembered or self._rights.marker_at(prefix, value.ended - 1)
            if prefix in self._restored or (former is not None and is_exact):
                continue
            name = prefix.decode(errors="backslashreplace")
            mode = "0755" if former else "0700"
            notes.append(f"the owner and mode of {name} are no longer known, so it gets mode {mode}")
        return notes

    def _limits(self, key: bytes, value: PastValue, directories: _Directories) -> list[Ownership]:
        """Returns the modes that limit who may read a restored value.

        One is the value's own mode. Others stand for a directory that protected the value, and for the place
        to which its file was renamed.
        """
        limits = [self._owner(value.record.attributes)]
        for prefix, former in directories.items():
            is_made_by_others = prefix not in self._restored and self._space.is_stored(prefix)
            has_changed = is_made_by_others and former != self._present_rights(prefix)
            if has_changed and (former is None or not _is_searchable(former)):
                limits.append(_PRIVATE)  # the directory may have kept out users whom it now lets in
        if value.has_left and (limit := self._limit_after_rename(key, value)):
            limits.append(limit)
        return limits

    def _limit_after_rename(self, key: bytes, value: PastValue) -> Ownership | None:
        """Returns who may read the file to which a value was renamed, or None if no rename is known."""
        oldest_first = reversed(self._space.store.past_values(KEYS + key, whole=True, with_erased=True))
        endings = [past.ending for past in oldest_first if past.ended >= value.ended]
        moves = [(ending.moved_to, ending.revision) for ending in endings if ending and ending.moved_to]
        if not moves:
            return None
        # The first rename counts, but one to an editor's backup only if there is no other.
        target, moved_at = min(moves, key=lambda move: is_backup(KEYS + key, move[0]))
        if self._space.head(target) is None:
            return self._last_readers(target, key, moved_at)
        return self._readers_at(target, key)

    def _readers_at(self, target: bytes, key: bytes) -> Ownership:
        """Returns the mode of the key to which `key` was renamed, or `_PRIVATE` if it is behind a closed
        directory that does not also protect `key`.
        """
        for prefix in directories_of(place_of(target[len(KEYS) :])[0]):
            if not key.startswith(prefix) and not _is_searchable(self._present_rights(prefix)):
                return _PRIVATE
        record = self._space.head(target)
        return self._owner(record.attributes) if record else _PRIVATE

    def _last_readers(self, target: bytes, key: bytes, moved_at: int) -> Ownership:
        """Does `_readers_at` for a target that is gone, by the mode with which that file was deleted."""
        for value in self._space.store.past_values(target, whole=True, with_erased=True):
            is_that_file = value.record.create_revision <= moved_at < value.ended
            ending = value.ending
            was_unlinked = ending is not None and ending.is_deletion and ending.moved_to == b""
            if is_that_file and was_unlinked:
                directories = self._rights.directories_at(target[len(KEYS) :], value.ended - 1)
                was_open = directories is not None and all(
                    key.startswith(prefix) or _is_searchable(former) for prefix, former in directories.items()
                )
                return self._owner(value.record.attributes) if was_open else _PRIVATE
        return _PRIVATE

    def _present_rights(self, prefix: bytes) -> Ownership:
        return self._rights.ownership(self._space.marker(prefix))

    def _as_root(
        self, change: list[Operation], to_restore: _Directories
    ) -> tuple[list[Compare], list[Operation]]:
        """Returns the compares and the change, with markers that give directories their former rights."""
        space = self._space
        markers = []
        for prefix, former in to_restore.items():
            needs_marker = former != self._rights.ownership(None)
            if needs_marker:
                mode, uid, gid = former or (stat.S_IRWXU, space.uid, space.gid)
                attributes = {MODE: stat.S_IMODE(mode), UID: uid, GID: gid, MTIME: space.clock.time_ns()}
                markers.append(put(MARKERS + prefix, b"", 0, attributes))
        return [absent(MARKERS + prefix) for prefix in to_restore], [*markers, *change]

    def _as_user(
        self, user: LocalUser, change: list[Operation], to_restore: _Directories
    ) -> tuple[list[Compare], list[Operation]]:
        """Checks a change against the user's rights, and returns its compares and the completed change.

        The missing directories become the user's, and are no more open to others than they were.
        """
        transaction = UserTransaction(self._rights, user)
        completed = []
        for operation in transaction.branch(change):
            if operation[0] == PUT:  # the marker of a missing directory
                _, marker, _, _, attributes = operation
                former = to_restore.get(marker[len(MARKERS) :]) or _PRIVATE
                created = directory_ownership(attributes, user.uid, user.gid)
                mode = _narrowed(created._replace(mode=former.mode | stat.S_IRWXU), former, 0o077)
                operation = put(marker, b"", 0, attributes | {MODE: stat.S_IMODE(mode)})
            completed.append(operation)
        return list(transaction.guards), completed


def _written_attributes(change: list[Operation]) -> Attributes:
    """Returns the attributes that a change writes to its key. The key's operation is its only UPDATE."""
    _, _, _, _, attributes = next(operation for operation in change if operation[0] == UPDATE)
    return dict(attributes)


def _with_mode(change: list[Operation], mode: int) -> list[Operation]:
    """Returns a change that also sets the mode of its key."""
    changed = []
    for operation in change:
        if operation[0] == UPDATE:
            _, key, value, lease, attributes = operation
            operation = update(key, value, lease, attributes | {MODE: mode})
        changed.append(operation)
    return changed


def _is_searchable(directory: Ownership) -> bool:
    """Whether everybody may enter a directory."""
    return directory.mode & _SEARCHABLE == _SEARCHABLE


def _narrowed(owner: Ownership, limit: Ownership, bits: int) -> int:
    """Returns a mode without those of `bits` that would give its group or others more than `limit` does."""
    if owner.gid == limit.gid:
        allowed = limit.mode
    else:
        # With another group, anybody may have been in either class, so only what both had is safe.
        everybody = limit.mode & (limit.mode >> 3) & 0o7
        allowed = everybody << 3 | everybody
    return owner.mode & (allowed | ~bits)
