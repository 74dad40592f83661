"""The control methods by which `aspen lock` ties its job's changes on the mount to its claim.

The holder is always the calling process. `vfs/locks/claims.py` has the rules.
"""

from aspenfs import errors
from aspenfs.control.command import Call, Command
from aspenfs.limits import KEY_BYTES_MAX
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.store import Store
from aspenfs.vfs.locks.claims import Claims


def claim_commands(claims: Claims, store: Store) -> dict[str, Command]:
    def token_of(key: bytes) -> int:
        record = store.get(key)
        return 0 if record is None else record.create_revision

    async def hold(call: Call) -> None:
        key = call.params.get("key")
        if type(key) is not bytes or len(key) > KEY_BYTES_MAX:
            raise errors.InvalidArgument(f"key must be at most {KEY_BYTES_MAX} bytes")
        # A claim is named by its random lease, so nobody learns here whether some other key exists.
        record = store.get(KEYS + key)
        if record is None or not record.lease or not key.endswith(b"/%d" % record.lease):
            raise errors.LockLost("the lock's key was deleted, or its lease has expired or was revoked")
        claims.hold(call.pid, KEYS + key, record.create_revision)

    async def release(call: Call) -> None:
        await store.barrier()  # a member that is cut off cannot tell whether the claim has lasted
        claims.release(call.pid)

    claims.token_of = token_of
    return {
        "claim.hold": Command(hold, small=True, for_users=hold),
        "claim.release": Command(release, small=True, for_users=release),
    }
