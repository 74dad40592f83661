"""What the forge needs of others: chunks that are counted, and people."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from aspenfs.kv.types import Compare, Operation, TxnResult


class Chunks(Protocol):
    """The chunk store, and transactions that count what they name."""

    def put(self, data: bytes) -> bytes:
        """The digest of up to 1 MiB, which is kept until a transaction names it or `release`. NoSpace."""

    def release(self, digests: Sequence[bytes]) -> None:
        """Each `put` is matched by one."""

    async def read(self, digest: bytes, offset: int, size: int) -> bytes:
        """Part of a chunk, from another node if it is not on this one. Unavailable."""

    async def txn(
        self, compares: Sequence[Compare], then: Sequence[Operation], named: Mapping[bytes, int]
    ) -> TxnResult:
        """As `Store.txn`; `named`: by how much the counts of chunks change with it."""

    async def yield_to_loop(self) -> None:
        """Between the steps of long work."""


class Source(Protocol):
    """Bytes that are taken in."""

    @property
    def size(self) -> int: ...

    def read(self, offset: int, size: int) -> bytes: ...


class RefChange(NamedTuple):
    """`old` and `new` are the content of the ref's file, or None where the ref does not exist."""

    name: bytes
    old: bytes | None
    new: bytes | None


class Who(NamedTuple):
    """A user as policies name him: `names` has *, his name and number, and his groups as @group."""

    uid: int
    names: frozenset[str]
    host: str = ""
    token: str = ""  # the accessor of the token of a client by HTTP, whose `uid` is NO_UID

    @property
    def name(self) -> str:
        """The author of what this user writes; unless it is a token of nobody, a policy can use it."""
        return self._own_name() or (f"token {self.token}" if self.token else ANONYMOUS)

    @property
    def is_named(self) -> bool:
        """False for a client without a token, and for a token of nobody: anybody can have many of those."""
        return bool(self._own_name())

    def _own_name(self) -> str:
        own = (name for name in self.names if name not in ("*", ANONYMOUS) and not name.startswith("@"))
        return min(own, key=lambda name: (name.isdigit(), name), default="")


ANONYMOUS = "anonymous"  # as a reader: everybody, also without a token
NO_UID = -1
ROOT_USER = Who(0, frozenset(("*", "root", "0")))
