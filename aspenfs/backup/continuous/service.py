"""Decides on each member whether it takes the cluster's continuous backups, and when.

The record names one *working member*. It keeps that role, since it knows what the bucket has. Each other
member that can use the bucket takes over, by a conditional write, if the working one does not answer or its
runs keep failing. All waits use the monotonic clock, so a jump of the wall clock stops nothing.
"""

import logging
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.backup.continuous import rows
from aspenfs.backup.continuous.access import ANSWER_S, RETRY_S, TargetAccess, reworded
from aspenfs.backup.continuous.member import Assignment, BackedUpNode, MemberRuns, change_record
from aspenfs.backup.continuous.pipe import RunProgress
from aspenfs.backup.continuous.rows import BackupSettings, RunRecord
from aspenfs.backup.recipients import ClusterRecipients
from aspenfs.host.loop import recurring
from aspenfs.host.loop.shared_timer import poll
from aspenfs.seams import PeerRequests

log = logging.getLogger(__name__)

PROGRESS: Final = "backup.progress"  # between members: nil; the answer: nil, or the `RunProgress` of its run
ACCESS: Final = "backup.access"  # between members: nil; the answer: why it cannot use the target, or ""
_LOOK_S: Final = 0.5
_WATCH_S: Final = 5.0  # between two questions to the working member
_TAKE_OVER_S: Final = 30.0  # without an answer; a restart takes less


class ContinuousBackups:
    """Runs on every member. Its methods belong to the loop's thread."""

    def __init__(
        self,
        node: BackedUpNode,
        peers: PeerRequests,
        recipients: ClusterRecipients,
        is_member: Callable[[int], bool],
    ) -> None:
        self.node = node
        self.recipients = recipients
        self.access = TargetAccess(node.directory)
        self._store = node.store
        self._peers = peers
        self._is_member = is_member
        self._runs = MemberRuns(node, self._assignment)
        self._next_run_s = -math.inf
        # The assignment and the number of the request for which this member has last run.
        self._attempted: tuple[Assignment, int] | None = None
        self._watched = 0  # the working member, if that is another one
        self._asked_s = -math.inf  # when this member last asked it for its progress
        self._answered_s = 0.0  # when the working member last answered
        self._succeeded_s = 0.0  # when its record was last without a failure
        peers.handle(PROGRESS, self._answer_progress)
        peers.handle(ACCESS, self._answer_access)

    # --- the rows ---

    def settings(self) -> BackupSettings | None:
        with suppress(errors.Corrupt, errors.Diverged):  # the status reports these
            return rows.read_settings(self._store)
        return None

    def record(self) -> RunRecord:
        with suppress(errors.Corrupt, errors.Diverged):
            return rows.read_record(self._store)
        return RunRecord()

    def is_paused(self, settings: BackupSettings) -> bool:
        """Whether the backups are those of the cluster from which this one was restored or recovered."""
        return settings.owner != self._store.identity.cluster_id

    def active_settings(self) -> BackupSettings | None:
        """Returns the settings while this member must take the backups, or be ready to."""
        settings = self.settings()
        if settings is None or not settings.is_on or self.is_paused(settings):
            return None
        return settings if self._is_member(self._store.node_id) else None

    def _assignment(self) -> Assignment | None:
        settings = self.active_settings()
        if settings is None or self.record().node != self._store.node_id:
            return None
        with suppress(errors.Corrupt, errors.Diverged):
            return Assignment(settings.address, settings.mark, self.recipients.shared())
        return None

    def is_running(self, record: RunRecord) -> bool:
        if record.node == self._store.node_id:
            return self._runs.progress is not None
        return record.is_running and record.node in self._peers.connected()

    # --- tasks ---

    async def run(self) -> None:
        """Works, or stands by, until cancelled."""
        task = recurring.CONTINUOUS_BACKUPS
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(
                    lambda: task.repeat(_LOOK_S, self._work, self._has_work, run_s_max=math.inf)
                )
                nursery.start_soon(recurring.BACKUP_STANDBY.repeat, _LOOK_S, self._stand_by, self._has_duties)
        finally:
            await self._runs.stop()

    def _has_work(self) -> bool:
        settings = self.active_settings()
        assignment = self._assignment()
        if settings is None or assignment is None:
            return self._attempted is not None  # its process must end
        return self._attempted != (assignment, settings.request) or trio.current_time() >= self._next_run_s

    async def _work(self) -> None:
        settings = self.active_settings()
        assignment = self._assignment()
        if settings is None or assignment is None:
            self._attempted = None
            await self._runs.stop()
            return
        if not self._has_work():  # a task that has failed is called again at once
            return
        began_s = trio.current_time()
        self._attempted = assignment, settings.request
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._cancel_if_changed, assignment, nursery.cancel_scope)
                self._next_run_s = began_s + await self._run_once(settings, assignment, began_s)
                nursery.cancel_scope.cancel()
        except ExceptionGroup as group:
            self._next_run_s = trio.current_time() + min(RETRY_S, settings.every_s)
            raise group.exceptions[0] from None

    async def _cancel_if_changed(self, assignment: Assignment, run: trio.CancelScope) -> None:
        """Ends a run at once if backups are turned off, go elsewhere, get a new key or another member."""
        await poll(_LOOK_S, lambda: self._assignment() != assignment)
        self._next_run_s = -math.inf
        run.cancel()

    async def _run_once(self, settings: BackupSettings, assignment: Assignment, began_s: float) -> float:
        """Runs, and records the outcome. Returns the seconds from this run's start to the next one's."""
        outcome: dict[str, Any] = {"is_running": False, "request": settings.request, "failure": ""}
        pause_s: float = settings.every_s
        try:
            if not await self._runs.run(settings, assignment):
                return 0
        except errors.Stale:  # the run has noticed the change before `_cancel_if_changed`
            return 0
        except errors.ClusterError:
            raise  # the record cannot be written; the status has the lost quorum, and soon the late backup
        except (errors.AspenError, OSError) as error:
            outcome["failure"] = reworded(error)
            pause_s = trio.current_time() - began_s + min(RETRY_S, settings.every_s)
        is_new_failure = outcome["failure"] not in ("", self.record().failure)
        with suppress(errors.Stale):
            await change_record(self._store, lambda: self._assignment() == assignment, outcome)
            if is_new_failure:  # only now, since a replaced member takes its successor's points for a copy's
                log.warning("the continuous backup has failed: %s", outcome["failure"])
        return pause_s

    def _has_duties(self) -> bool:
        """Whether `_stand_by` has something to check or to reset."""
        settings = self.active_settings()
        if settings is None:
            return self.access.failure is not None or bool(self._watched)
        if self.access.is_due(settings):
            return True
        working_node = self.record().node
        if working_node == self._store.node_id:
            return bool(self._watched)
        return trio.current_time() - self._asked_s >= min(_WATCH_S, settings.every_s)

    async def _stand_by(self) -> None:
        """Checks this member's access to the target, and takes over if the working member has failed."""
        settings = self.active_settings()
        if settings is None:
            self.access.reset()
        elif self.access.is_due(settings):
            await self.access.check(settings)
        record = self.record()
        if settings is None or record.node == self._store.node_id:
            self._watched = 0
        elif await self._has_failed(record, settings.every_s):
            await self._take_over(settings, record)

    async def _has_failed(self, record: RunRecord, every_s: int) -> bool:
        """Asks the working member once more. Returns whether it has been away, or failing, for too long."""
        self._asked_s = now_s = trio.current_time()
        if record.node != self._watched:
            self._watched = record.node
            self._answered_s = now_s
            self._succeeded_s = now_s
        if not record.failure:
            self._succeeded_s = now_s
        try:
            progress = await self._peers.request(record.node, PROGRESS, None, timeout_s=_WATCH_S)
        except errors.AspenError:  # it is gone, or has no usable state
            return now_s - self._answered_s >= min(_TAKE_OVER_S, every_s)
        self._answered_s = now_s
        # It may be the only one whose credentials are too weak. But a run under way may yet succeed: the
        # failure may be its predecessor's, and members that list slowly would replace each other for ever.
        is_failing = now_s - self._succeeded_s > every_s and progress is None
        return is_failing or not self._is_member(record.node)

    async def _take_over(self, settings: BackupSettings, record: RunRecord) -> None:
        if self.access.failure is None:
            # If the store itself is down, a change of the member would not help, and would cost a listing.
            await self.access.check(settings)
        if self.access.failure is not None or self.record() != record:
            return
        own_record = record._replace(node=self._store.node_id, is_running=False)
        outcome = await self._store.txn(rows.unchanged(self._store), [rows.saving(own_record)])
        if outcome.succeeded:
            log.info("this member now takes the continuous backups, in place of node=%d", record.node)

    # --- between members ---

    async def progress(self) -> RunProgress | None:
        """Returns how far the working member's run is, or None if none is under way or it does not answer."""
        node = self.record().node
        if node == self._store.node_id:
            return self._runs.progress
        with suppress(errors.AspenError):
            progress = await self._peers.request(node, PROGRESS, None, timeout_s=_WATCH_S)
            return None if progress is None else RunProgress(*progress)
        return None

    async def access_failure(self, node: int) -> str:
        """Has a member check the target now. Returns why it could not take the backups, or "" if it could."""
        if node == self._store.node_id:
            return await self._answer_access(node, None)
        if node not in self._peers.connected():
            return "it is unreachable; check it when it is back"
        try:
            return str(await self._peers.request(node, ACCESS, None, timeout_s=3 * ANSWER_S))
        except errors.AspenError as error:
            return f"it does not answer ({error})"

    async def _answer_progress(self, sender: int, body: object) -> RunProgress | None:
        if self._assignment() is None:  # for example, its state is being replaced
            raise errors.Stale("this member is not responsible for the continuous backups")
        return self._runs.progress

    async def _answer_access(self, sender: int, body: object) -> str:
        with trio.move_on_after(_WATCH_S), suppress(errors.ClusterError):  # showing needs no quorum
            await self._store.barrier()
        settings = self.active_settings()
        if settings is None:
            return ""
        await self.access.check(settings)
        return "" if self.access.failure is None else reworded(self.access.failure)
