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

    async def breathe(self) -> None:
        """Between the steps of long work."""


class Source(Protocol):
    """Bytes that are taken in."""

    @property
    def size(self) -> int: ...

    def read(self, offset: int, size: int) -> bytes: ...


class Who(NamedTuple):
    """A user as policies name him: `names` has *, his name and number, and his groups as @group."""

    uid: int
    names: frozenset[str]
    host: str = ""
    token: str = ""  # the accessor of the token of a client by HTTP, whose `uid` is NO_UID


NO_UID = -1
ROOT_USER = Who(0, frozenset(("*", "root", "0")))
