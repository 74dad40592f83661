"""Interfaces and value types at the forge's boundary: byte sources, ref changes and users."""

from typing import NamedTuple, Protocol

from aspenfs.features.access.core.decision import UNRESTRICTED, Subject
from aspenfs.features.access.core.identity.former_names import UNIX_GROUP, FormerNames, OwnedName


class ByteSource(Protocol):
    """Random access to the bytes of an incoming pack or loose object."""

    @property
    def size(self) -> int: ...

    def read(self, offset: int, size: int) -> bytes: ...


class RefChange(NamedTuple):
    """A change of one ref. `old` and `new` are an id or `ref: NAME`, or None if the ref does not exist."""

    name: bytes
    old: bytes | None
    new: bytes | None


class Principal(NamedTuple):
    """A user as policies see them. `names` has `*`, the user's name and uid, and each group as `@group`.

    A Unix group is there as `@unix:group` too. `names` is empty for a user whose identity is disabled.
    """

    uid: int
    names: frozenset[str]
    host: str = ""
    token: str = ""  # the accessor of the token of a client by HTTP, whose `uid` is NO_UID
    person: str = ""  # the one of `names` that is its entity's
    signature: tuple[str, str] = ("", "")  # the name and the address that it has set for its commits
    subject: Subject = UNRESTRICTED
    ids: frozenset[str] = frozenset()  # of its entity and its groups
    former_names: FormerNames | None = None
    is_guest: bool = False
    guest_shares: frozenset[str] = frozenset()  # the repositories in a guest's own, unedited policy

    def is_called(self, name: str) -> bool:
        """Whether an entry of a list of people denotes the user."""
        return name.owner in self.ids if isinstance(name, OwnedName) else name in self.names

    @property
    def unix_groups(self) -> set[str]:
        """The entries `@NAME` of `names` that stand for a Unix group, and maybe for a group of people too."""
        return {f"@{name.removeprefix(UNIX_GROUP)}" for name in self.names if name.startswith(UNIX_GROUP)}

    def was(self, author: str, time_ns: int) -> bool:
        """Whether the user is the one who was recorded as `author` at that time."""
        present = self.former_names.follow(author, time_ns) if self.former_names else author
        return present.owner in self.ids if isinstance(present, OwnedName) else present == self.name

    @property
    def name(self) -> str:
        """The name that is recorded as the author. If `is_named`, a policy can refer to the user by it."""
        return self._own_name() or (f"token {self.token}" if self.token else ANONYMOUS)

    @property
    def is_named(self) -> bool:
        """Whether this is an identifiable user.

        False for anonymous clients and for tokens without an owner, of which one person can have many.
        """
        return bool(self._own_name())

    def _own_name(self) -> str:
        own_names = (name for name in self.names if name not in ("*", ANONYMOUS) and not name.startswith("@"))
        return self.person or min(own_names, key=lambda name: (name.isdigit(), name), default="")


ANONYMOUS = "anonymous"  # as a reader: everybody, also without a token
NO_UID = -1
ROOT_USER = Principal(0, frozenset(("*", "root", "0")))
