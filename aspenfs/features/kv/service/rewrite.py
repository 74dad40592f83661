"""Writes an earlier value of a key as a new revision, so that it gets no reader that it did not have.

A key that exists keeps its owner and mode, less the read bits that the value lacked. A deleted key and its
removed directories return with their modes, and for root with their owners. What is unknown is closed.
"""

import stat
from typing import Final

from aspenfs import errors
from aspenfs.features.kv.service.user_txn import UserTransaction
from aspenfs.features.kv.tree.attributes import (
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
from aspenfs.vfs.values.paths import place_of

_SEARCHABLE: Final = 0o111
_PRIVATE: Final = Ownership(0o600, -1, -1)


class Rewriter:
    """Writes the values of one rollback, with the rights of `user`, or root's for None."""

    def __init__(self, rights: KeyRights, user: LocalUser | None, *, is_dry_run: bool) -> None:
        self._rights, self._space, self._user, self._is_dry_run = rights, rights.space, user, is_dry_run
        self._made: set[bytes] = set()  # the directories that it has brought back

    async def write(self, key: bytes, value: PastValue, now: Record | None) -> tuple[int, list[str]]:
        """Replaces `now`. Returns the revision, or 0 in a dry run, and notes on modes that may surprise.

        Raises Conflict, AccessDenied, NotADirectory, or an error of the store.
        """
        space, then = self._space, value.record
        kept = None if now is None or is_symlink(now) or is_symlink(then) else now
        directories = self._directories(key, value.ended - 1) if now is None else {}
        missing = {prefix: one for prefix, one in directories.items() if not space.is_stored(prefix)}
        notes = [note for prefix in missing if (note := self._note_on(prefix, missing[prefix], value))]
        attributes = stamp(space.clock.time_ns())
        if kept is None:
            names = (MODE, TYPE) if self._user else (MODE, TYPE, UID, GID, MAKER)
            attributes |= {
                name: one for name, one in then.attributes.items() if name in names or name.startswith(XATTR)
            }
        change = [delete(KEYS + key)] if now is not kept else []
        change.append(update(KEYS + key, then.value, 0, attributes))
        compares, change = (
            self._as_user(self._user, change, missing) if self._user else self._as_root(change, missing)
        )
        attributes = next(one[4] for one in change if one[0] == UPDATE)  # with the owner that it gets
        owner = self._owner(kept.attributes if kept else attributes)
        mode = owner.mode
        for limit in self._limits(key, value, directories):
            mode &= _narrowed(owner, limit, 0o044)
        if mode != owner.mode and not is_symlink(then):
            if self._user is not None and self._user.uid != owner.uid:
                raise errors.AccessDenied("that value had fewer readers, and only the owner can set the mode")
            attributes[MODE] = stat.S_IMODE(mode)
            notes.append(f"its mode becomes {stat.S_IMODE(mode):04o}, so that the value gets no new readers")
        self._made.update(missing)
        if self._is_dry_run:
            return 0, notes
        unchanged = compare_mod_revision(KEYS + key, EQUAL, now.mod_revision if now else 0)
        result = await space.store.txn([unchanged, *compares], change)
        if not result.succeeded:
            self._made.difference_update(missing)
            raise errors.Conflict(CHANGED_MEANWHILE)
        await space.store.committed(result.revision)
        return result.revision, notes

    def _owner(self, attributes: Attributes) -> Ownership:
        return file_ownership(attributes, self._space.uid, self._space.gid)

    def _directories(self, key: bytes, revision: int) -> dict[bytes, Ownership | None]:
        """Returns the directories of a key as they were, or None from the first one that is unknown."""
        rights, found, is_known = self._rights, dict[bytes, Ownership | None](), True
        path = directories_of(place_of(key)[0])
        if rights.may_have_been_directory(key + b"/", revision, if_compacted=False):
            path.append(key + b"/")
        for prefix in path:
            is_known = is_known and rights.is_known(prefix, revision)
            found[prefix] = rights.ownership(rights.marker_at(prefix, revision)) if is_known else None
        return found

    def _note_on(self, prefix: bytes, then: Ownership | None, value: PastValue) -> str:
        is_exact = value.ended > self._rights.known_from or self._rights.marker_at(prefix, value.ended - 1)
        if prefix in self._made or (then is not None and is_exact):
            return ""
        name, mode = prefix.decode(errors="backslashreplace"), "0755" if then else "0700"
        return f"the owner and mode of {name} are no longer known, so it gets mode {mode}"

    def _limits(
        self, key: bytes, value: PastValue, directories: dict[bytes, Ownership | None]
    ) -> list[Ownership]:
        """Returns the modes beyond whose readers a value must not go."""
        space, limits = self._space, [self._owner(value.record.attributes)]
        for prefix, then in directories.items():
            is_other = prefix not in self._made and space.is_stored(prefix) and then != self._now(prefix)
            if is_other and (then is None or then.mode & _SEARCHABLE != _SEARCHABLE):
                limits.append(_PRIVATE)
        if value.has_left:
            later = [one.ending for one in space.store.past_values(KEYS + key) if one.ended >= value.ended]
            targets = [one.moved_to for one in reversed(later) if one and one.moved_to]
            if target := min(targets, key=lambda one: is_backup(KEYS + key, one), default=None):
                limits.append(self._readers_at(target, key))
        return limits

    def _readers_at(self, target: bytes, key: bytes) -> Ownership:
        """Returns the mode of the key to which `key` was renamed, if no other directory closes that."""
        others = (one for one in directories_of(place_of(target[len(KEYS) :])[0]) if not key.startswith(one))
        is_open = all(self._now(prefix).mode & _SEARCHABLE == _SEARCHABLE for prefix in others)
        return (
            self._owner(record.attributes) if is_open and (record := self._space.head(target)) else _PRIVATE
        )

    def _now(self, prefix: bytes) -> Ownership:
        return self._rights.ownership(self._space.marker(prefix))

    def _as_root(
        self, change: list[Operation], missing: dict[bytes, Ownership | None]
    ) -> tuple[list[Compare], list[Operation]]:
        space, markers = self._space, []
        for prefix, then in missing.items():
            if then != self._rights.ownership(None):
                mode, uid, gid = then or (stat.S_IRWXU, space.uid, space.gid)
                attributes = {MODE: stat.S_IMODE(mode), UID: uid, GID: gid, MTIME: space.clock.time_ns()}
                markers.append(put(MARKERS + prefix, b"", 0, attributes))
        return [absent(MARKERS + prefix) for prefix in missing], [*markers, *change]

    def _as_user(
        self, user: LocalUser, change: list[Operation], missing: dict[bytes, Ownership | None]
    ) -> tuple[list[Compare], list[Operation]]:
        checked = UserTransaction(self._rights, user)
        change = checked.branch(change)
        for _, marker, _, _, attributes in (one for one in change if one[0] == PUT):
            made = directory_ownership(attributes, user.uid, user.gid)
            then = missing.get(marker[len(MARKERS) :]) or _PRIVATE
            attributes[MODE] = stat.S_IMODE(
                _narrowed(made._replace(mode=then.mode | stat.S_IRWXU), then, 0o077)
            )
        return list(checked.guards), change


def _narrowed(owner: Ownership, limit: Ownership, bits: int) -> int:
    """Returns a mode without those of `bits` that would give its group or others more than `limit` does."""
    everybody = limit.mode & limit.mode >> 3 & 0o7
    allowed = limit.mode if owner.gid == limit.gid else everybody << 3 | everybody
    return owner.mode & (allowed | ~bits)
