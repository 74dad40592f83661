"""What this mount keeps of one repository: its files on this host, and who has used it lately."""

from collections.abc import Awaitable, Callable, Hashable
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.forge.forge import Forge
from aspenfs.forge.ports import RefChange, Who
from aspenfs.forge.repository import Repository
from aspenfs.lru import Lru
from aspenfs.views.forge.local import Host, Locals
from aspenfs.views.forge.people import People

LATELY_NS: Final = 60_000_000_000
ACCEPTED_BYTES_MAX: Final = 500_000  # some 1,000 branches of the latest pushes
PACK_NAMES_BYTES_MAX: Final = 100_000  # some 200 names; a library needs one only right after its push


class User(NamedTuple):
    uid: int
    gid: int


class Owner:
    """The user whom the directories of a bare repository show as their owner: git refuses those of others.

    It is the last visitor. The kernel may cache that, unless another user has visited lately (`is_shared`);
    then it requests the attributes for each caller. An inode for each user would not do: when a name leads to
    another inode, getcwd(2) fails for all processes in the former one, and git with it.

    `changed` drops the attributes from the kernel."""

    def __init__(self, monotonic_ns: Callable[[], int], changed: Callable[[], None]) -> None:
        self._now, self._changed = monotonic_ns, changed
        self.user = User(0, 0)
        self.is_shared = False
        self._visit_ns = self._other_ns = monotonic_ns() - LATELY_NS

    def visit(self, user: User) -> None:
        now_ns = self._now()
        if user.uid != self.user.uid:
            self.user, self._other_ns = user, self._visit_ns
            if not self.is_shared:
                self._changed()
        self._visit_ns = now_ns
        self.is_shared = now_ns - self._other_ns < LATELY_NS


class Area:
    """`fresh` returns when reads of this node show all that was committed anywhere before."""

    def __init__(
        self,
        forge: Forge,
        identity: bytes,
        host: Host,
        people: People,
        fresh: Callable[[], Awaitable[None]],
        owner: Owner,
    ) -> None:
        self.forge, self.id, self.host, self.people = forge, identity, host, people
        self.fresh, self.owner = fresh, owner
        self.local = Locals()
        # The changes that `verdict.py` has accepted, by uid, push and ref.
        self.accepted = Lru[Hashable, RefChange].of_bytes(ACCEPTED_BYTES_MAX)
        # The names of stored packs, by a library's name for them.
        self.pack_names = Lru[Hashable, bytes].of_bytes(PACK_NAMES_BYTES_MAX)
        self.time_ns = forge.clock.time_ns()  # of the last change of a ref, as far as this mount has seen
        self._refs_version = -1
        self._any_loose = -1, False  # as of that version of the objects

    @property
    def repository(self) -> Repository:
        """Stale: it was deleted."""
        return self.forge.by_id(self.id)

    def who(self, user: User) -> Who:
        return self.people.who(user.uid, user.gid)

    def admit(self, user: User) -> None:
        """AccessDenied, or the user is the owner now."""
        settings = self.repository.settings
        if not settings.may_read(self.who(user)):
            raise errors.AccessDenied(f"{settings.name}: not a reader")
        self.owner.visit(user)

    def note_refs(self) -> None:
        """Moves `time_ns` on if refs have changed."""
        version = self.repository.refs.version
        if version != self._refs_version:
            self._refs_version = version
            self.time_ns = max(self.forge.clock.time_ns(), self.time_ns + 1)

    def ref_below(self, path: bytes) -> bool:
        return next(self.repository.refs.below(path + b"/"), None) is not None

    def has_loose(self, first: bytes) -> bool:
        """Whether a loose object begins with this byte. A push asks for all 256, and mostly there is none."""
        repository = self.repository
        if self._any_loose[0] != repository.objects_version:
            self._any_loose = repository.objects_version, bool(repository.loose(b"", limit=1))
        return self._any_loose[1] and bool(repository.loose(first, limit=1))

    def drop_abandoned(self) -> None:
        """Removes what ended processes have left on this host."""
        self.local.drop_abandoned(self.host.is_alive, self.forge.clock.time_ns())
