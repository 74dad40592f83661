"""Declares a daemon's recurring tasks, and keeps the last success and the failures of each for the status.

A task may have several *parts* that fail independently. Each trio task is one, unless the caller names the
part. The outcomes belong to the running trio loop, so no part needs a reference to the status.
`tests/host/loop/test_recurring.py` fails for an endless loop that neither reports here nor is exempted.
"""

import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.formats.display import utc
from aspenfs.host.loop import periodic
from aspenfs.host.loop.shared_timer import Check
from aspenfs.monitoring import conditions

PATIENCE_S: Final = 30.0  # a transient error must recur for so long to become a condition
RUN_S_MAX: Final = 3600.0  # a longer run counts as hanging; the gc of a large repository takes minutes
_HANGS: Final = f"a run has not finished within {RUN_S_MAX / 60:g} minutes"
_WITH_CONDITIONS: Final = (errors.ClusterError, errors.Sealed)  # all tasks would repeat those
_CAUSE_CHARS_MAX: Final = 300


class _Failure(NamedTuple):
    cause: str
    since_s: float
    is_condition: bool


@dataclass(slots=True)
class _Outcomes:
    succeeded_ns: int = 0
    failures: dict[object, _Failure] = field(default_factory=dict)  # by part
    deadlines_s: dict[object, float] = field(default_factory=dict)  # of the parts that are running

    def hangs(self) -> bool:
        return bool(self.deadlines_s) and min(self.deadlines_s.values()) < trio.current_time()

    def failure(self) -> str | None:
        return _HANGS if self.hangs() else next((failure.cause for failure in self.failures.values()), None)


_of_loop: Final = trio.lowlevel.RunVar[defaultdict[str, _Outcomes]]("outcomes of tasks")


def _outcomes() -> defaultdict[str, _Outcomes]:
    try:
        return _of_loop.get()
    except LookupError:
        _of_loop.set(defaultdict(_Outcomes))
        return _of_loop.get()


class RecurringTask(NamedTuple):
    name: str
    summary: str

    def succeeded(self, part: str = "", *, at_ns: int = 0) -> None:
        outcome = _outcomes()[self.name]
        outcome.succeeded_ns = at_ns or time.time_ns()
        outcome.failures.pop(part or trio.lowlevel.current_task(), None)

    def failed(self, error: Exception | str, part: str = "", *, has_condition: bool = False) -> None:
        """Records a failure until the part succeeds. It raises `task_failing` unless it `has_condition`."""
        failures = _outcomes()[self.name].failures
        key = part or trio.lowlevel.current_task()
        now_s = trio.current_time()
        since_s = failures[key].since_s if key in failures else now_s
        may_pass = isinstance(error, periodic.TRANSIENT_ERRORS) and now_s - since_s < PATIENCE_S
        is_condition = not (has_condition or may_pass or isinstance(error, _WITH_CONDITIONS))
        # The message of a bug may quote a stored value.
        text = str(error) if isinstance(error, str | OSError | errors.AspenError) else ""
        cause = (part and f"{part}: ") + (text or type(error).__name__)
        failures[key] = _Failure(cause[:_CAUSE_CHARS_MAX], since_s, is_condition)

    def keep_only(self, parts: Collection[str] = ()) -> None:
        """Forgets the failures of all other named parts, since this node will not try them again."""
        failures = _outcomes()[self.name].failures
        for gone in [key for key in failures if isinstance(key, str) and key not in parts]:
            del failures[gone]

    async def repeat(
        self,
        period_s: float,
        work: Callable[[], Awaitable[float | None]],
        when: Check | None = None,
        *,
        run_s_max: float = RUN_S_MAX,
    ) -> None:
        """Runs `periodic.repeat`, and records each outcome. `work` may call `failed` in place of raising."""
        outcome = _outcomes()[self.name]
        part = trio.lowlevel.current_task()

        async def attempt() -> float | None:
            earlier = outcome.failures.get(part)
            outcome.deadlines_s[part] = trio.current_time() + run_s_max
            try:
                pause_s = await work()
            except Exception as error:
                self.failed(error)
                raise
            finally:
                del outcome.deadlines_s[part]
            if outcome.failures.get(part) is earlier:
                outcome.failures.pop(part, None)
            if not outcome.failures and not outcome.hangs():
                outcome.succeeded_ns = time.time_ns()
            return pause_s

        try:
            await periodic.repeat(period_s, attempt, when and (lambda: when() or part in outcome.failures))
        finally:
            outcome.failures.pop(part, None)

    async def repeat_unbounded(self, period_s: float, work: Callable[[], Awaitable[float | None]]) -> None:
        """Like `repeat`, for work that may last for ever, for example because it waits for a change."""
        await self.repeat(period_s, work, run_s_max=math.inf)


def last_success(time_ns: int) -> str:
    return f"last success: {utc(time_ns)[:19]}Z" if time_ns else "no success yet"


def warnings() -> list[conditions.Finding]:
    hanging = [
        conditions.TASK_FAILING(
            f"the task {name} seems to hang: {_HANGS}",
            "check the disks and the object store; `aspen restart` restarts the task",
            subject=conditions.HOST,
        )
        for name, outcome in _outcomes().items()
        if outcome.hangs()
    ]
    failing = []
    for name, outcome in _outcomes().items():
        causes = [failure.cause for failure in outcome.failures.values() if failure.is_condition]
        if causes:
            failing.append(
                conditions.TASK_FAILING(
                    f"the task {name} fails ({last_success(outcome.succeeded_ns)}): {causes[0]}",
                    "fix the cause (daemon.log may have details); the task is retried automatically",
                    subject=conditions.HOST,
                )
            )
    return hanging + failing


def for_status() -> list[dict[str, Any]]:
    """Returns the status field `tasks`: those that have run in this daemon."""
    rows = []
    for name, outcome in sorted(_outcomes().items()):
        succeeded_at = utc(outcome.succeeded_ns) if outcome.succeeded_ns else None
        failure = outcome.failure()
        if succeeded_at or failure:
            rows.append({"name": name, "last_success": succeeded_at, "failure": failure})
    return rows


def series() -> Mapping[str, int]:
    gauges = {}
    for name, outcome in sorted(_outcomes().items()):
        if outcome.succeeded_ns or outcome.failure():
            gauges[f'task_last_success_timestamp_seconds{{task="{name}"}}'] = outcome.succeeded_ns // 10**9
            gauges[f'task_failing{{task="{name}"}}'] = int(bool(outcome.failure()))
    return gauges


AUDIT_CONDENSING = RecurringTask("audit_condensing", "condenses the files that leave the audit trail")
AUDIT_COPIES = RecurringTask("audit_copies", "copies the audit trails of the other members")
AUDIT_HEADS = RecurringTask("audit_heads", "reports the progress of the audit trail to the cluster")
BACKUPS = RecurringTask("backups", "takes this host's scheduled backups")
BACKUP_REPORTS = RecurringTask(
    "backup_reports", "checks that the backup files exist, and reports them to the other members"
)
BACKUP_STANDBY = RecurringTask(
    "backup_standby", "checks the bucket of continuous backups, and takes them over from a failed member"
)
CA = RecurringTask("ca", "follows the cluster's CA, and renews the member's certificate")
CERTIFICATE_FILES = RecurringTask("certificate_files", "loads changed certificate files")
CHUNK_COLLECTION = RecurringTask("chunk_collection", "frees the disk space of unused chunks")
CHUNK_HEALING = RecurringTask("chunk_healing", "replaces damaged chunks with good copies")
CHUNK_REPAIR = RecurringTask("chunk_repair", "fetches the chunks that this member lacks")
CHUNK_SCRUBBING = RecurringTask("chunk_scrubbing", "verifies all chunks on this member's disk, once a month")
CLIENT_SESSIONS = RecurringTask("client_sessions", "maintains the sessions of client mounts")
CONTINUOUS_BACKUPS = RecurringTask("continuous_backups", "takes the cluster's continuous backups")
DISK_USAGE = RecurringTask("disk_usage", "finds the tree that fills a disk which is short of space")
EARLY_WARNINGS = RecurringTask(
    "early_warnings", "checks for anything that expires soon, or would fail at the next start"
)
FILES = RecurringTask("files", "maintains locks, deleted files, the trash and quotas")
FILE_HISTORY = RecurringTask("file_history", "adds to the history of files, and expires and bounds it")
FORGE = RecurringTask("forge", "repacks repositories, and collects their garbage")
HISTORY = RecurringTask("history", "expires leases, and compacts the history of keys")
HOOKS = RecurringTask("hooks", "delivers events to hooks")
HOOK_SCHEDULING = RecurringTask("hook_scheduling", "decides which member runs a hook")
JOURNAL = RecurringTask("journal", "logs and trims events")
MIRRORS = RecurringTask("mirrors", "updates this member's mirrors")
MOUNT = RecurringTask("mount", "maintains the mount and the kernel's caches")
OBJECTS = RecurringTask("objects", "maintains the object store and its cache")
RENEWALS = RecurringTask("renewals", "renews certificates")
SCRUBBING = RecurringTask("scrubbing", "verifies the state database")
SECRETS = RecurringTask("secrets", "expires tokens, and re-encrypts secrets")
SNAPSHOTS = RecurringTask("snapshots", "takes scheduled snapshots, and frees deleted ones")
START_RESERVE = RecurringTask("start_reserve", "keeps space for a start on a full disk")
STATE_COMPARISON = RecurringTask("state_comparison", "compares the states of the members")
TOPICS = RecurringTask("topics", "applies the retention of topics")
UPLOADS = RecurringTask("uploads", "uploads chunks to the object store")
