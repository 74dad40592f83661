"""The state that a mount keeps for one repository: its host-local files, and its recent users."""

import logging
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core.revision_cache import RevisionCache
from aspenfs.features.forge.core.audit import record_read
from aspenfs.features.forge.core.formats import first_push_advice
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.tree.bare.creation import Creation, Makers
from aspenfs.features.forge.tree.bare.local_files import ForgeHost, LocalFileTable
from aspenfs.features.forge.tree.bare.work_files import WorkFiles
from aspenfs.features.forge.tree.principals import PrincipalResolver
from aspenfs.lru import Lru
from aspenfs.vfs.tree import Caller

log = logging.getLogger(__name__)

RECENT_VISIT_NS: Final = 60_000_000_000
REPEATED_NS: Final = 50_000_000  # far less than the 5 s for which the groups of the host are cached
ACCEPTED_BYTES_MAX: Final = 500_000  # some 1,000 branches of the latest pushes
PACK_NAMES_BYTES_MAX: Final = 100_000  # some 200 names; a library needs one only right after its push


class UserIds(NamedTuple):
    uid: int
    gid: int


class ApparentOwner:
    """Chooses the user who appears to own a bare repository's directories.

    Git refuses a repository that another user owns, so the owner is the last visitor. The kernel may cache
    that, unless another user has visited recently (`is_shared`); then it requests the attributes for each
    caller. One inode per user would not work: when a name resolves to another inode, getcwd(2), and so git,
    fails for all processes in the old one.

    The callback `changed` drops the attributes from the kernel's cache.
    """

    def __init__(self, monotonic_ns: Callable[[], int], changed: Callable[[], None], user: UserIds) -> None:
        self._now = monotonic_ns
        self._changed = changed
        self.user = user
        self.is_shared = False
        # The last visit of `user`, and the last one of another user.
        self._visit_ns = self._other_ns = monotonic_ns() - RECENT_VISIT_NS

    def visit(self, user: UserIds) -> None:
        now_ns = self._now()
        if user.uid != self.user.uid:
            self.user = user
            self._other_ns = self._visit_ns
            if not self.is_shared:
                self._changed()
        self._visit_ns = now_ns
        self.is_shared = now_ns - self._other_ns < RECENT_VISIT_NS


class MountedRepository:
    """One repository as this mount sees it, with its host-local files.

    `fresh` is a barrier: it returns once this node has applied everything that was committed before the call.

    One git command makes hundreds of requests. `recent` has the time until which a check of read access, or
    its audit record, stands for the same ones after it. Any change of a repository's settings, an identity
    or a denial empties it, so it delays no revocation.
    """

    def __init__(
        self,
        *,
        forge: Forge,
        identity: bytes,
        host: ForgeHost,
        people: PrincipalResolver,
        fresh: Callable[[], Awaitable[None]],
        owner: ApparentOwner,
        local: LocalFileTable,
        makers: Makers | None = None,
        recent: RevisionCache[Hashable, int] | None = None,
    ) -> None:
        self._recent = recent
        self.forge = forge
        self.id = identity
        self.host = host
        self.people = people
        self.fresh = fresh
        self.owner = owner
        self.local = local
        self.creation = Creation(forge, identity, host, makers or Makers({}))
        self.work = WorkFiles(forge, identity, host)
        # The changes that the update hook has accepted, by uid, push and ref.
        self.accepted = Lru[Hashable, RefChange].of_bytes(ACCEPTED_BYTES_MAX)
        # What each push that runs the update hook has deleted so far, by uid and pid.
        self.push_deletions: dict[tuple[int, int], list[RefChange]] = {}
        # The names of stored packs, by a library's name for them.
        self.pack_names = Lru[Hashable, bytes].of_bytes(PACK_NAMES_BYTES_MAX)
        self.time_ns = forge.clock.time_ns()  # of the last change of a ref, as far as this mount has seen
        self._refs_version = -1
        self._advised_pusher = 0  # the last thread for which `advise_first_push` has logged
        self._any_loose = -1, False  # an `objects_version`, and whether it had any loose object

    @property
    def repository(self) -> Repository:
        """The repository. Raises Stale if it was deleted."""
        return self.forge.by_id(self.id)

    def who(self, user: UserIds) -> Principal:
        return self.people.who(user.uid, user.gid)

    def admit(self, user: UserIds) -> None:
        """Makes the user the apparent owner. Raises AccessDenied if the user may not read the repository."""
        self.check_reader(*user)
        self.owner.visit(user)

    def check_reader(self, uid: int, gid: int) -> None:
        """Raises AccessDenied if the user may not read the repository, and Stale if it was deleted."""
        key = (self.id, uid, gid)
        if self._is_recent(key):
            return
        settings = self.repository.settings
        who = self.people.who(uid, gid)
        if not settings.may_read(who):
            record_read(settings.name, who, errors.AccessDenied)
            raise errors.AccessDenied(f"{settings.name}: you are not a reader of this repository")
        self._note_recent(key)

    def record_open(self, caller: Caller) -> None:
        key = (self.id, caller.uid, caller.gid, caller.pid)
        if self._is_recent(key):
            return
        record_read(self.repository.settings.name, self.people.who(caller.uid, caller.gid), pid=caller.pid)
        self._note_recent(key)

    def _is_recent(self, key: Hashable) -> bool:
        until_ns = self._recent.get(key) if self._recent else None
        return until_ns is not None and self.forge.clock.monotonic_ns() < until_ns

    def _note_recent(self, key: Hashable) -> None:
        if self._recent is not None:
            self._recent.keep(key, self.forge.clock.monotonic_ns() + REPEATED_NS, self.forge.store.revision)

    def note_refs(self) -> None:
        """Advances `time_ns` if refs have changed since the last call."""
        version = self.repository.refs.version
        if version != self._refs_version:
            self._refs_version = version
            self.time_ns = max(self.forge.clock.time_ns(), self.time_ns + 1)

    def ref_below(self, path: bytes) -> bool:
        return next(self.repository.refs.below(path + b"/"), None) is not None

    def has_loose(self, first: bytes) -> bool:
        """Returns whether the id of a loose object begins with this byte.

        A push probes all 256 bytes, so the common case of no loose objects at all is cached.
        """
        repository = self.repository
        if self._any_loose[0] != repository.objects_version:
            self._any_loose = repository.objects_version, bool(repository.loose(b"", limit=1))
        return self._any_loose[1] and bool(repository.loose(first, limit=1))

    def note_command(self, thread: int) -> None:
        """Notes that a git process uses the repository. The child of one is part of its command."""
        replaced = self.repository.replaced
        if thread in replaced.commands:
            return
        if (process := self.host.callers.process(thread)) is not None and process.name == b"git":
            replaced.commands[thread] = replaced.commands.get(process.parent, replaced.revision)

    def advise_first_push(self, thread: int) -> None:
        """Logs advice on SHA-256 once for each process that serves a push while there are no objects."""
        if thread == self._advised_pusher or self.repository.has_objects:
            return
        if self.host.callers.runs(thread, b"git-receive-pack"):
            self._advised_pusher = thread
            name = self.repository.settings.name
            log.info("first push repository=%s: %s", name, first_push_advice(name))

    def drop_abandoned(self) -> None:
        """Removes the host-local files of processes that have exited."""
        for table in (self.local, self.work.table):
            table.drop_abandoned(self.host.callers, self.forge.clock.time_ns())
        with suppress(errors.AspenError):  # the repository is deleted, or the state cannot be read
            self.repository.replaced.drop_ended(self.host.callers.is_alive)
            self.creation.end_if_over()
        for uid, pid in list(self.push_deletions):
            if not self.host.callers.is_alive(pid):
                del self.push_deletions[uid, pid]
