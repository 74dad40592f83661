"""Writes an earlier value of a key as a new revision, so that it gets no reader that it did not have.

A key that exists keeps its owner and mode, less the read bits that the value lacked. A key that was deleted
or replaced by another file returns with its mode, and for root with its owner; so do its removed directories.
What is unknown is closed, and the caller gets the commands that open it.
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
from aspenfs.state_machine.endings import is_backup
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.past_values import PastValue
from aspenfs.state_machine.types import (
    EQUAL,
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
_PRIVATE: Final = Ownership(0o600, -1, -1)
SOME_MOUNT: Final = b"MOUNTPOINT"  # in commands, if this host does not mount the whole tree


class Rewritten(NamedTuple):
    """`revision` is 0 in a dry run. `notes` name modes that may surprise, and `reopen` is as in `Outcome`."""

    revision: int
    notes: list[str]
    reopen: list[str]


class Rewriter:
    """Writes the values of one rollback, with the rights of `user`, or root's for None."""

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
        self._made: set[bytes] = set()  # the directories that it has brought back

    async def write(self, key: bytes, value: PastValue, now: Record | None) -> Rewritten:
        """Replaces `now`. Raises Conflict, AccessDenied, NotADirectory, or an error of the store.

        It chooses the key's attributes, and builds the change with any missing directories, as the user or as
        root. Then it takes from the mode the read bits that the value lacked, collects the commands that
        would open the key again, and commits if the key is still `now`.
        """
        space = self._space
        former = value.record
        # The present key is updated in place, unless either side is a symbolic link: then it is made anew.
        updated = None if now is None or is_symlink(now) or is_symlink(former) else now
        directories = self._directories(key, value.ended - 1) if now is None else {}
        missing_directories = {
            prefix: ownership for prefix, ownership in directories.items() if not space.is_stored(prefix)
        }
        notes = [
            note
            for prefix in missing_directories
            if (note := self._note_on(prefix, missing_directories[prefix], value))
        ]
        attributes = stamp(space.clock.time_ns())
        if updated is None:
            names = (MODE, TYPE) if self._user else (MODE, TYPE, UID, GID, MAKER, CREATOR)
            attributes |= {
                name: setting
                for name, setting in former.attributes.items()
                if name in names or name.startswith(XATTR)
            }
        elif replaced := self._replaced_rights(key, value, updated):
            attributes |= self._changes_to(replaced, updated)
            notes.append("it gets back the mode and owner that it had before another file replaced it")
        change = [delete(KEYS + key)] if now is not updated else []
        change.append(update(KEYS + key, former.value, 0, attributes))
        compares, change = (
            self._as_user(self._user, change, missing_directories)
            if self._user
            else self._as_root(change, missing_directories)
        )
        attributes = next(
            operation[4] for operation in change if operation[0] == UPDATE
        )  # with the owner that it gets
        owner = self._owner({**updated.attributes, **attributes} if updated else attributes)
        reopen = self._reopen_directories(missing_directories, change)
        if not is_symlink(former):
            narrowed = self._within(owner, self._limits(key, value, directories))
            if narrowed != owner:
                mode = stat.S_IMODE(narrowed.mode)
                # These attributes are part of `change`.
                attributes[MODE] = mode
                notes.append(f"its mode becomes {mode:04o}, so that the value gets no new readers")
            path = path_of(key, is_directory=space.is_stored(key + b"/"))
            for_former_readers = self._reopen(path, narrowed, self._owner(former.attributes))
            reopen += for_former_readers or self._reopen(path, narrowed, owner)
        revision = await self._commit(key, now, compares, change)
        self._made.update(missing_directories)
        return Rewritten(revision, notes, reopen)

    async def delete(self, key: bytes, now: Record) -> int:
        """Deletes a key that is still `now`. Returns the revision, and raises like `write`."""
        change = [delete(KEYS + key)]
        compares, change = self._as_user(self._user, change, {}) if self._user else ([], change)
        return await self._commit(key, now, compares, change)

    async def _commit(
        self, key: bytes, now: Record | None, compares: list[Compare], change: list[Operation]
    ) -> int:
        if self._is_dry_run:
            return 0
        store = self._space.store
        unchanged = compare_mod_revision(KEYS + key, EQUAL, now.mod_revision if now else 0)
        result = await store.txn([unchanged, *compares], change)
        if not result.succeeded:
            raise errors.Conflict(CHANGED_MEANWHILE)
        await store.committed(result.revision)
        return result.revision

    def _within(self, owner: Ownership, limits: list[Ownership]) -> Ownership:
        """Returns `owner` without the read bits that a limit lacks. Raises AccessDenied."""
        mode = owner.mode
        for limit in limits:
            mode &= _narrowed(owner, limit, 0o044)
        if mode != owner.mode and self._user is not None and self._user.uid != owner.uid:
            raise errors.AccessDenied("that value had fewer readers, and only the owner can set the mode")
        return owner._replace(mode=mode)

    def _replaced_rights(self, key: bytes, value: PastValue, now: Record) -> Ownership | None:
        """Returns the mode and owner of a value, if the present ones came with the file that replaced it.

        A file of mktemp(1) brings mode 0600 along, for example. A later chmod(2) is a decision, and stays.
        """
        former = self._owner(value.record.attributes)
        present = self._owner(now.attributes)
        has_same_owner = (former.uid, former.gid) == (present.uid, present.gid)
        may_set = self._user is None or (has_same_owner and self._user.uid == present.uid)
        if former == present or not may_set or value.ending is None:
            return None
        store = self._space.store
        arrived = value.ended
        if value.ending.is_deletion:
            values = store.past_values(KEYS + key, whole=True)
            arrived = min(
                past.record.create_revision for past in values if past.record.mod_revision > arrived
            )
        try:
            successor = now if now.mod_revision == arrived else store.get(KEYS + key, revision=arrived)
        except errors.Compacted:
            return None
        return former if successor and self._owner(successor.attributes) == present else None

    def _changes_to(self, wanted: Ownership, now: Record) -> Attributes:
        """Returns the attributes that give a key the `wanted` mode and owner."""
        present = self._owner(now.attributes)
        mode = stat.S_IMODE(wanted.mode)
        if (wanted.uid, wanted.gid) == (present.uid, present.gid):
            # A key with a stored owner can be neither renamed nor closed through secrets/keys/.
            return {MODE: mode}
        return {MODE: mode, UID: wanted.uid, GID: wanted.gid}

    def _reopen_directories(
        self, missing: dict[bytes, Ownership | None], change: list[Operation]
    ) -> list[str]:
        commands = []
        for _, marker, _, _, attributes in sorted(operation for operation in change if operation[0] == PUT):
            prefix = marker[len(MARKERS) :]
            created = directory_ownership(attributes, self._space.uid, self._space.gid)
            wanted = missing.get(prefix) or created._replace(mode=stat.S_IFDIR | 0o755)
            commands += self._reopen([level.name for level in levels(prefix)], created, wanted)
        return commands

    def _reopen(self, names: list[bytes], got: Ownership, wanted: Ownership) -> list[str]:
        """Returns the commands that give a path below kv/ the `wanted` rights, if it may lack a reader."""
        reading = 0o555 if stat.S_ISDIR(got.mode) else 0o444
        commands = []
        has_other_owner = (got.uid, got.gid) != (wanted.uid, wanted.gid)
        if has_other_owner and got.mode & reading != reading:
            commands.append(f"chown {wanted.uid}:{wanted.gid}")
        if wanted.mode & ~got.mode & reading:
            commands.append(f"chmod {stat.S_IMODE(wanted.mode):04o}")
        needs_root = self._user is not None and (has_other_owner or self._user.uid != got.uid)
        sudo = "sudo " if needs_root else ""
        return [
            command_line(sudo + command, b"/".join([self._mountpoint(), b"kv", *names]))
            for command in commands
        ]

    def _owner(self, attributes: Attributes) -> Ownership:
        return file_ownership(attributes, self._space.uid, self._space.gid)

    def _directories(self, key: bytes, revision: int) -> dict[bytes, Ownership | None]:
        """Returns the directories of a key as they were, or None from the first one that is unknown."""
        rights = self._rights
        directories = dict[bytes, Ownership | None]()
        is_known = True
        path = directories_of(place_of(key)[0])
        if rights.may_have_been_directory(key + b"/", revision, if_compacted=False):
            path.append(key + b"/")
        for prefix in path:
            is_known = is_known and rights.is_known(prefix, revision)
            directories[prefix] = rights.ownership(rights.marker_at(prefix, revision)) if is_known else None
        return directories

    def _note_on(self, prefix: bytes, then: Ownership | None, value: PastValue) -> str:
        is_exact = value.ended > self._rights.known_from or self._rights.marker_at(prefix, value.ended - 1)
        if prefix in self._made or (then is not None and is_exact):
            return ""
        name = prefix.decode(errors="backslashreplace")
        mode = "0755" if then else "0700"
        return f"the owner and mode of {name} are no longer known, so it gets mode {mode}"

    def _limits(
        self, key: bytes, value: PastValue, directories: dict[bytes, Ownership | None]
    ) -> list[Ownership]:
        """Returns the modes beyond whose readers a value must not go."""
        space = self._space
        limits = [self._owner(value.record.attributes)]
        for prefix, former in directories.items():
            is_other = prefix not in self._made and space.is_stored(prefix) and former != self._now(prefix)
            if is_other and (former is None or former.mode & _SEARCHABLE != _SEARCHABLE):
                limits.append(_PRIVATE)
        if value.has_left:
            values = space.store.past_values(KEYS + key, whole=True)
            later = [past.ending for past in reversed(values) if past.ended >= value.ended]
            moves = [(ending.moved_to, ending.revision) for ending in later if ending and ending.moved_to]
            if moves:
                target, moved = min(moves, key=lambda move: is_backup(KEYS + key, move[0]))
                exists = space.head(target) is not None
                limits.append(
                    self._readers_at(target, key) if exists else self._last_readers(target, key, moved)
                )
        return limits

    def _last_readers(self, target: bytes, key: bytes, moved: int) -> Ownership:
        """Like `_readers_at` for a target that is gone: the mode with which the renamed file was deleted."""
        for value in self._space.store.past_values(target, whole=True):
            is_that_file = value.record.create_revision <= moved < value.ended
            if is_that_file and value.ending and value.ending.is_deletion and value.ending.moved_to == b"":
                directories = self._rights.directories_at(target[len(KEYS) :], value.ended - 1)
                was_open = directories is not None and all(
                    key.startswith(prefix) or former.mode & _SEARCHABLE == _SEARCHABLE
                    for prefix, former in directories.items()
                )
                return self._owner(value.record.attributes) if was_open else _PRIVATE
        return _PRIVATE

    def _readers_at(self, target: bytes, key: bytes) -> Ownership:
        """Returns the mode of the key to which `key` was renamed, if no other directory closes that."""
        others = (
            prefix
            for prefix in directories_of(place_of(target[len(KEYS) :])[0])
            if not key.startswith(prefix)
        )
        is_open = all(self._now(prefix).mode & _SEARCHABLE == _SEARCHABLE for prefix in others)
        return (
            self._owner(record.attributes) if is_open and (record := self._space.head(target)) else _PRIVATE
        )

    def _now(self, prefix: bytes) -> Ownership:
        return self._rights.ownership(self._space.marker(prefix))

    def _as_root(
        self, change: list[Operation], missing: dict[bytes, Ownership | None]
    ) -> tuple[list[Compare], list[Operation]]:
        space = self._space
        markers = []
        for prefix, former in missing.items():
            if former != self._rights.ownership(None):
                mode, uid, gid = former or (stat.S_IRWXU, space.uid, space.gid)
                attributes = {MODE: stat.S_IMODE(mode), UID: uid, GID: gid, MTIME: space.clock.time_ns()}
                markers.append(put(MARKERS + prefix, b"", 0, attributes))
        return [absent(MARKERS + prefix) for prefix in missing], [*markers, *change]

    def _as_user(
        self, user: LocalUser, change: list[Operation], missing: dict[bytes, Ownership | None]
    ) -> tuple[list[Compare], list[Operation]]:
        checked = UserTransaction(self._rights, user)
        change = checked.branch(change)
        for _, marker, _, _, attributes in (operation for operation in change if operation[0] == PUT):
            created = directory_ownership(attributes, user.uid, user.gid)
            former = missing.get(marker[len(MARKERS) :]) or _PRIVATE
            attributes[MODE] = stat.S_IMODE(
                _narrowed(created._replace(mode=former.mode | stat.S_IRWXU), former, 0o077)
            )
        return list(checked.guards), change


def _narrowed(owner: Ownership, limit: Ownership, bits: int) -> int:
    """Returns a mode without those of `bits` that would give its group or others more than `limit` does."""
    everybody = limit.mode & limit.mode >> 3 & 0o7
    allowed = limit.mode if owner.gid == limit.gid else everybody << 3 | everybody
    return owner.mode & (allowed | ~bits)
