"""Audit records: one for each access to a secret, written before the response is sent.

    {"record":8,"time":"…","uid":1000,"gid":1000,"pid":4242,"command":"cat","token":"","remote":"",
     "operation":"read","path":"hmac-sha256:…","version":3,"result":"ok","revision":412,"chain":"…"}

Paths are recorded as HMACs, so the trail does not reveal which secrets exist. A caller who may request the
HMAC of a path can find its records, and an unsealed node can decrypt a copy of the path. This module defines
what a record holds and when it is written. The hash chain is in `chain.py`, the files are in
`features/access/service/audit/trail.py`.
"""

import base64
import hmac
import re
from collections.abc import Callable
from functools import lru_cache, partial
from types import TracebackType
from typing import Any, Final, NamedTuple, Protocol, Self

import msgpack
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core.audit.chain import ChainLink
from aspenfs.features.access.core.audit.names import OK
from aspenfs.features.access.core.request import CallerIdentity, SecretsResponse
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.access.core.tokens.batch_tokens import is_batch
from aspenfs.seams import Entropy
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import put

KEY: Final = "audit/key"
KEY_BYTES: Final = 32
HEADS: Final = b"s/a/"
_HASHES_KEPT: Final = 1024
_CONTENT: Final = b"\xff content"  # not UTF-8, so sys/audit-hash cannot be asked for its HMAC
_PATHS: Final = b"\xff paths"
_PATH_BYTES_MAX: Final = 512  # of an encrypted path; the rest is cut off
_PATH_BLOCK_BYTES: Final = 64  # before its encryption, a path is padded to a multiple of this
_TOKEN: Final = re.compile(r"(auth/token/(?:lookup|renew|revoke|revoke-orphan)/|hv[sb]\.).+", re.DOTALL)


class AuditRecord(NamedTuple):
    """The content of one audit record.

    `path` is the form that is recorded, normally an HMAC. `result` is "ok" or the name of the error. `token`
    is the token's accessor. `version` is the secret's version, or 0 if none applies. `revision` is the
    store's revision when the access ended.
    """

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
    client: str = ""  # the name of a client mount
    reason: str = ""  # why a login or a disabled person was refused, or a remark on a login
    entity: str = ""  # the name of the caller's entity
    entity_id: str = ""
    holder: str = ""  # the name on a token that has no entity
    act: str = ""  # see `acts.py`
    details: str = ""  # a JSON object; see `details.py`
    owner_id: str = ""  # the entity that owns the client
    repeats: int = 0  # how many requests it stands for, from the time `first_ns` on; see `counts.py`
    first_ns: int = 0
    sign_in_id: str = ""  # joins the two requests of a login with a second factor, in place of `ACT_IDS`

    def by(self, caller: CallerIdentity) -> AuditRecord:
        """Returns this record with the caller's token and entity."""
        if caller.person.id:
            return self._replace(token=caller.token, entity=caller.person.name, entity_id=caller.person.id)
        if caller.uid is not None:
            return self
        is_inherited = caller.entity == "root" and "root" not in caller.policies  # root made it for somebody
        holder = "" if is_inherited else caller.entity
        if not holder and is_batch(caller.shown):  # it has no accessor either
            holder = caller.name
        if self.client:  # its owner is the last maker of its token
            owners = (
                mark.removeprefix("entity:") for mark in caller.makers[-1:] if mark.startswith("entity:")
            )
            return self._replace(token=caller.token, holder=holder, owner_id=next(owners, ""))
        return self._replace(token=caller.token, holder=holder)


class Audit(Protocol):
    """The destination of this node's audit records."""

    def check_room(self) -> None:
        """Raises NoSpace or another error if no record can be written. The access must then be refused."""

    def write(self, access: AuditRecord) -> None:
        """Appends a record. It survives a crash of the process on return, and a power loss 250 ms later."""

    @property
    def place(self) -> str:
        """The directory that holds the audit files."""


class NoAudit:
    """An `Audit` that discards all records, for tests and the simulator."""

    place: Final = ""

    def check_room(self) -> None:
        pass

    def write(self, access: AuditRecord) -> None:
        pass


class AuditScope:
    """A context manager that writes one audit record on exit, whether the access succeeded or raised.

    The enclosed code may add details to the record with `add`.
    """

    def __init__(self, audit: Audit, revision: Callable[[], int], access: AuditRecord) -> None:
        self._audit = audit
        self._revision = revision
        self.access = access

    def __enter__(self) -> Self:
        self._audit.check_room()
        return self

    def add(self, **fields: Any) -> None:
        self.access = self.access._replace(**fields)

    def identified(self, caller: CallerIdentity) -> None:
        """Adds the caller's token and entity to the record."""
        self.access = self.access.by(caller)

    def answered(self, response: SecretsResponse) -> None:
        """Adds the response's outcome to the record: its error status, or else the secret's version."""
        if response.status >= 400 or response.errors:
            self.add(result=f"status {response.status or 400}")
        else:
            self.add(version=response.version)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is not None:
            self.add(result=kind.__name__)
        if isinstance(error, errors.AspenError) and error.reason == Reason.IDENTITY_DISABLED:
            self.add(reason="the identity is disabled")
        self._audit.write(self.access._replace(revision=self._revision()))


def unrecorded(operation: str, path: str) -> AuditScope:
    """Returns a scope whose record is discarded."""
    return AuditScope(NoAudit(), int, AuditRecord(operation, path))  # `int()` gives the revision 0


# --- paths ---


class HashedPath(str):
    """The HMAC of a path. `encrypted` returns the text that `PathHashes.decrypt` turns into the path."""

    encrypted: Callable[[], str]


class PathHashes:
    """Hashes paths for the audit trail with a cluster-wide HMAC key, which is stored like any secret."""

    def __init__(self, storage: EngineStorage, entropy: Entropy) -> None:
        self._storage = storage
        self._entropy = entropy
        self._hash: Callable[[str], HashedPath] | None = None  # set by `load`
        self._content_key = self._paths_key = b""

    async def load(self) -> Callable[[str], str]:
        """Returns the function that hashes a path. Creates the HMAC key if the cluster has none yet."""
        if self._hash is None:
            while (entry := await self._storage.get(KEY)) is None:
                try:
                    await self._storage.commit({KEY: self._entropy.random_bytes(KEY_BYTES)}, {KEY: 0})
                except errors.Conflict:
                    continue  # another node has made it
            key = entry.value
            self._content_key = hmac.digest(key, _CONTENT, "sha256")
            self._paths_key = hmac.digest(key, _PATHS, "sha256")
            self._hash = lru_cache(_HASHES_KEPT)(partial(_hashed, key, self._paths_key))
        return self._hash

    def decrypt(self, hashed: str, encrypted: str) -> str:
        """Returns the path of a hash, or "" if `encrypted` does not belong to it. Call `load` first."""
        try:
            padded = AESGCM(self._paths_key).decrypt(hashed.encode(), base64.b64decode(encrypted), None)
        except InvalidTag, ValueError:
            return ""
        return padded.rstrip(b"\0").decode(errors="replace")

    def conceal(self, path: str) -> str:
        """Returns a path's hash and, after a space, its encrypted copy. Call `load` first."""
        assert self._hash is not None
        hashed = self._hash(path)
        return f"{hashed} {hashed.encrypted()}"

    async def digest(self, path: str, content: bytes) -> bytes:
        """Returns a digest of a file's content, with which nobody can test a guess without the key."""
        await self.load()
        return hmac.digest(self._content_key, path.encode(errors="surrogatepass") + b"\0" + content, "sha256")


def _hashed(key: bytes, paths_key: bytes, path: str) -> HashedPath:
    text = hash_path(key, path)

    def encrypted() -> str:
        clear = _TOKEN.sub(r"\1...", path.strip("/")).encode(errors="replace")[:_PATH_BYTES_MAX]
        padded = clear + bytes(-len(clear) % _PATH_BLOCK_BYTES)
        # The HMAC is the nonce, so a nonce recurs only with the same plaintext.
        return base64.b64encode(AESGCM(paths_key).encrypt(text.encode(), padded, None)).decode()

    hashed = HashedPath(text)
    hashed.encrypted = encrypted
    return hashed


def hash_path(key: bytes, path: str) -> str:
    return "hmac-sha256:" + hmac.digest(key, path.strip("/").encode(errors="surrogatepass"), "sha256").hex()


# --- the replicated head of each node's trail ---


class TrailHead(NamedTuple):
    """The extent of a node's audit trail: the link of its newest record, and the number of its oldest one."""

    link: ChainLink
    first: int


class TrailHeads:
    """Stores the head of this node's audit trail in the replicated state.

    An attacker who truncates or rewrites the host's audit files cannot change this copy. `name` is empty for
    the trail of secrets. Nothing is stored unless `is_kept` returns true.
    """

    def __init__(self, store: Store, name: str = "", is_kept: Callable[[], bool] = lambda: True) -> None:
        self._store = store
        self._name = name
        self.is_kept = is_kept

    def of_condensed(self) -> TrailHeads:
        """Returns the heads of this trail's condensed files."""
        return TrailHeads(self._store, f"{self._name}.condensed", self.is_kept)

    def _key(self, node: int | None = None) -> bytes:
        return (
            HEADS + (self._store.node_id if node is None else node).to_bytes(8, "big") + self._name.encode()
        )

    def read(self, node: int | None = None) -> TrailHead | None:
        """Returns the head that this node has stored, or that `node` has for its trail of the same name."""
        row = self._store.get(self._key(node))
        if row is None:
            return None
        record, chain, first = msgpack.unpackb(row.value)
        return TrailHead(ChainLink(record, chain), first)

    async def write(self, head: TrailHead) -> None:
        await self._store.txn([], [put(self._key(), msgpack.packb([*head.link, head.first]))])
