"""Declares every kind of condition that the status can report. `tools/reference` lists them in the manual.

A part raises a condition by returning a finding from one of its checks, for as long as the cause lasts:

    return [conditions.DISK_FULL(cause, advice)] if is_full else []

Names are released like those of metrics. Member and start are added in `daemon/status/`.
"""

from collections.abc import Sequence
from typing import Any, Final, Literal, NamedTuple

from aspenfs.formats.rfc3339 import format_time
from aspenfs.monitoring.problem import ClusterProblem

Severity = Literal["problem", "warning"]
PROBLEM: Final = "problem"  # the cluster is not healthy
WARNING: Final = "warning"  # it needs attention, but a load balancer or a rolling upgrade need not stop
HOST: Final = "sys/host-info"  # the subject of details that are for administrators


class Finding(ClusterProblem):
    """A cause and an advice with their kind. It is still the pair that released features return."""

    kind: ConditionKind
    subject: str
    members: Sequence[str]


class ConditionKind(NamedTuple):
    name: str
    severity: Severity
    summary: str  # for the manual, and for readers who may not see the cause
    is_shared: bool = False  # each member finds it by itself, in the cluster's state or its own connections

    def __call__(self, cause: str, advice: str, *, subject: str = "", members: Sequence[str] = ()) -> Finding:
        """Returns a finding of this kind.

        Without a `subject`, every user sees `cause` and `advice`. With one, which is a path of policies, only
        its readers do. `members` names those that a shared condition concerns, if not the whole cluster.
        """
        finding = Finding(cause, advice)
        finding.kind = self
        finding.subject = subject
        finding.members = members
        return finding

    def by_default(self, pair: tuple[str, str]) -> Finding:
        """Gives this kind to a cause and an advice that have none."""
        return pair if isinstance(pair, Finding) else self(*pair)


class Condition(NamedTuple):
    """A finding with its member and its start. Members send the fields up to `node`, in this order."""

    name: str
    member: str  # "" for the whole cluster
    severity: str
    since_ns: int
    cause: str
    advice: str
    subject: str = ""
    node: int = 0  # the member that reports it about itself; 0 if each member finds it
    is_muted: bool = False  # each member finds that in the cluster's state

    def public(self) -> Condition:
        """Returns the condition as every user may see it: without its details, if it has a `subject`."""
        if not self.subject:
            return self
        cause = KINDS[self.name].summary if self.name in KINDS else self.name.replace("_", " ")
        return self._replace(cause=cause, advice="`aspen status` shows the details to root", subject="")

    def fields(self) -> dict[str, Any]:
        """Returns the condition's JSON fields, for the status and the events."""
        return {
            "name": self.name,
            "member": self.member or None,
            "severity": self.severity,
            "since": format_time(self.since_ns),
            "cause": self.cause,
            "advice": self.advice,
            "muted": self.is_muted,
        }


KINDS: Final[dict[str, ConditionKind]] = {}


def fails_health(one: Condition | ConditionKind) -> bool:
    """Whether a condition fails `/health` and `cluster/health`. Each problem does, except a nearly full disk,
    with which everything still works.
    """
    return one.severity == PROBLEM and one.name != DISK_NEARLY_FULL.name


def _problem(name: str, summary: str, *, shared: bool = False) -> ConditionKind:
    return KINDS.setdefault(name, ConditionKind(name, PROBLEM, summary, shared))


def _warning(name: str, summary: str, *, shared: bool = False) -> ConditionKind:
    return KINDS.setdefault(name, ConditionKind(name, WARNING, summary, shared))


# --- members ---

NO_QUORUM = _problem("no_quorum", "a majority of the voters is unreachable", shared=True)
NO_LEADER = _problem("no_leader", "the voters have elected no leader", shared=True)
VOTER_UNREACHABLE = _problem("voter_unreachable", "a voter is unreachable", shared=True)
LEARNER_UNREACHABLE = _warning("learner_unreachable", "a learner is unreachable", shared=True)
TWO_VOTERS = _warning("two_voters", "the failure of either voter would stop the cluster", shared=True)
MEMBER_REMOVED = _problem("member_removed", "this node was removed from the cluster")
MEMBER_REFUSED = _problem("member_refused", "the other members refuse this node")
MEMBER_DUPLICATED = _problem("member_duplicated", "a second process claims to be a member")
MEMBERS_APART = _problem("members_apart", "two members that need each other have no link", shared=True)
MEMBERS_RELAYED = _warning("members_relayed", "two members communicate through a third one", shared=True)
LEARNER_NOT_PROMOTED = _warning("learner_not_promoted", "a learner cannot become a voter", shared=True)
UPGRADE_UNFINISHED = _problem(
    "upgrade_unfinished", "nothing is served until the other members are upgraded or removed", shared=True
)
IROH_MISSING = _problem("iroh_missing", "this host needs Iroh to reach a member")
CLOCK_WRONG = _problem("clock_wrong", "the clocks of the members show different times", shared=True)
CLOCK_DRIFTING = _problem("clock_drifting", "the clocks of the members run at different rates", shared=True)
EXPIRY_WAITING = _warning("expiry_waiting", "expiry is paused, because the clocks disagree", shared=True)
NODE_CERTIFICATE_EXPIRING = _problem("node_certificate_expiring", "a member's certificate was not renewed")
OUTAGE_READS = _warning("outage_reads", "without a quorum, the mount reads from its own copy or fails")

# --- stored data ---

DISK_FULL = _problem("disk_full", "the disk of the state directory is full, at least for files")
DISK_NEARLY_FULL = _problem("disk_nearly_full", "the disk of the state directory is nearly full")
DISK_SPACE_LOW = _warning("disk_space_low", "a member will soon have no space for files, pushes and messages")
QUOTA_FULL = _warning("quota_full", "a directory has used 90% or more of its quota", shared=True)
STORE_FAILED = _problem("store_failed", "the store has stopped after a fault of its disk")
STATE_DIVERGED = _problem("state_diverged", "a member's state differs or is being replaced", shared=True)
STATE_DAMAGED = _problem("state_damaged", "the state database has damaged rows")
CHUNKS_DAMAGED = _problem("chunks_damaged", "chunks of files are damaged on disk")
CHUNKS_UNAVAILABLE = _problem("chunks_unavailable", "no reachable member has some chunks of files")
CHUNKS_BEHIND = _warning("chunks_behind", "a voter lacks the contents of some files, and is copying them")
CHANGES_LOST = _problem("changes_lost", "changes were lost under the option nowsync")
VALUE_NOT_STORED = _warning(
    "value_not_stored", "a key, secret or message was not stored after its last write"
)
WRITES_WAITING = _warning("writes_waiting", "writes to open files wait for the end of an outage")
WRITES_LOST = _warning("writes_lost", "writes were not stored, and their bytes are kept on their host")
OBJECT_STORE_FAILING = _problem("object_store_failing", "an object store is unreachable or refuses requests")
OBJECTS_LOST = _problem("objects_lost", "an object store has lost or damaged content of files")
UPLOADS_STALLED = _warning("uploads_stalled", "chunks wait for their upload to the object store")

# --- backups and snapshots ---

BACKUP_FAILED = _warning("backup_failed", "the scheduled backup has failed, or its schedule is damaged")
BACKUP_OVERDUE = _warning("backup_overdue", "the scheduled backup has not run")
BACKUP_OLD = _warning("backup_old", "the cluster has no recent backup", shared=True)
BACKUP_UNSCHEDULED = _warning(
    "backup_unscheduled", "the backup schedule was lost with the member that ran it", shared=True
)
BACKUP_MISSING = _warning("backup_missing", "the file of the last scheduled backup is gone")
BACKUP_STALLED = _warning("backup_stalled", "the output of a running `aspen backup` accepts no more data")
BACKUP_IN_CONTAINER = _warning("backup_in_container", "backups are written to a container's writable layer")
CONTINUOUS_BACKUP_FAILED = _warning(
    "continuous_backup_failed", "the last run of the continuous backups has failed", shared=True
)
CONTINUOUS_BACKUP_LATE = _warning(
    "continuous_backup_late", "the continuous backups have no recent restore point", shared=True
)
CONTINUOUS_BACKUP_INCOMPLETE = _warning(
    "continuous_backup_incomplete",
    "the newest restore point lacks chunks that no member can read",
    shared=True,
)
CONTINUOUS_BACKUP_LOST = _warning(
    "continuous_backup_lost", "the bucket of the continuous backups has lost objects", shared=True
)
CONTINUOUS_BACKUP_PAUSED = _warning(
    "continuous_backup_paused",
    "continuous backups need a new prefix after a restore or recovery",
    shared=True,
)
CONTINUOUS_BACKUP_NO_ACCESS = _warning(
    "continuous_backup_no_access", "a member cannot use the bucket of the continuous backups"
)
SNAPSHOT_OVERDUE = _warning("snapshot_overdue", "a scheduled snapshot has not been taken", shared=True)
SNAPSHOTS_HOLD_SPACE = _warning("snapshots_hold_space", "snapshots keep data on a nearly full disk")
TRASH_HOLDS_SPACE = _warning("trash_holds_space", "the trash keeps data on a disk that is short of space")
PRUNING_PAUSED = _warning(
    "pruning_paused", "old snapshots, trash and versions of files are not being pruned", shared=True
)
FILE_HISTORY_SHORT = _warning(
    "file_history_short",
    "the history of files has lost versions of the last day for lack of space",
    shared=True,
)

# --- secrets and certificates ---

SECRETS_SEALED = _warning("secrets_sealed", "the secrets are sealed on a member")
KEYS_SWAPPABLE = _warning("keys_swappable", "the keys of the secrets could be swapped to a disk")
UNSEAL_FAILED = _problem("unseal_failed", "the auto-unseal key has failed to unseal the secrets")
UNSEAL_FILE_OUTDATED = _warning("unseal_file_outdated", "the auto-unseal key will fail at the next start")
AUDIT_DISK_FULL = _problem("audit_disk_full", "the disk of the audit trail is full or nearly full")
AUDIT_DEVICE_FAILING = _problem("audit_device_failing", "an audit device cannot write its file")
AUDIT_RECORDS_LOST = _warning("audit_records_lost", "audit records could not be written")
ACCOUNT_MISMATCH = _warning(
    "account_mismatch", "an account has a different uid or gid on a host than in its grant or link"
)
END_DATE_NEAR = _warning("end_date_near", "machines will soon lose access at a person's end date")
CERTIFICATE_EXPIRING = _warning("certificate_expiring", "the certificate of an address expires soon")
CERTIFICATE_EXPIRED = _problem("certificate_expired", "the certificate of an address has expired")
ISSUERS_EXPIRING = _warning("issuers_expiring", "issuers of certificates expire soon")
TOKENS_EXPIRING = _warning("tokens_expiring", "long-lived tokens expire soon")
NOT_YET_VALID = _warning("not_yet_valid", "a certificate or CRL starts in the future")
RENEWAL_FAILING = _warning("renewal_failing", "a certificate is due, but is not renewed")

# --- hooks, topics and the forge ---

HOOK_STRANDED = _problem("hook_stranded", "no member can run a hook", shared=True)
HOOK_BLOCKED = _problem("hook_blocked", "a hook has no space for more dead letters", shared=True)
HOOK_REFUSED = _problem("hook_refused", "a hook was paused by its receiver", shared=True)
HOOK_FAILING = _warning("hook_failing", "the deliveries of a hook fail, and are retried", shared=True)
HOOK_WAITING = _warning("hook_waiting", "a hook waits for its receiver", shared=True)
HOOK_EVENTS_EXPIRING = _warning("hook_events_expiring", "a hook's waiting events will be lost", shared=True)
HOOK_DEAD_LETTERS = _warning("hook_dead_letters", "hooks have dead letters", shared=True)
HOOK_GAPS = _warning("hook_gaps", "hooks have missed events", shared=True)
HOOKS_RESTORED = _warning("hooks_restored", "the restore of a backup has paused hooks", shared=True)
HOOK_LAGGING = _warning("hook_lagging", "events have been waiting for a hook for a long time", shared=True)
HOOK_WITHOUT_STANDBY = _warning("hook_without_standby", "only one member can run a hook", shared=True)
TOPIC_DEAD_LETTERS = _warning("topic_dead_letters", "consumer groups have dead letters", shared=True)
TOPIC_MESSAGES_SKIPPED = _warning(
    "topic_messages_skipped", "retention has deleted unread messages", shared=True
)
TOPIC_GROUP_BLOCKED = _warning("topic_group_blocked", "waiting messages hold up a whole group", shared=True)
QUEUE_JOB_FAILING = _warning("queue_job_failing", "a job has been failing for an hour", shared=True)
QUEUE_JOB_HUNG = _warning("queue_job_hung", "a job has been running for six hours", shared=True)
QUEUE_UNREAD = _warning("queue_unread", "no worker has taken a job for a day", shared=True)
MIRROR_FAILING = _warning("mirror_failing", "the mirror of a repository is not updated", shared=True)

# --- the daemon and its mount ---

DAEMON_UNREACHABLE = _problem("daemon_unreachable", "the daemon is not running, or does not answer")
DAEMON_CRASHED = _warning("daemon_crashed", "a successor has replaced a crashed daemon")
KEEPER_GONE = _warning("keeper_gone", "the keeper has exited, so a crash would end the mount")
NEXT_START_AT_RISK = _warning("next_start_at_risk", "something that the next start needs has changed")
OPTION_IGNORED = _warning("option_ignored", "fstab or a unit's file has a former value of a mount option")
UNIT_DOWN = _warning("unit_down", "a bind mount or a service that needs the mount is failed or dead")
TASK_FAILING = _warning("task_failing", "a recurring task keeps failing, or hangs")
MOUNT_FAILED = _problem("mount_failed", "the mount is gone, or does not answer")
FILES_COVERED = _warning("files_covered", "a mount covers files that were saved while it was absent")
MOUNT_WITHOUT_ACL = _problem("mount_without_acl", "a mount ignores the ACLs that the cluster uses")
CALLERS_HIDDEN = _warning("callers_hidden", "the daemon cannot see the open files of some programs")
LOCK_LOST = _warning("lock_lost", "an open file has lost its lock")
INOTIFY_INCOMPLETE = _warning("inotify_incomplete", "inotify does not report all changes of other hosts")
LISTENER_DOWN = _problem("listener_down", "an address is not served")
HTTP_CROWDED = _warning("http_crowded", "HTTP clients have had to wait for a connection")
EXPORT_MISSING = _warning("export_missing", "an exported directory is missing")
CLIENT_CANNOT_WRITE = _warning("client_cannot_write", "the member of this client refuses writes")
CLIENT_DISCONNECTED = _problem("client_disconnected", "no member serves this client")
CLIENT_LOGIN_FAILING = _warning("client_login_failing", "this client cannot renew its login")
CLIENT_OUTDATED = _warning("client_outdated", "this client has not followed a change of its export or CA")
CLIENT_CHANGES_LOST = _warning(
    "client_changes_lost", "this client has lost changes or locks with a member or a login"
)
OTHER_PROBLEM = _problem("other_problem", "an older release or an added feature reports a problem")
OTHER_WARNING = _warning("other_warning", "an added feature reports a warning")
