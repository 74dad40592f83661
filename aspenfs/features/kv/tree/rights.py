"""Decides what a local user may do with a key, as the kernel does for the key's path in the mount.

The kernel checks the modes and owners that this tree reports, and cannot be asked about a key that is gone or
about another process. So its rules (`host/local_user.py`) are applied here to the same attributes. Keys have
no ACLs. A disabled identity and a `deny` on keys/ come first.

Markers have no history, so the node remembers the last 10,000 changes of directories' modes and owners. A
version of a key is shown if its path was open then, and is open now. Before the remembered changes, a
directory is judged by its oldest known mode if the rows prove that it had that mode (`mode_age.py`).
Otherwise the answer is `Compacted`. Each part of such a directory gets that answer, with keys or without.
Otherwise a user could find the names of its keys by halving the range.

If a user closes a key by chmod(2), that does not reach the history of the key's former name, nor that of an
editor's copy. So only root sees those among a key's last values. A watch must not lose the events of renamed
keys, so it follows a value to its present name and judges that (`may_read_value`).

A *marker* is the row with a directory's mode and owner; an implicit directory has none. A directory is named
by its *prefix*, such as b"app/", which is empty for kv/ itself.
"""

import os
import stat
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.decision import (
    Decision,
    Listed,
    Subject,
    SubjectOfUser,
    decide,
    unrestricted,
)
from aspenfs.features.access.core.policies import copy_names
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.kv.tree.attributes import directory_ownership, file_ownership
from aspenfs.features.kv.tree.key_space import MARKERS, KeySpace
from aspenfs.features.kv.tree.mode_age import mode_since, removed_at
from aspenfs.host.local_user import LocalUser, MountView, Ownership
from aspenfs.lru import Lru
from aspenfs.state_machine.history.endings import DISPLACES, Ending
from aspenfs.state_machine.history.past_values import PastValue
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.levels import MODE_AGES
from aspenfs.state_machine.types import NO_ATTRIBUTES, Attributes, Event, Record, prefix_end
from aspenfs.vfs.values.paths import levels, place_of

CHANGES_MAX: Final = 10_000  # of directories' modes and owners, remembered to judge older versions of keys
_WITNESSES_MAX: Final = 16  # keys that are read to prove the age of a directory
_RENAMES_MAX: Final = 64  # through which a version is followed; each save by Vim makes two
_DEPARTURES_KEPT: Final = 256
NOW: Final = 0  # in place of a revision: only the present modes and owners count
_READ: Final = SecretsOperation.READ
_MOUNT_ROOT: Final = Ownership(stat.S_IFDIR | 0o755, 0, 0)


class KeyRights:
    """Knows the modes and owners of the directories of kv/, now and at recent revisions.

    Markers have no history in the store. Without the past, removing a closed directory would open the
    versions of its keys to every watch.
    """

    def __init__(self, space: KeySpace, view: MountView, subjects: SubjectOfUser = unrestricted) -> None:
        self.space = space
        self.view = view
        self.subjects = subjects
        # By prefix, the remembered changes of a directory, the oldest first: the revision of each, and the
        # marker before it. `_order` has the revision and prefix of them all, so that the oldest can go.
        self._former: dict[bytes, deque[tuple[int, Record | None]]] = {}
        self._order = deque[tuple[int, bytes]]()
        self._listeners: set[Callable[[], None]] = set()
        self._known_from = space.store.revision
        # Caches, by key, the revision that `departure` was asked about and its answer.
        self._departures: Lru[bytes, tuple[int, Attributes, Ending]] = Lru(_DEPARTURES_KEPT)
        space.store.observe(self._observe, (MARKERS,))

    def forget(self) -> None:
        """Drops the past, after the state was replaced without events."""
        self._former.clear()
        self._order.clear()
        self._known_from = self.space.store.revision
        self._notify()

    @contextmanager
    def listening(self, listener: Callable[[], None]) -> Iterator[None]:
        """Calls `listener` if the mode or owner of a directory changes during the block."""
        self._listeners.add(listener)
        try:
            yield
        finally:
            self._listeners.discard(listener)

    def _notify(self) -> None:
        while self._listeners:
            self._listeners.pop()()

    def changes_from(self, first: int) -> Iterator[tuple[int, bytes]]:
        """Yields revision and prefix of the changes of directories from revision `first` on, the newest
        first. Raises Compacted if they are not all known.
        """
        if first <= self._known_from:
            raise errors.Compacted(self._known_from + 1)
        return takewhile(lambda change: change[0] >= first, reversed(self._order))

    def _observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        for key, record, previous in events:
            if not key.startswith(MARKERS):
                continue
            if record and previous and self.ownership(record) == self.ownership(previous):
                continue  # only its times or extended attributes have changed
            prefix = key[len(MARKERS) :]
            if previous is not None:  # it is kept without its extended attributes, which may be large
                ownership = dict(zip(Ownership._fields, self.ownership(previous), strict=True))
                previous = previous._replace(attributes=ownership, mod_revision=mode_since(previous))
            self._former.setdefault(prefix, deque()).append((revision, previous))
            self._order.append((revision, prefix))
            if self.ownership(record) != self.ownership(previous):
                self._notify()
        while len(self._order) > CHANGES_MAX:
            _, prefix = self._order.popleft()
            former = self._former[prefix]
            self._known_from = max(self._known_from, former.popleft()[0])
            if not former:
                del self._former[prefix]

    def ownership(self, marker: Record | None) -> Ownership:
        attributes = NO_ATTRIBUTES if marker is None else marker.attributes
        return directory_ownership(attributes, self.space.uid, self.space.gid)

    def is_guarded(self, prefix: bytes) -> bool:
        """Whether a directory, or one above it, is closed to all but root and the daemon's user."""
        owners = (self.ownership(self.space.marker(directory)) for directory in directories_of(prefix))
        # 0o011 are the bits that let the group and the others enter a directory.
        return any(owner.uid in (0, self.space.uid) and not owner.mode & 0o011 for owner in owners)

    def is_public(self, prefix: bytes) -> bool:
        """Whether the modes of a directory and of those above it let everybody enter it."""
        owners = (self.ownership(self.space.marker(directory)) for directory in directories_of(prefix))
        return all(owner.mode & 0o011 == 0o011 for owner in owners)

    def marker_at(self, prefix: bytes, revision: int) -> Record | None:
        """Returns a directory's marker after `revision`, or the oldest one that is known."""
        oldest = self.space.marker(prefix)
        for ended, marker in reversed(self._former.get(prefix, ())):
            if ended <= revision:
                break
            oldest = marker
        return oldest

    @property
    def known_from(self) -> int:
        """The revision after which all changes of directories are remembered."""
        return self._known_from

    def is_known(self, prefix: bytes, revision: int) -> bool:
        """Whether a directory has kept its mode and owner between `revision` and the known past."""
        if revision >= self._known_from:
            return True
        if removed_at(prefix, self.space.store) > revision:
            return False
        marker = self.marker_at(prefix, revision)
        base = KEYS + prefix
        if marker is not None:
            since = mode_since(marker)
            if since <= revision:
                return True
            # The marker's mode is newer. That is harmless only if the marker has merely made an implicit
            # directory explicit, with the mode and owner that it had anyway.
            if since > marker.create_revision or self.ownership(marker) != self.ownership(None):
                return False
        if not prefix or self.space.store.had_level(MODE_AGES, revision):
            return True
        # Older releases record no removal. But rmdir needs an empty directory, so an older key rules it out.
        keys = self.space.store.range(base, prefix_end(base), limit=_WITNESSES_MAX, keys_only=True)
        return any(record.create_revision <= revision for _, record in keys)

    def may_have_been_directory(self, prefix: bytes, revision: int, *, if_compacted: bool = True) -> bool:
        """Whether there is a trace of a directory at a revision before the known past."""
        store = self.space.store
        base = KEYS + prefix
        if self.marker_at(prefix, revision) or removed_at(prefix, store) > revision:
            return True
        try:
            page = store.page(base, prefix_end(base), 1, revision=revision, keys_only=True)
        except errors.Compacted:
            return if_compacted
        # The keys beyond a page of absent ones count as a trace, which can only narrow a user's rights.
        return bool(page.rows) or page.rest is not None

    def directories_at(self, key: bytes, revision: int) -> dict[bytes, Ownership] | None:
        """Returns the directories that a key was in at a revision, which may be compacted, by prefix. Returns
        None if their modes and owners are no longer known.
        """
        path = directories_of(place_of(key)[0])
        as_directory = key + b"/"
        if self.may_have_been_directory(as_directory, revision, if_compacted=False):
            path.append(as_directory)
        if not all(self.is_known(prefix, revision) for prefix in path):
            return None
        return {prefix: self.ownership(self.marker_at(prefix, revision)) for prefix in path}

    def departure(self, key: bytes, revision: int) -> tuple[Attributes, Ending] | None:
        """Caches `Store.departure`, which reads all later versions, for a watch that asks about each."""
        if (cached := self._departures.get(key)) is not None:
            holds_from, attributes, ending = cached
            if holds_from <= revision < ending.revision:
                return attributes, ending
        if (departure := self.space.store.departure(KEYS + key, revision)) is None:
            return None
        record, ending = departure
        self._departures.keep(key, (revision, record.attributes, ending))
        return record.attributes, ending


def _originals(key: bytes) -> list[bytes]:
    """Returns the keys of which this one may be an editor's copy, such as app/conf for app/conf~."""
    return [name.encode("latin-1") for name in copy_names.originals(key.decode("latin-1"))]


def is_for_root(key: bytes, value: PastValue) -> bool:
    """Whether one of a key's last values is closed to users, whatever its mode."""
    return value.has_left or bool(value.ended and _originals(key))


def directories_of(prefix: bytes) -> list[bytes]:
    """Returns the prefixes of a directory and of those above it, from the top."""
    return [b"", *(level.directory for level in levels(prefix))]


class UserAccess:
    """One user's rights to the keys of a request for the user keys [start, end); by default, to keys that it
    names. It caches verdicts, so it must not be used across an await.

    A name that the request does not give needs the right to list its directory. Raises AccessDenied if the
    user is disabled, or denied the start of the range; that ends a watch too.

    Each question about reading adds to an earlier one:

        may_find          the key's directories are open, now and at a revision
        may_read_version  `may_find`, and the policy and the file's mode, then and now, allow reading
        may_read_value    `may_read_version`, and `may_read_destination` if the value was renamed since
        may_read_ended    `may_read_version` now, and the directories were open when the value ended

    A watch uses them through `may_see_event`, and a key's history through `readable_values`.
    """

    def __init__(
        self,
        rights: KeyRights,
        user: LocalUser,
        keys: tuple[bytes, bytes] | None = None,
        subject: Subject | None = None,
    ) -> None:
        self._rights = rights
        self._view = rights.view
        self._space = rights.space
        self._user = user
        self._named = None if keys is None else _named_directory(*keys)  # the directory that a range lists
        self._keys = keys or (b"", b"")
        self._verdicts: dict[tuple[bytes, int], bool] = {}  # of `_enters`, by prefix and revision
        self.subject = subject or rights.subjects(user.uid, user.gid)
        if keys is not None:
            self.by_policy(keys[0], _READ).require()

    def by_policy(self, key: bytes, action: SecretsOperation, listed: Listed | None = None) -> Decision:
        """Decides by the user's identity and the `deny` rules. Modes count only through `listed`."""
        return decide(self.subject, action, "keys/" + key.decode(errors="surrogateescape"), listed)

    def _by_modes(self, key: bytes, action: SecretsOperation, act: str, is_open: bool) -> Decision:
        rule = "the modes and owners of its path allow it" if is_open else str(self.denied(act, key))
        return self.by_policy(key, action, Listed(is_open, rule))

    def decide(self, key: bytes, action: SecretsOperation) -> Decision:
        """Decides whether the user may read, delete or else write a key, which need not exist."""
        record = self._space.store.get(KEYS + key)
        if action is _READ:
            return self._read(key, record)
        if action is SecretsOperation.DELETE:
            return self._removal(key, record)
        if record is not None:
            return self._write(key, self.file(record.attributes))
        path = [level.directory for level in levels(self.parent(key))]
        deepest_existing = next(filter(self._space.is_stored, reversed(path)), b"")
        return self._write(key, self.directory(deepest_existing))

    def file(self, attributes: Attributes) -> Ownership:
        return file_ownership(attributes, self._space.uid, self._space.gid)

    def directory(self, prefix: bytes) -> Ownership:
        return self._rights.ownership(self._space.marker(prefix))

    def may_find(self, key: bytes, revision: int = NOW) -> bool:
        """Whether the user could learn that the key exists, now and also at `revision`.
        Raises Compacted if that is no longer known.
        """
        rights = self._rights
        as_directory = key + b"/"  # a key that is also a directory lies inside it
        if not (self._enters(place_of(key)[0], revision) and self._allows(as_directory, os.X_OK, revision)):
            return False
        is_old = NOW < revision < rights.known_from
        if (
            is_old
            and rights.may_have_been_directory(as_directory, revision)
            and not rights.is_known(as_directory, revision)
        ):
            raise errors.Compacted(rights.known_from + 1)
        return True

    def may_read_version(self, key: bytes, attributes: Attributes, revision: int) -> bool:
        """Whether the user may see the version that a key had at `revision`. Raises as `may_find`."""
        if not self._view.allows(self._user, os.R_OK, self.file(attributes)):
            return False
        present = self._space.store.get(KEYS + key)
        is_open = present is None or self._view.allows(self._user, os.R_OK, self.file(present.attributes))
        return is_open and self.by_policy(key, _READ).is_allowed and self.may_find(key, revision)

    def may_read_ended(self, key: bytes, attributes: Attributes, ended: int) -> bool:
        """Whether the user could read a value of a key just before it has `ended`, and can read the key now.
        That revision may be compacted. If the modes of its directories then are unknown, the answer is no.
        """
        if not self.may_read_version(key, attributes, NOW):
            return False
        directories = self._rights.directories_at(key, ended - 1)
        return directories is not None and all(
            self._view.allows(self._user, self._wanted(prefix), owner)
            for prefix, owner in directories.items()
        )

    def may_read_value(self, key: bytes, attributes: Attributes, revision: int) -> bool:
        """Whether the user may read a version, both under this key and where its value has gone since."""
        return self.may_read_version(key, attributes, revision) and self.may_read_destination(key, revision)

    def may_read_destination(self, key: bytes, revision: int) -> bool:
        """Whether the user may read a key's value of `revision` at the place where it has ended up.

        It follows the value through renames, and a deleted copy to its original. The caller has judged the
        first place already, so a value that has never moved passes.
        """
        for move_count in range(_RENAMES_MAX):
            present = self._space.store.get(KEYS + key)
            has_stayed = present is not None and present.create_revision <= revision
            may_have_left = present is None or not has_stayed or DISPLACES in present.attributes
            departure = self._rights.departure(key, revision) if may_have_left else None
            if departure is None:
                if not move_count:
                    return True
                if present is None or not has_stayed:
                    return False
                return self.may_read_version(key, present.attributes, NOW)
            attributes, ending = departure
            revision = ending.revision
            if ending.moved_to:
                key = ending.moved_to[len(KEYS) :]
            elif originals := _originals(key):  # one that exists is preferred
                key = max(originals, key=lambda original: self._space.head(KEYS + original) is not None)
            else:  # it was deleted here
                return not move_count or self.may_read_ended(key, attributes, revision)
        return False

    def readable_values(self, key: bytes, values: list[PastValue], *, is_named: bool) -> list[PastValue]:
        """Returns those of a key's last values that the user may read; none if the newest is closed.

        In a range, a deleted key shows only to a user who could restore it. That is because programs leave
        copies under random names, which no later chmod(2) reaches.
        """
        shown = [value for value in values if self._may_read_past_value(key, value)]
        if not shown or shown[0] is not values[0]:
            return []
        is_found = is_named or not shown[0].ended or self.decide(key, SecretsOperation.UPDATE).is_allowed
        return shown if is_found else []

    def _may_read_past_value(self, key: bytes, value: PastValue) -> bool:
        if is_for_root(key, value):
            return False
        if value.ended:
            return self.may_read_ended(key, value.record.attributes, value.ended)
        return self.may_read_version(key, value.record.attributes, NOW)

    def may_see_event(self, event: Event, revision: int) -> bool:
        """Whether a watch may show an event: the version that it has made, or else the one it has deleted."""
        key, record, previous = event
        name = key[len(KEYS) :]
        if record is not None:
            return self.may_read_value(name, record.attributes, revision)
        return previous is not None and self.may_read_version(name, previous.attributes, revision - 1)

    def could_read_replaced(self, event: Event, revision: int) -> bool:
        """Whether the user could read the version that an event has replaced, while it was the newest."""
        key, _, previous = event
        return (
            previous is not None
            and self._view.allows(self._user, os.R_OK, self.file(previous.attributes))
            and self.by_policy(key[len(KEYS) :], _READ).is_allowed
            and self.may_find(key[len(KEYS) :], revision - 1)
        )

    def is_affected(self, prefix: bytes, revision: int) -> bool:
        """Whether `revision` has opened or closed a directory for the user, who can reach its parent."""
        rights = self._rights
        wanted = self._wanted(prefix)
        before, after = (
            self._view.allows(self._user, wanted, rights.ownership(rights.marker_at(prefix, at_revision)))
            for at_revision in (revision - 1, revision)
        )
        parents = directories_of(prefix)[:-1]
        return before != after and all(self._allows(parent, self._wanted(parent), NOW) for parent in parents)

    def require_range(self, start: bytes) -> None:
        """Raises AccessDenied unless the user may list the directory, or read the one key, that the request
        names.
        """
        if self._named is None:
            self.require_read(start)
        elif not self._enters(self._named, NOW):
            self._by_modes(self._named, SecretsOperation.LIST, "list", False).require()

    def unknown_directories(self, revision: int) -> Iterator[bytes]:
        """Yields the directories that the request covers only in part, and whose mode at `revision` is
        unknown.

        Their keys raise Compacted. The caller must raise it also if they have keys only outside the range.
        """
        if revision >= self._rights.known_from:
            return
        start, end = self._keys
        above = {level.directory for bound in self._keys for level in levels(place_of(bound)[0])}
        for prefix in sorted(above - {end} | {b""}):
            is_covered_in_part = prefix < start or (end and KEYS + end < prefix_end(KEYS + prefix))
            if is_covered_in_part:
                try:
                    self._enters(prefix, max(revision, 1))
                except errors.Compacted:
                    yield prefix

    def require_read(self, key: bytes) -> Record | None:
        """Returns a key's record, or None if it is absent. Raises AccessDenied."""
        record = self._space.store.get(KEYS + key)
        self._read(key, record).require()
        return record

    def _read(self, key: bytes, record: Record | None) -> Decision:
        is_open = self.may_find(key) if record is None else self.may_read_version(key, record.attributes, NOW)
        return self._by_modes(key, _READ, "read", is_open)

    def parent(self, key: bytes) -> bytes:
        """Returns the prefix of the directory that a key's file is in, or would be in."""
        return key + b"/" if self._space.is_stored(key + b"/") else place_of(key)[0]

    def require_removal(self, key: bytes, record: Record | None) -> None:
        """Raises AccessDenied unless the user may unlink a key. An absent one counts as the user's own."""
        self._removal(key, record).require()

    def _removal(self, key: bytes, record: Record | None) -> Decision:
        file = self.file(record.attributes) if record else Ownership(0, self._user.uid, 0)
        is_open = self._view.allows_removal(self._user, self.directory(self.parent(key)), file)
        return self._by_modes(key, SecretsOperation.DELETE, "delete", is_open and self.may_find(key))

    def require_write(self, key: bytes, target: Ownership) -> None:
        """Raises AccessDenied unless the user may write `target`: a key's file, or the directory that is to
        get the key. A symbolic link cannot be written.
        """
        self._write(key, target).require()

    def _write(self, key: bytes, target: Ownership) -> Decision:
        is_open = not stat.S_ISLNK(target.mode) and self._view.allows(self._user, os.W_OK, target)
        action = SecretsOperation.CREATE if stat.S_ISDIR(target.mode) else SecretsOperation.UPDATE
        return self._by_modes(key, action, "write", is_open and self.may_find(key))

    def denied(self, act: str, key: bytes) -> errors.AccessDenied:
        path = key.decode(errors="backslashreplace")
        return errors.AccessDenied(f"uid {self._user.uid} may not {act} {'kv/' + path!r:.200}")

    def _enters(self, prefix: bytes, revision: int) -> bool:
        """Whether the user may pass a directory and those above it, now and at `revision`.

        Raises Compacted if the answer would be yes, but rests on a mode that is no longer known.
        """
        if (verdict := self._verdicts.get((prefix, revision))) is not None:
            return verdict
        path = directories_of(prefix)
        verdict = self._view.allows(self._user, os.X_OK, _MOUNT_ROOT) and all(
            self._allows(directory, self._wanted(directory), revision) for directory in path
        )
        if verdict and revision != NOW:
            is_known = all(self._rights.is_known(directory, revision) for directory in path)
            if not is_known:
                raise errors.Compacted(self._rights.known_from + 1)
        self._verdicts[prefix, revision] = verdict
        return verdict

    def _wanted(self, prefix: bytes) -> int:
        """Returns the rights that the request needs on a directory: to search it, and perhaps to list it."""
        is_listed = self._named is not None and len(prefix) >= len(self._named)
        return os.X_OK | os.R_OK if is_listed else os.X_OK

    def _allows(self, prefix: bytes, wanted: int, revision: int) -> bool:
        """Whether one directory gives the user these rights, now and at `revision`."""
        if not self._view.allows(self._user, wanted, self.directory(prefix)):
            return False
        if revision == NOW:
            return True
        former = self._rights.ownership(self._rights.marker_at(prefix, revision))
        return self._view.allows(self._user, wanted, former)


def _named_directory(start: bytes, end: bytes) -> bytes | None:
    """Returns the deepest directory that has all of a range, or None if the range is one key. An empty `end`
    means no end.
    """
    if end == start + b"\0":
        return None
    deepest = b""
    for level in levels(start[: start.rfind(b"/") + 1]):
        if end and end <= prefix_end(level.directory):
            deepest = level.directory
    return deepest
