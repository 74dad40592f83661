"""Reports the cluster's schedules of backups, the age of its last good backup, and what is wrong with them.

Only `aspen backup` knows that a backup has reached its disk, so it reports that. The members exchange the
time and keep it in the file `last-backup`. It is no row, since a backup must work without writing to the
cluster.

A schedule is a file on its host, whose daemon copies it into a row. That outlasts the member, and a restore:

    c/backup/ cluster id(16) node(8)    msgpack map, see `SharedSchedule`
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgpack
import trio

from aspenfs import errors
from aspenfs.backup import schedule
from aspenfs.control.command import Call
from aspenfs.host import conditions, identity
from aspenfs.host.periodic import repeat
from aspenfs.seams import Clock, PeerRequests
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import delete, prefix_end, put

KIND: Final = "backup.last"
OLD_DAYS: Final = 8  # a weekly backup is never that old
_ROWS: Final = b"c/backup/"
_SOON_S, _ASK_S, _ANSWER_S = 3.0, 30.0, 2.0
_ADVICE: Final = "run `aspen backup schedule DIR` on a member, or `aspen backup schedule --off` to do without"
_AHEAD_NS: Final = 3600 * 10**9  # a later time comes from a wrong clock, and would hide all real backups


class SharedSchedule(NamedTuple):
    member: str
    directory: str
    every: str
    at: str
    keep: int


class ClusterSchedules:
    """The rows of all schedules. A schedule is *orphaned* if its host is no longer a member."""

    def __init__(
        self,
        state: Path,
        store: Store,
        cluster_id: bytes,
        name: Callable[[], str],
        is_member: Callable[[int], bool],
    ) -> None:
        self._state, self._store, self._name, self._is_member = state, store, name, is_member
        self._prefix = _ROWS + cluster_id

    def _key(self, node: int) -> bytes:
        return self._prefix + node.to_bytes(8)

    def _read(self) -> tuple[dict[bytes, SharedSchedule], dict[bytes, SharedSchedule]]:
        """Returns the members' schedules and the orphaned ones, by key."""
        active: dict[bytes, SharedSchedule] = {}
        orphaned: dict[bytes, SharedSchedule] = {}
        with suppress(errors.Corrupt, errors.Diverged):  # the status reports these
            for key, row in self._store.range(_ROWS, prefix_end(_ROWS)):
                is_active = key.startswith(self._prefix) and self._is_member(int.from_bytes(key[-8:]))
                fields = map(msgpack.unpackb(row.value).get, SharedSchedule._fields)
                (active if is_active else orphaned)[key] = SharedSchedule._make(fields)
        return active, orphaned

    def active(self) -> list[SharedSchedule]:
        return list(self._read()[0].values())

    async def publish(self, *, forgets: bool = False) -> None:
        """Updates this node's row from its file. With `forgets`, it deletes the orphaned rows."""
        try:
            plan = schedule.read(self._state)
        except errors.InvalidArgument:  # a warning reports it
            return
        (active, orphaned), key = self._read(), self._key(self._store.node_id)
        own = plan and SharedSchedule(self._name(), plan.directory, plan.every, plan.at, plan.keep)
        changes = [delete(one) for one in orphaned if forgets]
        if own != active.get(key) and self._is_member(self._store.node_id):
            changes.append(put(key, msgpack.packb(own._asdict())) if own else delete(key))
        if changes:
            await self._store.committed((await self._store.txn([], changes)).revision)

    async def handle(self, call: Call) -> list[dict[str, Any]]:
        """Handles `backup.schedules`, and returns the schedules of other hosts. With `changed`, an operator
        has just set or removed this host's schedule, which settles the orphaned ones.
        """
        if call.params.get("changed"):
            await self._store.barrier()
            await self.publish(forgets=True)
        active, orphaned = self._read()
        return [
            {**one._asdict(), "removed": key in orphaned}
            for key, one in (active | orphaned).items()
            if key != self._key(self._store.node_id)
        ]

    def removal_warnings(self, node: int) -> list[str]:
        active, _ = self._read()
        if (ending := active.pop(self._key(node), None)) is None:
            return []
        rest = "other members still take some" if active else f"no other member does: {_ADVICE}"
        return [f"{ending.member} took a backup every {ending.every} into {ending.directory}, and {rest}"]

    def warnings(self, age_ns: int) -> list[conditions.Finding]:
        """Returns the warnings for a host without a schedule. `age_ns` is that of the last backup, or 0."""
        active, orphaned = self._read()
        for one in active.values():
            if schedule.is_late(one.every, age_ns):
                return [
                    conditions.BACKUP_OVERDUE(
                        f"the scheduled backup of {one.member} is overdue",
                        "run `aspen status` on that host",
                        members=[one.member],
                    )
                ]
        if orphaned and not active:
            hosts = ", ".join(sorted({one.member for one in orphaned.values()}))
            return [
                conditions.BACKUP_UNSCHEDULED(
                    f"no member takes backups: their schedule has ended with the member {hosts}", _ADVICE
                )
            ]
        return []


class BackupStatus:
    def __init__(
        self, state: Path, peers: PeerRequests, clock: Clock, schedules: ClusterSchedules | None = None
    ) -> None:
        self._state, self._file, self._peers, self._clock = state, state / "last-backup", peers, clock
        self._schedules = schedules
        self._last_ns, self._saving = 0, trio.Lock()
        with suppress(OSError, ValueError):
            self._last_ns = int(self._file.read_bytes())
        peers.handle(KIND, self._answer)

    async def handle(self, call: Call) -> None:
        """Handles `backup.done`, with the `created_ns` of a backup that is complete."""
        await self._note(call.params.get("created_ns"))
        await self.ask_members()  # this host may be lost before they ask

    async def run(self) -> None:
        await repeat(_SOON_S, self._look)

    async def _look(self) -> float:
        await self.ask_members()
        if self._schedules is not None:
            await self._schedules.publish()
        return _ASK_S

    async def ask_members(self) -> None:
        """Exchanges the time of the last backup with all connected members."""

        async def ask(node: int) -> None:
            with suppress(errors.AspenError):  # it is gone, or has an older release
                await self._note(await self._peers.request(node, KIND, self._last_ns, timeout_s=_ANSWER_S))

        async with trio.open_nursery() as nursery:
            for node in sorted(self._peers.connected()):
                nursery.start_soon(ask, node)

    async def _answer(self, sender: Any, body: Any) -> int:
        await self._note(body)
        return self._last_ns

    def _credible(self, time_ns: object) -> int:
        return time_ns if isinstance(time_ns, int) and time_ns < self._clock.time_ns() + _AHEAD_NS else 0

    async def _note(self, created_ns: object) -> None:
        async with self._saving:
            if (time_ns := self._credible(created_ns)) > self._credible(self._last_ns):
                self._last_ns = time_ns
                with suppress(OSError):
                    await trio.to_thread.run_sync(identity.write_file, self._file, b"%d\n" % time_ns)

    def warnings(self) -> list[conditions.Finding]:
        now_ns, advice = self._clock.time_ns(), "fix that; `aspen backup schedule --run` tries it again"
        try:
            plan = schedule.read(self._state)
        except errors.InvalidArgument as error:
            return [
                conditions.BACKUP_FAILED(
                    "the schedule of backups is damaged", str(error), subject=conditions.HOST
                )
            ]
        if plan is not None and plan.failure:
            return [
                conditions.BACKUP_FAILED(
                    f"the scheduled backup has failed: {plan.failure}", advice, subject=conditions.HOST
                )
            ]
        if plan is not None and plan.is_overdue(now_ns):
            advice = f"check its timer or cron job; `aspen backup schedule {plan.directory}` sets it up again"
            return [
                conditions.BACKUP_OVERDUE("the scheduled backup is overdue", advice, subject=conditions.HOST)
            ]
        age_ns = self._last_ns and now_ns - self._last_ns
        if plan is None and self._schedules is not None and (found := self._schedules.warnings(age_ns)):
            return found
        if (days := age_ns // (86_400 * 10**9)) >= OLD_DAYS:
            return [
                conditions.BACKUP_OLD(
                    f"the last backup is {days} days old", "`aspen backup schedule DIR` takes one every night"
                )
            ]
        return []

    def figures(self) -> dict[str, int]:
        return {
            "backup_last_timestamp_seconds": self._last_ns // 10**9,
            "backup_overdue": len(self.warnings()),
        }
