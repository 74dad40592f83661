"""The methods `lease.*` of the users' socket: a user has a bounded number of leases, and only those.

The owner of a lease is a row that is attached to it, so it ends with the lease: `l/`, u32 uid, u64 lease.
"""

from collections import Counter
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.control.command import Call, Handler
from aspenfs.control.protocol import NUMBER_MAX
from aspenfs.features.kv.service.rpc import int_param
from aspenfs.host.local_user import MountView
from aspenfs.state_machine.keys import LEASE_OWNERS, pack_u64
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import prefix_end, put

NO_LEASE: Final = NUMBER_MAX  # a transaction names it in order to fail
USER_LEASES_MAX: Final = 256
LEASES_MAX: Final = 4_096  # of all users; a grant counts them
_GRANT_SECONDS_MAX: Final = 10  # for which a grant can delay the end of the daemon


def _rows_of(uid: int) -> bytes:
    return LEASE_OWNERS + uid.to_bytes(4)


def require_own(store: Store, uid: int, lease: int) -> bytes:
    """Returns the key of a lease's owner row. Raises LeaseNotFound, also if the lease is another's."""
    key = _rows_of(uid) + pack_u64(lease)
    if store.get(key) is None:
        raise errors.LeaseNotFound(f"uid {uid} has no lease {lease}")
    return key


class UserLeases:
    def __init__(self, store: Store, view: MountView) -> None:
        self._store = store
        self._view = view
        self._granting = Counter[int]()  # by uid: the grants in progress, which count against the limits

    def _count(self, prefix: bytes) -> int:
        return len(self._store.range(prefix, prefix_end(prefix), limit=LEASES_MAX, keys_only=True))

    async def grant(self, call: Call) -> Any:
        store = self._store
        uid = call.uid
        ttl_ms = int_param(call.params, "ttl_ms")
        lease = int_param(call.params, "lease", 0)
        if lease == NO_LEASE:
            raise errors.InvalidArgument(f"the lease id {lease} is reserved")
        if self._view.is_read_only:
            raise errors.ReadOnly("this node is mounted read-only")
        await store.barrier()
        await call.wait_room()
        if self._count(_rows_of(uid)) + self._granting[uid] >= USER_LEASES_MAX:
            raise errors.QuotaExceeded(
                f"uid {uid} cannot have more than {USER_LEASES_MAX} leases: revoke some"
            )
        if self._count(LEASE_OWNERS) + self._granting.total() >= LEASES_MAX:
            raise errors.QuotaExceeded(f"too many leases: the limit for all users together is {LEASES_MAX}")
        self._granting[uid] += 1
        try:
            # A client that leaves between the two steps must not leave a lease that counts for nobody.
            with trio.move_on_after(_GRANT_SECONDS_MAX, shield=True) as granting:
                lease = await store.lease_grant(ttl_ms, lease)
                await self._own(uid, lease)
            if granting.cancelled_caught:
                raise errors.OutcomeUnknown("the lease was not granted in time")
        finally:
            self._granting -= Counter({uid: 1})
        call.accepted()
        await store.committed(store.revision)
        return {"lease": lease, "ttl_ms": ttl_ms}

    async def _own(self, uid: int, lease: int) -> None:
        """Writes the owner row of a new lease. If that fails, it revokes the lease."""
        try:
            await self._store.txn([], [put(_rows_of(uid) + pack_u64(lease), b"", lease)])
        except errors.LeaseNotFound:
            pass  # its TTL was shorter than the grant took
        except errors.AspenError:
            with suppress(errors.AspenError):
                await self._store.lease_revoke(lease)
            raise

    def for_owner(self, handler: Handler) -> Handler:
        """Wraps the handler of a method with the parameter `lease`, so that only the owner gets to it."""

        async def handle(call: Call) -> Any:
            lease = int_param(call.params, "lease")
            await self._store.barrier()
            require_own(self._store, call.uid, lease)
            return await handler(call)

        return handle

    async def list(self, call: Call) -> Any:
        await self._store.barrier()
        await call.wait_room()
        prefix = _rows_of(call.uid)
        lease_ids = {row.lease for _, row in self._store.range(prefix, prefix_end(prefix))}
        leases = sorted(lease for lease in self._store.leases() if lease[0] in lease_ids) if lease_ids else []
        if leases:
            await call.item(leases)
        return {"count": len(leases)}
