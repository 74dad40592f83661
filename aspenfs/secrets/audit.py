"""The audit trail: one record for each access to a secret, written before the answer.

    {"record":8,"time":"…","uid":1000,"gid":1000,"pid":4242,"command":"cat","token":"","remote":"",
     "operation":"read","path":"hmac-sha256:…","version":3,"result":"ok","revision":412,"chain":"…"}

Paths are there as HMAC: the trail does not say which secrets there are, and whoever may ask for the HMAC of
a path finds its records. Belongs here: who, what, which path, and when a record is written. Not here: how
records hang together (`audit_chain.py`), files (`runtime/audit/trail.py`).
"""

import hmac
from collections.abc import Callable
from functools import lru_cache
from types import TracebackType
from typing import Any, Final, NamedTuple, Protocol, Self

import msgpack

from aspenfs import errors
from aspenfs.kv.store import Store
from aspenfs.kv.types import put
from aspenfs.seams import Entropy
from aspenfs.secrets.audit_chain import Link
from aspenfs.secrets.request import Response
from aspenfs.secrets.storage import Storage

KEY: Final = "audit/key"
KEY_BYTES: Final = 32
HEADS: Final = b"s/a/"
OK: Final = "ok"
_HASHES_KEPT: Final = 1024


class Access(NamedTuple):
    """`path`: as the record shows it. `result`: "ok", or the name of the error. `token`: its accessor.
    `version`: of a secret; 0: none that could be named. `revision`: of the state when it ended."""

    operation: str
    path: str
    result: str = OK
    version: int = 0
    revision: int = 0
    uid: int | None = None
    gid: int | None = None
    pid: int | None = None
    token: str = ""
    remote: str = ""


class Audit(Protocol):
    """Where the records of this node go."""

    def check_room(self) -> None:
        """NoSpace, or what else keeps records from being written: then nothing may be done."""

    def write(self, access: Access) -> None:
        """When it returns, the record survives the end of this process; 250 ms later, a loss of power."""

    @property
    def place(self) -> str:
        """The directory of the files."""


class NoAudit:
    """For those who have no files: tests, the simulator."""

    place: Final = ""

    def check_room(self) -> None:
        pass

    def write(self, access: Access) -> None:
        pass


class Entry:
    """`with` one: its record is written at the end, whatever comes of the access. What happens meanwhile may
    add to `access`."""

    def __init__(self, audit: Audit, revision: Callable[[], int], access: Access) -> None:
        self._audit, self._revision, self.access = audit, revision, access

    def __enter__(self) -> Self:
        self._audit.check_room()
        return self

    def add(self, **fields: Any) -> None:
        self.access = self.access._replace(**fields)

    def answered(self, response: Response) -> None:
        """What the answer says besides: a version, an error with a status of its own."""
        if response.status >= 400 or response.errors:
            self.add(result=f"status {response.status or 400}")
        else:
            self.add(version=response.version)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is not None:
            self.add(result=kind.__name__)
        self._audit.write(self.access._replace(revision=self._revision()))


def unrecorded(operation: str, path: str) -> Entry:
    return Entry(NoAudit(), int, Access(operation, path))


# --- paths ---


class PathHashes:
    """Paths as HMACs, by a key of the cluster's that is sealed like any secret."""

    def __init__(self, storage: Storage, entropy: Entropy) -> None:
        self._storage, self._entropy = storage, entropy
        self._made: Callable[[str], str] | None = None

    async def load(self) -> Callable[[str], str]:
        """The function that makes them. The first call that there ever is makes the key."""
        if self._made is None:
            while (entry := await self._storage.get(KEY)) is None:
                try:
                    await self._storage.commit({KEY: self._entropy.random_bytes(KEY_BYTES)}, {KEY: 0})
                except errors.Conflict:
                    continue  # another node has made it
            key = entry.value
            self._made = lru_cache(_HASHES_KEPT)(lambda path: hash_path(key, path))
        return self._made


def hash_path(key: bytes, path: str) -> str:
    return "hmac-sha256:" + hmac.digest(key, path.strip("/").encode(errors="surrogatepass"), "sha256").hex()


# --- what the cluster knows of each node's trail ---


class Head(NamedTuple):
    """`first`: the oldest record that is kept."""

    link: Link
    first: int


class Heads:
    """The newest durable record of this node, in the replicated state: who cuts or rewrites the files of a
    host cannot change that."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def _key(self) -> bytes:
        return HEADS + self._store.node_id.to_bytes(8, "big")

    def read(self) -> Head | None:
        row = self._store.get(self._key())
        if row is None:
            return None
        record, chain, first = msgpack.unpackb(row.value)
        return Head(Link(record, chain), first)

    async def write(self, head: Head) -> None:
        await self._store.txn([], [put(self._key(), msgpack.packb([*head.link, head.first]))])
