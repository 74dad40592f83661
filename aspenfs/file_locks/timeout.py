"""The cluster's lock timeout: how long an absent host keeps the locks that others wait for.

It is the lease of each member's session, and the grace period of a client's parked locks. The row `f/j` has
it in ms, as i64, unless it is the default.
"""

from aspenfs import errors
from aspenfs.chunks.core.rows import I64
from aspenfs.file_locks.keys import TIMEOUT_KEY
from aspenfs.file_locks.ports import LockHost
from aspenfs.limits import LOCK_TIMEOUT_MS_MAX, SESSION_TTL_MS
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import delete, put


def lock_timeout_ms(store: Store) -> int:
    row = store.get(TIMEOUT_KEY)
    return SESSION_TTL_MS if row is None else int.from_bytes(row.value[:8], "little")


async def set_lock_timeout(volume: LockHost, timeout_ms: int) -> None:
    """Raises InvalidArgument if it is out of range."""
    if not SESSION_TTL_MS <= timeout_ms <= LOCK_TIMEOUT_MS_MAX:
        raise errors.InvalidArgument(
            f"the lock timeout must be between {SESSION_TTL_MS // 1000}s and {LOCK_TIMEOUT_MS_MAX // 60_000}m"
        )
    if timeout_ms == SESSION_TTL_MS:
        await volume.txn([], [delete(TIMEOUT_KEY)])
    else:
        await volume.txn([], [put(TIMEOUT_KEY, I64(timeout_ms))])
