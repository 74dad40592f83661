"""Records what is done outside the secrets: the use of repositories, and acts of administration.

Each of the two has its own trail, so that no flood of one kind displaces the records of another. Their paths
are in clear, since a sealed node has no key for hashes. Recording never raises, and so blocks no act.
"""

import re
import tomllib
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, Final, Protocol

from aspenfs import errors
from aspenfs.features.access.core.audit.details import (
    DETAILS_BYTES_MAX,
    HIDDEN,
    SHORT_BYTES_MAX,
    TOKEN,
    details_of,
)
from aspenfs.features.access.core.audit.names import ACTIVITY, ADMIN, BEGUN, OK
from aspenfs.features.access.core.audit.records import AuditRecord
from aspenfs.features.access.core.decision import Act, Decision, Subject
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.lru import Lru
from aspenfs.monitoring.act_ids import one_call
from aspenfs.seams import Clock

REPEAT_NS: Final = 10_000_000_000  # one fetch makes several requests, or opens hundreds of files
_REPEATS_KEPT: Final = 4096
_PATH_CHARS_MAX: Final = 512
_POLICY_FIELDS: Final = ("admins", "writers", "contributors", "reporters", "readers", "rules")

_FOLDERS: Final = {"forge": "forge", "tracker": "forge", "topic": "topics", "export": "exports"}
_ACCESS_CONTROL: Final = re.compile(
    r"(identity|auth/unix|sys/(auth|policy|policies/acl|seal|(leases/)?revoke[^/]*))(/.*)?"
    r"|auth/token/(accessors|lookup-accessor|revoke.*)"
    r"|auth/.+/(roles?|users|certs|crls)"
    r"(/[^/]+(/policies|/password|/invitation|/second-factor|/secret-id(-accessor)?/destroy)?)?"
)
_GIVES_CREDENTIALS: Final = re.compile(r"auth/(token/create.*|.+/(login(/.*)?|(custom-)?secret-id|role-id))")
# The details of the act that `administering` is about to record.
_DETAILS: Final[ContextVar[dict[str, Any] | None]] = ContextVar("act_details", default=None)


class ActTrail(Protocol):
    def offer(self, access: AuditRecord) -> None:
        """Appends a record, or counts it as left out if that is not possible."""


class ActRecorder:
    """Writes records to the trails ACTIVITY and ADMIN. Only administrators can fill the latter.

    It is also the `Audit` for authenticating a caller whose act is recorded later: that keeps only refusals.
    """

    place: Final = ""

    def __init__(self, clock: Clock, owner: int) -> None:
        self._clock = clock
        self._owner = owner
        self.trails: dict[str, ActTrail] = {}
        # By record: the monotonic time until which `offer` drops its repetitions.
        self._recent: Lru[AuditRecord, int] = Lru(_REPEATS_KEPT)

    def record(self, decision: Decision, revision: int) -> None:
        """Records a decision. Only root and the daemon's user reach ADMIN, and get a BEGUN record."""
        caller = decision.subject.identity
        act = decision.act or Act(ACTIVITY, "")
        result = OK if decision.is_allowed else act.error or errors.AccessDenied.__name__
        ids = caller.uid, caller.gid, caller.pid
        path = TOKEN.sub(HIDDEN, decision.path[:_PATH_CHARS_MAX])
        access = AuditRecord(decision.action, path, result, 0, revision, *ids)
        details = details_of(act.params, bytes_max=DETAILS_BYTES_MAX if result == OK else SHORT_BYTES_MAX)
        access = access._replace(remote=caller.remote, act=act.name, details=details)
        is_root = caller.uid in (0, self._owner) or decision.subject.acl.is_root
        if is_root or result != BEGUN:
            self.offer(act.trail if is_root else ACTIVITY, access.by(caller))

    def check_room(self) -> None:
        pass

    def write(self, access: AuditRecord) -> None:
        if access.result != OK:
            self.offer(ACTIVITY, access)

    def offer(self, trail: str, access: AuditRecord) -> None:
        """Passes a record to a trail. ACTIVITY drops repetitions within REPEAT_NS, except of changes."""
        is_change = access.result == OK and access.details and access.operation != SecretsOperation.READ
        if trail == ACTIVITY and not is_change:
            same = access._replace(revision=0, pid=None)
            now_ns = self._clock.monotonic_ns()
            if now_ns < (self._recent.get(same) or 0):
                return
            self._recent.keep(same, now_ns + REPEAT_NS, 1 + len(access.details) // _PATH_CHARS_MAX)
        if trail in self.trails:
            self.trails[trail].offer(access)


class Overflow:
    """The `Audit` of requests that administer rights (`is_access_control`) while the secrets' trail is full.

    Anybody can cause a refusal, or revoke their own token (`is_own`), so those records stay out of ADMIN.
    """

    place: Final = ""

    def __init__(self, acts: ActRecorder, *, is_own: bool) -> None:
        self._acts = acts
        self._is_own = is_own

    def check_room(self) -> None:
        pass

    def write(self, access: AuditRecord) -> None:
        self._acts.offer(ADMIN if access.result == OK and not self._is_own else ACTIVITY, access)


def is_access_control(path: str) -> bool:
    """Whether a path of Vault's API administers rights, and yields neither a secret nor a token."""
    return bool(_ACCESS_CONTROL.fullmatch(path) and not _GIVES_CREDENTIALS.fullmatch(path))


def by_process(subject: Subject, pid: int | None) -> Subject:
    """Returns a local user's subject, whose records name this process."""
    return subject._replace(identity=replace(subject.identity, pid=pid))


@contextmanager
def recorded(subject: Subject, path: str, act: Act, *, if_failed: bool = False) -> Iterator[None]:
    """Records the enclosed change with its outcome; with `if_failed`, only if it raises."""
    done = Decision(True, subject, SecretsOperation.UPDATE, path, act=act)
    try:
        yield
    except BaseException as error:
        done._replace(is_allowed=False, act=act._replace(error=type(error).__name__)).record()
        raise
    if not if_failed:
        done.record()


def _fields_of_policy(text: object) -> dict[str, Any]:
    """Returns the roles and rules in a policy's TOML, by which a search finds the people that it names."""
    if isinstance(text, str) and len(text) <= DETAILS_BYTES_MAX:
        with suppress(ValueError, RecursionError):  # the act itself refuses such a text
            policy = tomllib.loads(text.removeprefix("\ufeff"))
            return {name: policy[name] for name in _POLICY_FIELDS if name in policy}
    return {}


@contextmanager
def administering(subject: Subject, method: str, params: Mapping[str, Any]) -> Iterator[None]:
    """Records the enclosed work as an act of administration, under the name of its control method."""
    family, _, verb = method.partition(".")
    name = params.get("topic") or params.get("name")
    path = f"{_FOLDERS[family]}/{name}" if family in _FOLDERS and isinstance(name, str) else "cluster"
    if verb == "policy":  # other texts, such as a hook's, can hold a password
        params = {**_fields_of_policy(params["text"]), "policy": params["text"]}
    path = path.removesuffix(".git")
    details = dict(params)
    act = Act(ADMIN, method, details)
    with one_call():
        # The daemon may be killed after the commit, and before the record of the outcome.
        Decision(False, subject, SecretsOperation.UPDATE, path, act=act._replace(error=BEGUN)).record()
        outer_details = _DETAILS.set(details)
        try:
            with recorded(subject, path, act):
                yield
        finally:
            _DETAILS.reset(outer_details)


def add_details(**found: Any) -> None:
    """Adds what only the work within `administering` can know, such as a key's fingerprint, to its record."""
    if (details := _DETAILS.get()) is not None:
        details.update(found)


def add_dropped(former: Mapping[str, Collection[str]], present: Mapping[str, Collection[str]]) -> None:
    """Adds the names that an act takes out of each list, such as `writers`, so that a search finds it."""
    dropped = {field: sorted({*former[field]} - {*names}) for field, names in present.items()}
    if any(dropped.values()):
        add_details(dropped={field: names for field, names in dropped.items() if names})
