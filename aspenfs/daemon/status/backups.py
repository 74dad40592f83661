"""Reports the cluster's schedules of backups, the age of its last good backup, and what is wrong with them.

Only `aspen backup` knows that a backup has reached its disk, so it reports that. The members exchange the
time and keep it in the file `last-backup`. It is no row, since a backup must work without writing to the
cluster. A scheduled backup stops counting when its host no longer finds its file.

A schedule is a file on its host, whose daemon copies it into a row. That outlasts the member, and a restore:

    c/backup/ cluster id(16) node(8)    msgpack map, see `SharedSchedule`
"""

import shlex
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgpack
import trio

from aspenfs import errors
from aspenfs.backup import schedule
from aspenfs.backup.recipients import ClusterRecipients
from aspenfs.control.command import Call
from aspenfs.host.loop import recurring
from aspenfs.host.state_directory import identity
from aspenfs.monitoring import conditions
from aspenfs.seams import Clock, PeerRequests
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import delete, prefix_end, put

KIND: Final = "backup.last"
OLD_DAYS: Final = 8  # a weekly backup is never that old
_ROWS: Final = b"c/backup/"
_SOON_S = 3.0  # until the first exchange with the other members
_ASK_S = 30.0  # between later ones
_ANSWER_S = 2.0
_SHOWN: Final = ("member", "directory", "every", "at", "keep", "recipients")
_LIST_S: Final = 20.0  # a disk may have to spin up
_ADVICE: Final = (
    "run `aspen backup continuous s3://BUCKET/PREFIX` or `aspen backup schedule DIR` on a member, or "
    "`aspen backup schedule --off` to do without"
)
_AHEAD_NS: Final = 3600 * 10**9  # a later time comes from a wrong clock, and would hide all real backups


class SharedSchedule(NamedTuple):
    member: str
    directory: str
    every: str
    at: str
    keep: int
    gone_ns: int | None = None  # when its last backup was finished, if that file is gone
    kept_ns: int | None = None  # its newest backup that still counts; only while some schedule has `gone_ns`
    recipients: list[str] | None = None  # up to release 0.7.0 a member does not publish them


class BackupFiles(NamedTuple):
    """What this host has found in the directory of `plan`."""

    plan: schedule.BackupSchedule | None = None
    gone_ns: int | None = None  # these two are as in `SharedSchedule`
    kept_ns: int = 0
    warnings: Sequence[conditions.Finding] = ()


def _find_files(state: Path, plan: schedule.BackupSchedule) -> BackupFiles:
    """Lists the directory, which may block. Raises OSError."""
    warnings = [*filter(None, [schedule.container_warning(plan)])]
    node = identity.read(state)
    files = schedule.files(schedule.prefix(node), plan) if node else []
    if node is None or not plan.lacks_last(files):
        return BackupFiles(plan, None, plan.last_ns, warnings)
    missing = conditions.BACKUP_MISSING(
        f"the last backup is no longer in {plan.directory}, which has {len(files) or 'no'} others",
        "`aspen backup schedule --run` takes a new one; if a program moves them elsewhere, run "
        "`aspen backup schedule --moved-away`",
        subject=conditions.HOST,
    )
    is_of_former_cluster = plan.last_file and Path(plan.directory, plan.last_file).exists()
    if is_of_former_cluster:  # `aspen recover` has changed the prefix
        missing = conditions.BACKUP_MISSING(
            f"the backups in {plan.directory} are all from before this cluster was recovered",
            "`aspen backup schedule --run` takes a new one; the former ones stay until you delete them",
            subject=conditions.HOST,
        )
    kept_ns = max((at_ns for at_ns in map(schedule.taken_ns, files) if at_ns <= plan.last_ns), default=0)
    return BackupFiles(plan, plan.last_ns, kept_ns, [missing, *warnings])


class ClusterSchedules:
    """The rows of all schedules. A schedule is *orphaned* if its host is no longer a member."""

    def __init__(
        self,
        state: Path,
        store: Store,
        cluster_id: bytes,
        name: Callable[[], str],
        is_member: Callable[[int], bool],
        has_continuous_backups: Callable[[], bool] = lambda: False,
    ) -> None:
        self._state = state
        self._store = store
        self._name = name
        self._is_member = is_member
        self._has_continuous_backups = has_continuous_backups
        self._prefix = _ROWS + cluster_id
        self.recipients = ClusterRecipients(state, store)
        self.files = BackupFiles()
        self._listing = trio.CapacityLimiter(1)  # a share that hangs keeps only one thread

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
                schedules = active if is_active else orphaned
                schedules[key] = SharedSchedule._make(fields)
        return active, orphaned

    def active(self) -> list[SharedSchedule]:
        return list(self._read()[0].values())

    async def look_for_files(self) -> None:
        """Updates `files` from the directory of this host's schedule, and reports its last run as a task."""
        try:
            plan = schedule.read(self._state)
        except errors.InvalidArgument:  # a warning reports it
            plan = None
        recurring.BACKUPS.keep_only()
        if plan is None:
            self.files = BackupFiles()
            return
        recurring.BACKUPS.succeeded(at_ns=plan.last_ns)
        if plan.failure:
            recurring.BACKUPS.failed(plan.failure, plan.directory, has_condition=True)
        try:
            with trio.fail_after(_LIST_S):
                self.files = await trio.to_thread.run_sync(
                    _find_files, self._state, plan, abandon_on_cancel=True, limiter=self._listing
                )
        except (OSError, trio.TooSlowError) as error:
            cause = f"the backups in {plan.directory} cannot be listed: {str(error) or 'timed out'}"
            unknown = conditions.BACKUP_MISSING(
                cause, "check its disk or network file system", subject=conditions.HOST
            )
            self.files = BackupFiles(plan, warnings=[unknown])

    def counted(self, last_ns: int) -> int:
        """Returns the time of the last backup, or if its file is gone, that of the newest that remains."""
        active = self._read()[0].values()
        if any(last_ns <= (shared.gone_ns or 0) for shared in active):
            return max(shared.kept_ns or 0 for shared in active)
        return last_ns

    async def publish(self, *, forgets: bool = False) -> None:
        """Updates this node's row from its file. With `forgets`, it deletes the orphaned rows."""
        try:
            plan = schedule.read(self._state)
        except errors.InvalidArgument:  # a warning reports it
            return
        active, orphaned = self._read()
        key = self._key(self._store.node_id)
        own_schedule = None
        if plan is not None:
            others = [shared for other_key, shared in active.items() if other_key != key]
            own_schedule = self._shared(plan, others)
        changes = [delete(orphan) for orphan in orphaned] if forgets else []
        if own_schedule != active.get(key) and self._is_member(self._store.node_id):
            changes.append(put(key, msgpack.packb(own_schedule._asdict())) if own_schedule else delete(key))
        if self._is_member(self._store.node_id):
            with suppress(errors.Corrupt, errors.Diverged):  # the status reports these
                await self.recipients.offer(active[key].recipients if key in active else None)
        if changes:
            outcome = await self._store.txn([], changes)
            await self._store.committed(outcome.revision)

    def _shared(self, plan: schedule.BackupSchedule, others: Sequence[SharedSchedule]) -> SharedSchedule:
        """Returns the row for this host's schedule."""
        recipients = schedule.recipients_of(self._state, plan)
        shared = SharedSchedule(
            self._name(), plan.directory, plan.every, plan.at, plan.keep, recipients=recipients
        )
        # `kept_ns` changes with each backup, so the row has it only while `counted` needs it.
        is_any_file_gone = self.files.gone_ns or any(other.gone_ns for other in others)
        if self.files.plan == plan and is_any_file_gone:
            return shared._replace(gone_ns=self.files.gone_ns, kept_ns=self.files.kept_ns)
        return shared

    async def handle(self, call: Call) -> list[dict[str, Any]]:
        """Handles `backup.schedules`, and returns the schedules of other hosts.

        With `changed`, an operator has just set or removed this host's schedule, so the orphaned ones go.
        """
        await self.look_for_files()
        if call.params.get("changed"):
            await self._store.barrier()
            await self.publish(forgets=True)
        else:
            with trio.move_on_after(_ANSWER_S), suppress(errors.AspenError):  # showing needs no quorum
                await self.publish()
        active, orphaned = self._read()
        return [
            {name: getattr(shared, name) for name in _SHOWN} | {"removed": key in orphaned}
            for key, shared in (active | orphaned).items()
            if key != self._key(self._store.node_id)
        ]

    def removal_warnings(self, node: int) -> list[str]:
        active, _ = self._read()
        if (ending := active.pop(self._key(node), None)) is None:
            return []
        if active:
            rest = "other members still take backups"
        elif self._has_continuous_backups():
            rest = "no other member does, but the continuous backups go on"
        else:
            rest = f"no other member does: {_ADVICE}"
        took = f"{ending.member} took a backup every {ending.every} into {ending.directory}"
        return [f"{took}, and {rest}. Its backups stay until you delete them"]

    def warnings(self, age_ns: int) -> list[conditions.Finding]:
        """Returns the warnings for a host without a schedule. `age_ns` is that of the last backup, or 0."""
        active, orphaned = self._read()
        for shared in active.values():
            if schedule.is_late(shared.every, age_ns):
                return [
                    conditions.BACKUP_OVERDUE(
                        f"the scheduled backup of {shared.member} is overdue",
                        "run `aspen status` on that host",
                        members=[shared.member],
                    )
                ]
        if orphaned and not active and not self._has_continuous_backups():
            hosts = ", ".join(sorted({shared.member for shared in orphaned.values()}))
            return [
                conditions.BACKUP_UNSCHEDULED(
                    f"no member takes backups: their schedule has ended with the member {hosts}", _ADVICE
                )
            ]
        return []


class BackupStatus:
    """Keeps the time of the cluster's last backup, and warns if backups fail, are late or are missing."""

    def __init__(
        self,
        state: Path,
        peers: PeerRequests,
        clock: Clock,
        schedules: ClusterSchedules | None = None,
        point_ns: Callable[[], int] = lambda: 0,
    ) -> None:
        """`point_ns` returns the time of the newest complete point of continuous backups, or 0."""
        self._point_ns = point_ns
        self._state = state
        self._file = state / "last-backup"
        self._peers = peers
        self._clock = clock
        self._schedules = schedules
        self._last_ns = 0
        self._saving = trio.Lock()
        with suppress(OSError, ValueError):
            self._last_ns = int(self._file.read_bytes())
        peers.handle(KIND, self._answer)

    async def handle(self, call: Call) -> None:
        """Handles `backup.done`, with the `created_ns` of a backup that is complete."""
        await self._note(call.params.get("created_ns"))
        await self.ask_members()  # this host may be lost before they ask

    async def run(self) -> None:
        await recurring.BACKUP_REPORTS.repeat(_SOON_S, self._look)

    async def _look(self) -> float:
        await self.ask_members()
        if self._schedules is not None:
            await self._schedules.look_for_files()
            await self._schedules.publish()
        return _ASK_S

    async def ask_members(self) -> None:
        """Exchanges the time of the last backup with all connected members."""

        async def ask(node: int) -> None:
            with suppress(errors.AspenError):  # it is gone
                await self._note(await self._peers.request(node, KIND, self._last_ns, timeout_s=_ANSWER_S))

        async with trio.open_nursery() as nursery:
            for node in sorted(self._peers.connected()):
                nursery.start_soon(ask, node)

    async def _answer(self, sender: Any, body: Any) -> int:
        await self._note(body)
        return self._last_ns

    def _credible(self, time_ns: object) -> int:
        """Returns a reported time, or 0 if it is no number or lies too far in the future."""
        return time_ns if isinstance(time_ns, int) and time_ns < self._clock.time_ns() + _AHEAD_NS else 0

    async def _note(self, created_ns: object) -> None:
        async with self._saving:
            if (time_ns := self._credible(created_ns)) > self._credible(self._last_ns):
                self._last_ns = time_ns
                with suppress(OSError):
                    await trio.to_thread.run_sync(identity.write_file, self._file, b"%d\n" % time_ns)

    def warnings(self) -> list[conditions.Finding]:
        try:
            plan = schedule.read(self._state)
        except errors.InvalidArgument as error:
            return [
                conditions.BACKUP_FAILED(
                    "the backup schedule is damaged", str(error), subject=conditions.HOST
                )
            ]
        files = self._schedules.files if self._schedules else BackupFiles()
        return [*self._late(plan), *(files.warnings if files.plan == plan else ())]

    def _counted_ns(self) -> int:
        archive_ns = self._schedules.counted(self._last_ns) if self._schedules else self._last_ns
        return max(archive_ns, self._credible(self._point_ns()))

    def _late(self, plan: schedule.BackupSchedule | None) -> list[conditions.Finding]:
        now_ns = self._clock.time_ns()
        advice = "fix that; `aspen backup schedule --run` tries it again, and --off removes the schedule"
        if plan is not None and plan.failure:
            return [
                conditions.BACKUP_FAILED(
                    f"the scheduled backup has failed: {plan.failure}", advice, subject=conditions.HOST
                )
            ]
        if plan is not None and plan.is_overdue(now_ns):
            advice = (
                f"check its timer or cron job; "
                f"`aspen backup schedule {shlex.quote(plan.directory)}` sets it up again"
            )
            return [
                conditions.BACKUP_OVERDUE("the scheduled backup is overdue", advice, subject=conditions.HOST)
            ]
        age_ns = self._last_ns and now_ns - self._last_ns
        if plan is None and self._schedules is not None and (of_others := self._schedules.warnings(age_ns)):
            return of_others
        last_ns = max(self._last_ns, self._credible(self._point_ns()))
        if last_ns and (days := (now_ns - last_ns) // (86_400 * 10**9)) >= OLD_DAYS:
            return [
                conditions.BACKUP_OLD(
                    f"the last backup is {days} days old",
                    "`aspen backup continuous s3://BUCKET/PREFIX` takes one every five minutes, and "
                    "`aspen backup schedule DIR` one every night",
                )
            ]
        return []

    def figures(self) -> dict[str, int]:
        last_s = self._counted_ns() // 10**9
        is_overdue = any(warning.kind != conditions.BACKUP_IN_CONTAINER for warning in self.warnings())
        return {"backup_last_timestamp_seconds": last_s, "backup_overdue": int(is_overdue)}
