"""Decides which node runs a hook: its *owner*. Another node takes over when the owner's heartbeat stops.

A node that owns hooks rewrites its row every BEAT_S. The other nodes measure its silence on their own clocks,
and take over after SILENCE_S. The owner ends its handlers earlier: TRUST_S after it began its last committed
heartbeat. A node alone needs no heartbeat, and writes none.

A store lease would do the same, but its expiry would be an event of the stream, and a restarted node would
have to wait for it.
"""

import math
from collections.abc import Mapping
from typing import Final

import msgpack
import trio

from aspenfs.features.hooks.core import rows
from aspenfs.features.hooks.core.rows import DECLARATION, OWNER
from aspenfs.host.processes.supervisor import GRACE_S
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import EQUAL, compare_mod_revision, delete, exists, put

BEAT_S: Final = 1.5
TRUST_S: Final = 7.0
SILENCE_S: Final = 10.0
assert TRUST_S + GRACE_S < SILENCE_S


class HookOwnership:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._beaten_s = -math.inf
        self._seen: dict[str, tuple[object, float]] = {}  # by hook: its owner's last sign of life, and when

    @property
    def trusted_until_s(self) -> float:
        """The time on trio's clock until which no other node takes a hook from this one."""
        return math.inf if self._store.alone else self._beaten_s + TRUST_S

    def owner(self, name: str) -> int:
        """Returns the id of the node that owns a hook, or 0 if none does."""
        record = self._store.get(rows.key(OWNER, name))
        return int(record.value) if record else 0

    def token(self, name: str) -> int:
        """Returns the revision of a hook's owner row if this node is the owner, else 0."""
        record = self._store.get(rows.key(OWNER, name))
        return record.mod_revision if record and int(record.value) == self._store.node_id else 0

    def refusals(self, node: int) -> dict[str, str]:
        """Returns, by hook, the reason that `node` has reported for being unable to run it."""
        record = self._store.get(rows.node_key(node))
        return dict(msgpack.unpackb(record.value)["refusals"]) if record else {}

    def waiting_from(self, name: str) -> int:
        """Returns `HookWorker.waiting_from` as of the owner's last heartbeat."""
        record = self._store.get(rows.node_key(self.owner(name)))
        return int(msgpack.unpackb(record.value).get("waiting", {}).get(name, 0)) if record else 0

    def notice(self, names: list[str]) -> None:
        """Records for each hook when its owner's last heartbeat was first seen. Call it periodically."""
        now_s = trio.current_time()
        seen = {}
        for name in names:
            sign = self._sign(name)
            former = self._seen.get(name)
            seen[name] = former if former and former[0] == sign else (sign, now_s)
        self._seen = seen

    def is_silent(self, name: str) -> bool:
        """Returns whether the hook has had no owner with a heartbeat for SILENCE_S."""
        if self._store.alone and self.owner(name):
            return not self.token(name)
        return self.silence_s(name) >= SILENCE_S

    def silence_s(self, name: str) -> float:
        sign, since_s = self._seen.get(name, (None, 0.0))
        return trio.current_time() - since_s if sign == self._sign(name) else 0.0

    def is_vacant(self, name: str) -> bool:
        return not self.owner(name) or self.is_silent(name)

    def _sign(self, name: str) -> object:
        """Returns a sign of life: a value that changes with each new owner of a hook, and with each
        heartbeat.
        """
        owner = self._store.get(rows.key(OWNER, name))
        beat = self._store.get(rows.node_key(self.owner(name)))
        return owner and owner.mod_revision, beat and beat.mod_revision

    async def beat(self, refusals: Mapping[str, str], waiting: Mapping[str, int], *, owns: bool) -> None:
        """Writes this node's row, if a heartbeat is due or the refusals have changed."""
        store = self._store
        began_s = trio.current_time()
        is_due = owns and not store.alone and began_s - self._beaten_s >= BEAT_S
        if is_due or refusals != self.refusals(store.node_id):
            row = msgpack.packb({"refusals": refusals, "waiting": waiting})
            await store.txn([], [put(rows.node_key(store.node_id), row)])
            self._beaten_s = began_s

    async def claim(self, name: str) -> None:
        """Makes this node the owner of a vacant hook, unless another node is faster or the owner's heartbeat
        arrives first.
        """
        store = self._store
        key = rows.key(OWNER, name)
        if self.is_vacant(name):
            same = [rows.unchanged(row, store.get(row)) for row in (key, rows.node_key(self.owner(name)))]
            await store.txn([exists(rows.key(DECLARATION, name)), *same], [put(key, b"%d" % store.node_id)])

    async def release(self, name: str) -> None:
        """Gives up a hook if this node owns it. The handler must have ended."""
        if token := self.token(name):
            key = rows.key(OWNER, name)
            await self._store.txn([compare_mod_revision(key, EQUAL, token)], [delete(key)])
