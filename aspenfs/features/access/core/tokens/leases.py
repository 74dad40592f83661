"""sys/leases: secret leases, and the revocation that runs when one expires.

    lease/PATH/ID               a lease; its id is PATH/ID, where PATH is the path of the request
    expiry/SECONDS-PATH/ID      the index by expiry time, for `tidy`
    token/ACCESSOR/PATH/ID      the index by token: a lease ends with its token

If an engine fails to revoke a lease, the lease remains and `tidy` retries each minute.
"""

import json
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import islice, takewhile
from typing import Any, Final, NamedTuple, Protocol

from aspenfs import errors, limits
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.logins import names
from aspenfs.features.access.core.mounts import Tuning, capped_warning
from aspenfs.features.access.core.request import (
    DONE,
    JSON,
    CallerIdentity,
    SecretLease,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine.retry import Retry

SECOND_NS: Final = 1_000_000_000
_ID_BYTES: Final = 16
_BATCH: Final = limits.TXN_OPS_MAX // 3  # leases removed by one commit: each has three rows


class LeaseHolder(NamedTuple):
    """The token that bounds a secret lease: its accessor ("" for none), and a batch token's expiry."""

    accessor: str
    expires_ns: int = 0


class LeaseEnvironment(Protocol):
    """The access to mounts and tokens that secret leases need."""

    async def end_lease(self, path: str, data: JSON) -> None:
        """Has an engine revoke a leased secret, by writing `data` to `path`."""

    async def tuning(self, path: str) -> Tuning | None:
        """Returns the limits of the mount that contains `path`; None if there is no such mount."""

    async def holder(self, caller: CallerIdentity) -> LeaseHolder | None:
        """Returns the holder for the caller's secret leases, or None if its token is no longer valid."""

    async def revoke_tokens(self, prefix: str) -> None:
        """Revokes the tokens that were created at `prefix` or below it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredLease:
    """A secret lease as it is stored. When it ends, `data` is written to `revoke`, a path that includes the
    mount.
    """

    revoke: str
    data: Mapping[str, Any] = field(default_factory=dict)
    accessor: str = ""  # of the token that asked
    ttl_s: int
    renewable: bool
    issued_ns: int
    renewed_ns: int = 0
    expires_ns: int


class SecretLeases:
    def __init__(
        self, storage: EngineStorage, clock: Clock, entropy: Entropy, around: LeaseEnvironment
    ) -> None:
        self._storage = storage
        self._clock = clock
        self._entropy = entropy
        self._environment = around

    async def begin(
        self, response: SecretsResponse, mount: str, path: str, caller: CallerIdentity
    ) -> SecretsResponse:
        """Stores the secret lease of `response`, if it has one, and returns the response with the lease's id.

        `path` is the full path of the request, and `mount` is the path of its engine.
        """
        lease = response.lease
        if lease is None or not lease.revoke or lease.id:
            return response
        holder = await self._environment.holder(caller)
        tuning = await self._environment.tuning(mount) or Tuning()
        now = self._clock.time_ns()
        ttl_s = min(lease.duration_s, tuning.bound_s or lease.duration_s)
        # A lease of a batch token ends with that token at the latest, and cannot be renewed.
        if holder is not None and holder.expires_ns:
            ttl_s = min(ttl_s, max(0, holder.expires_ns - now) // SECOND_NS)
        stored = StoredLease(
            revoke=f"{mount}/{lease.revoke}",
            data=lease.data,
            accessor=holder.accessor if holder is not None else "",
            ttl_s=ttl_s,
            renewable=lease.renewable and not (holder is not None and holder.expires_ns),
            issued_ns=now,
            expires_ns=now + ttl_s * SECOND_NS,
        )
        id_ = f"{path}/{self._entropy.random_bytes(_ID_BYTES).hex()}"
        await self._storage.commit(
            {f"lease/{id_}": _packed(stored), **dict.fromkeys(_links(id_, stored), b"")}
        )
        # A revocation of the token meanwhile may have looked for its leases before this one was stored.
        if await self._environment.holder(caller) is None:
            await self._expire(id_)
            raise errors.AccessDenied("permission denied: the token became invalid during the request")
        warnings = [capped_warning("TTL", lease.duration_s, ttl_s)] if ttl_s < lease.duration_s else []
        lease = replace(lease, id=id_, duration_s=ttl_s, renewable=stored.renewable)
        return replace(response, lease=lease, warnings=[*response.warnings, *warnings])

    def has_below(self, path: str) -> bool:
        return bool(self._storage.names(f"lease/{path}/", limit=1))

    async def forget_below(self, path: str) -> None:
        """Deletes the secret leases of a removed mount. No engine is called, since another mount may take the
        path.
        """
        while rows := list(islice(self._storage.walk(f"lease/{path}/"), _BATCH)):
            gone = list(rows)
            for row, entry in zip(rows, await self._storage.get_many(rows), strict=True):
                if entry is not None:
                    gone += _links(row.removeprefix("lease/"), StoredLease(**json.loads(entry.value)))
            await self._storage.commit(dict.fromkeys(gone))

    async def _forget_unmounted(self) -> None:
        """Deletes the secret leases that an interrupted unmount left behind. It skips the leases of existing
        mounts unread.
        """
        unvisited = self._storage.names("lease/")
        while unvisited:
            path = unvisited.pop()
            if await self._environment.tuning(path.rstrip("/")) is not None:
                continue
            if path.endswith("/"):
                unvisited += [path + name for name in self._storage.names(f"lease/{path}")]
            elif stored := await self._find(path):
                lease, _ = stored
                await self._storage.commit(dict.fromkeys((f"lease/{path}", *_links(path, lease))))

    async def of_token(self, accessor: str) -> AsyncIterator[StoredLease]:
        for row in list(self._storage.walk(prefix := f"token/{accessor}/")):
            if stored := await self._find(row.removeprefix(prefix)):
                lease, _ = stored
                yield lease

    async def end_of_tokens(self, accessors: Sequence[str]) -> None:
        """Revokes the secret leases of the tokens with these accessors. `tidy` retries those that fail."""
        for accessor in accessors:
            prefix = f"token/{accessor}/"
            for row in list(self._storage.walk(prefix)):
                await self._expire(row.removeprefix(prefix))

    async def tidy(self, now_ns: int) -> None:
        """Deletes the leases of removed mounts, and revokes those that have expired."""
        await self._forget_unmounted()
        end = f"expiry/{now_ns // SECOND_NS:012d}-"
        due = list(takewhile(lambda row: row <= end, self._storage.walk("expiry/")))
        for row in due:
            id_ = row.partition("-")[2]
            await self._finish(id_, forced=False, patient=True)
            if self._storage.stat(f"lease/{id_}") is None and self._storage.stat(row) is not None:
                await self._storage.commit({row: None})  # it was renewed and ended at the same time

    # --- Engine ---

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        first, _, rest = request.path.partition("/")
        operation = request.operation
        data = request.data
        if first == "lookup" and operation is SecretsOperation.LIST:
            return names.listed(self._storage.names(f"lease/{rest.rstrip('/')}/" if rest else "lease/"))
        if operation not in (SecretsOperation.CREATE, SecretsOperation.UPDATE):
            raise errors.NotSupported("unsupported operation")
        match first:
            case "lookup":
                id_, held, _ = await self._named(data, rest)
                return SecretsResponse(data=self._show(id_, held))
            case "renew":
                return await self._renew(data, rest)
            case "revoke":
                id_ = _id(data, rest)
                await self._finish(id_, forced=False)
            case "revoke-prefix" | "revoke-force":
                prefix = rest or fields.text(data, "prefix", "")
                if not prefix.strip("/"):
                    raise errors.InvalidArgument("missing prefix")
                await self._environment.revoke_tokens(prefix.strip("/"))
                await self._finish_all(prefix.strip("/"), forced=first == "revoke-force")
            case "tidy":
                await self.tidy(self._clock.time_ns())
                return SecretsResponse(status=202, warnings=["Tidy operation successfully finished."])
            case _:
                raise errors.NotFound(f"no handler for this path: sys/leases/{request.path}")
        return DONE

    async def exists(self, path: str) -> bool:
        return True

    async def _find(self, id_: str) -> tuple[StoredLease, int] | None:
        """Returns a lease and the revision of its row, or None."""
        entry = await self._storage.get(f"lease/{id_}")
        return (StoredLease(**json.loads(entry.value)), entry.revision) if entry is not None else None

    async def _named(self, data: JSON, rest: str) -> tuple[str, StoredLease, int]:
        """Returns the id, lease and revision that a request names. Raises InvalidArgument if it has ended."""
        id_ = _id(data, rest)
        stored = await self._find(id_)
        if stored is None or await self._is_over(id_, stored[0]):
            raise errors.InvalidArgument("invalid lease")
        return id_, *stored

    async def _is_over(self, id_: str, held: StoredLease) -> bool:
        """Whether a lease has expired, its mount is gone, or its token is no longer valid."""
        return (
            held.expires_ns <= self._clock.time_ns()
            or await self._environment.tuning(id_) is None
            or await self._environment.holder(CallerIdentity(name="", token=held.accessor)) is None
        )

    async def _renew(self, data: JSON, rest: str) -> SecretsResponse:
        retry = Retry("too many concurrent changes to this lease: try again")
        while retry.attempt():
            id_, held, revision = await self._named(data, rest)
            if not held.renewable:
                raise errors.InvalidArgument("lease is not renewable")
            max_s = (await self._environment.tuning(id_) or Tuning()).max_s
            now_ns = self._clock.time_ns()
            increment_s = fields.duration_s(data, "increment") or held.ttl_s
            expires_ns = min(now_ns + increment_s * SECOND_NS, held.issued_ns + max_s * SECOND_NS)
            if expires_ns <= now_ns:
                raise errors.InvalidArgument("past the max TTL, cannot renew")
            if await self._change(
                id_, held, replace(held, expires_ns=expires_ns, renewed_ns=now_ns), revision
            ):
                lease = SecretLease(id=id_, renewable=True, duration_s=(expires_ns - now_ns) // SECOND_NS)
                return SecretsResponse(status=200, lease=lease)

    async def _change(self, id_: str, former: StoredLease, held: StoredLease, revision: int) -> bool:
        """Replaces a lease and its index rows. Returns False if it has changed since `revision`."""
        changes: dict[str, bytes | None] = dict.fromkeys(_links(id_, former))
        changes |= dict.fromkeys(_links(id_, held), b"")
        try:
            await self._storage.commit({**changes, f"lease/{id_}": _packed(held)}, {f"lease/{id_}": revision})
        except errors.Conflict:
            return False
        return True

    async def _expire(self, id_: str) -> None:
        """Marks a lease as expired and revokes it. If its engine fails, `tidy` retries.

        Raises Conflict if the lease cannot be marked. The token's revocation then stays unfinished, and
        `TokenRows.expire` repeats it.
        """
        retry = Retry("the token is revoked; one of its leases is busy and will be revoked later")
        while retry.attempt():
            stored = await self._find(id_)
            if stored is None:
                return
            lease, revision = stored
            now_ns = self._clock.time_ns()
            expired = replace(lease, expires_ns=now_ns)
            if lease.expires_ns <= now_ns or await self._change(id_, lease, expired, revision):
                await self._finish(id_, forced=False, patient=True)
                return

    async def _finish_all(self, prefix: str, *, forced: bool) -> None:
        await self._finish(prefix, forced=forced)  # it may be the whole id of a lease
        for row in list(self._storage.walk(f"lease/{prefix}/")):
            await self._finish(row.removeprefix("lease/"), forced=forced)

    async def _finish(self, id_: str, *, forced: bool, patient: bool = False) -> None:
        """Has the engine revoke a lease, then deletes it.

        If the engine fails, `forced` deletes the lease anyway and `patient` leaves it for the next `tidy`;
        otherwise the error is raised. `patient` also skips a lease that has not expired.
        """
        stored = await self._find(id_)
        if stored is None:
            return
        lease, _ = stored
        if patient and lease.expires_ns > self._clock.time_ns():
            return  # renewed meanwhile
        try:
            await self._environment.end_lease(lease.revoke, lease.data)
        except errors.NotFound:
            pass  # its mount or the leased secret is gone
        except errors.AspenError as error:
            if isinstance(error.__cause__, errors.NotFound):  # PKI answers that with 400, as Vault does
                patient = False
                forced = True
            if patient:
                return
            if not forced:
                raise
        await self._storage.commit(dict.fromkeys((f"lease/{id_}", *_links(id_, lease))))

    def _show(self, id_: str, held: StoredLease) -> dict[str, Any]:
        return {
            "id": id_,
            "issue_time": fields.show_time(held.issued_ns),
            "expire_time": fields.show_time(held.expires_ns),
            "last_renewal": fields.show_time(held.renewed_ns) or None,
            "renewable": held.renewable,
            "ttl": max(0, held.expires_ns - self._clock.time_ns()) // SECOND_NS,
        }


def _id(data: JSON, rest: str) -> str:
    text = rest or fields.text(data, "lease_id", "") or fields.text(data, "url_lease_id", "")
    id_ = text.strip().strip("/")
    if not id_:
        raise errors.InvalidArgument("missing lease_id")
    return id_


def _links(id_: str, held: StoredLease) -> Iterable[str]:
    """Yields the names of a lease's index rows."""
    yield f"expiry/{held.expires_ns // SECOND_NS:012d}-{id_}"
    if held.accessor:
        yield f"token/{held.accessor}/{id_}"


def _packed(held: StoredLease) -> bytes:
    return json.dumps(asdict(held)).encode()
