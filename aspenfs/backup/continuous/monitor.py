"""Reports continuous backups in the status: their conditions, their metrics, and a note on a running one.

All but a member's own access to the bucket comes from the rows, so every member reports the same.
"""

from collections.abc import Callable
from typing import Final

from aspenfs import errors
from aspenfs.backup.continuous.access import reworded
from aspenfs.backup.continuous.rows import BackupSettings, RunRecord
from aspenfs.backup.continuous.service import ContinuousBackups
from aspenfs.backup.continuous.target import NEW_PREFIX
from aspenfs.formats.display import utc
from aspenfs.monitoring import conditions
from aspenfs.monitoring.conditions import HOST, Finding

_LATE_S: Final = 600  # beyond the interval: enough for a takeover and its listing
_FIRST_RUN_S: Final = 86_400  # the first point uploads everything
_RETRIED: Final = "it is retried automatically, and `aspen backup continuous --run` retries it now"


class BackupMonitor:
    def __init__(self, backups: ContinuousBackups, name_of: Callable[[int], str]) -> None:
        self._backups = backups
        self._name_of = name_of

    def _now_s(self) -> int:
        return self._backups.node.clock.time_ns() // 10**9

    def complete_ns(self) -> int:
        """Returns the time of this cluster's newest complete point, or 0."""
        settings = self._backups.settings()
        if settings is None or self._backups.is_paused(settings):
            return 0
        return self._backups.record().complete_s * 10**9

    def warnings(self) -> list[Finding]:
        settings = self._backups.settings()
        if settings is None or not settings.is_on:
            return []
        if self._backups.is_paused(settings):
            return [
                conditions.CONTINUOUS_BACKUP_PAUSED(
                    "continuous backups are paused, because this cluster was restored or recovered and "
                    "must not modify the former cluster's backups",
                    f"run {NEW_PREFIX}, or `aspen backup continuous --off` to do without",
                )
            ]
        record = self._backups.record()
        findings = [
            self._failure(record),
            self._lateness(settings, record),
            self._lost_chunks(record),
            self._lost_objects(settings, record),
            self._access(record),
        ]
        return [finding for finding in findings if finding is not None]

    def _failure(self, record: RunRecord) -> Finding | None:
        if not record.failure:
            return None
        cause, _, remedy = record.failure.partition("; ")
        return conditions.CONTINUOUS_BACKUP_FAILED(
            f"the continuous backup has failed on {self._name_of(record.node)}: {cause}",
            f"{remedy or 'fix that'}; {_RETRIED}",
            subject=HOST,
        )

    def _lateness(self, settings: BackupSettings, record: RunRecord) -> Finding | None:
        is_running = self._backups.is_running(record)
        allowed_s = settings.every_s + _LATE_S
        if is_running and not record.point_s:
            allowed_s += _FIRST_RUN_S
        # A point from the future was taken by a wrong clock, and must not hide that no other follows.
        last_s = record.point_s or settings.since_s
        if abs(self._now_s() - last_s) <= allowed_s:
            return None
        cause = f"continuous backups have taken no restore point since {utc(last_s * 10**9)[:19]}Z"
        advice = "`aspen backup continuous` shows why, and which members could take them"
        if is_running:
            advice = "a backup is in progress, and `aspen backup continuous` shows its progress"
        if not record.may_delete:
            advice += "; meanwhile the bucket's lifecycle rule keeps deleting old restore points"
        return conditions.CONTINUOUS_BACKUP_LATE(cause, advice)

    def _lost_chunks(self, record: RunRecord) -> Finding | None:
        if not record.lost_chunks:
            return None
        return conditions.CONTINUOUS_BACKUP_INCOMPLETE(
            "the newest restore point of the continuous backups lacks chunks that no member can read "
            f"({record.lost_chunks})",
            "if the chunks' object store is unavailable, bring it back; otherwise `aspen check` names the "
            "files: restore them from a backup, or delete them with their copies in snapshots and trash; "
            "the last complete restore point is kept",
        )

    def _lost_objects(self, settings: BackupSettings, record: RunRecord) -> Finding | None:
        if not record.lost_objects:
            return None
        url = settings.address.url
        return conditions.CONTINUOUS_BACKUP_LOST(
            f"{url} has lost objects ({record.lost_objects}), so older restore points may be damaged or "
            "gone; the data that the cluster still has is uploaded again",
            "find out who or which rule deletes objects in the bucket, test the restore points with `aspen "
            f"backup --verify --identity KEY {url}`, and clear this warning with `aspen backup continuous "
            "--forget-losses`",
            subject=HOST,
        )

    def _access(self, record: RunRecord) -> Finding | None:
        failure = self._backups.access.failure
        if failure is None or (record.failure and isinstance(failure, errors.BucketUnavailable)):
            return None  # the outage of the store is reported once
        cause, _, remedy = reworded(failure).partition("; ")
        return conditions.CONTINUOUS_BACKUP_NO_ACCESS(
            f"this member cannot take the continuous backups: {cause}", remedy, subject=HOST
        )

    def notes(self) -> list[str]:
        record = self._backups.record()
        if self._backups.active_settings() is None or not self._backups.is_running(record):
            return []
        return [f"a continuous backup is running on {self._name_of(record.node)}"]

    def figures(self) -> dict[str, int]:
        """Returns the metrics, which exist only while continuous backups are on."""
        settings = self._backups.settings()
        if settings is None or not settings.is_on:
            return {}
        is_paused = self._backups.is_paused(settings)
        record = RunRecord() if is_paused else self._backups.record()
        return {
            "continuous_backup_point_timestamp_seconds": record.point_s,
            "continuous_backup_stored_bytes": record.stored_bytes,
            "continuous_backup_running": int(self._backups.is_running(record)),
            "continuous_backup_failing": int(bool(record.failure)),
            "continuous_backup_paused": int(is_paused),
            "continuous_backup_lost_chunks": record.lost_chunks,
            "continuous_backup_lost_objects": record.lost_objects,
        }
