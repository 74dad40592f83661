"""The decision whether a subject may do something. Every entrance calls `decide`.

Subjects come from `router.py`, and for the local users of repositories, topics and keys from
`local_subjects.py`. Deciding neither waits nor changes anything, so it also answers questions about rights.
docs/dev/design/secrets.md lists the entrances.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core.policies.policy import Acl
from aspenfs.features.access.core.request import JSON, NO_DATA, CallerIdentity, SecretsOperation


def _unrecorded(decision: Decision) -> None:
    pass


class Subject(NamedTuple):
    """A caller whose credentials were resolved, with its policies. `record` writes to the audit trail.

    A subject that `is_local` gets its rights from the lists and modes of resources. Its policies count only
    for the paths that a `deny` matches.
    """

    identity: CallerIdentity
    acl: Acl
    is_local: bool = False
    record: Callable[[Decision], None] = _unrecorded

    @property
    def id(self) -> str:
        """The id of its entity. Without an entity it is its token's accessor, or its uid."""
        known = self.identity
        return known.person.id or known.name.replace(" ", ":")


UNRESTRICTED: Final = Subject(CallerIdentity(name="anybody"), Acl(()), is_local=True)
SubjectOfUser = Callable[[int, int | None], Subject]  # by uid and gid


def unrestricted(uid: int, gid: int | None) -> Subject:
    """Is the `SubjectOfUser` where there are neither identities nor policies."""
    return UNRESTRICTED._replace(identity=CallerIdentity(name=f"uid {uid}", uid=uid, gid=gid))


class Listed(NamedTuple):
    """The verdict of a resource's own rule: a repository's roles, a topic's lists or a key's modes."""

    is_allowed: bool
    rule: str


class Act(NamedTuple):
    """What a subject has done, for its record in `trail` (`audit/acts.py`). `error` names its failure."""

    trail: str
    name: str
    params: JSON = NO_DATA
    error: str = ""


class Decision(NamedTuple):
    """The result of `decide`. `by_policy` and `listed` are the rules that have led to it.

    With an `original`, the policies refuse that path, and `path` is named as a copy of it.
    """

    is_allowed: bool
    subject: Subject
    action: SecretsOperation
    path: str
    by_policy: bool = False
    listed: Listed | None = None
    act: Act | None = None
    original: str = ""

    @property
    def rule(self) -> str:
        """The deciding rules, in words for an administrator."""
        rules = [f"it is named as a copy of {self.original}"] if self.original else []
        rules += [self.subject.acl.explain(self.action, self.original or self.path)] if self.by_policy else []
        rules += [self.listed.rule] if self.listed else []
        return "; ".join(rules) or ("nothing denies it" if self.is_allowed else "the identity is disabled")

    def record(self) -> None:
        self.subject.record(self)

    def refusal(self) -> errors.AccessDenied:
        """Returns the error for the caller. It names no policy, since the caller may not read those."""
        if not self.by_policy:
            return errors.AccessDenied(self.rule if self.listed else f"permission denied: {self.rule}")
        cause = "a policy denies" if self.subject.is_local else "no policy allows"
        path = f"{self.original}, and {self.path} is named as its copy" if self.original else self.path
        return errors.AccessDenied(f"permission denied: {cause} {self.action.value} on {path}")

    def require(self) -> None:
        """Records a refusal, and raises AccessDenied for it."""
        if not self.is_allowed:
            self.record()
            raise self.refusal()


def decide(
    subject: Subject,
    action: SecretsOperation,
    path: str,
    listed: Listed | None = None,
    *,
    data: JSON | None = NO_DATA,
    sudo: bool = False,
    wrap_ttl_s: int = 0,
    is_free: bool = False,
    is_prefix: bool = False,
) -> Decision:
    """Decides in this order: a disabled identity, the policies with their `deny`, the resource's own rule.

    `path` is that of policies. `data`, `sudo` and `wrap_ttl_s` are as for `Acl.check`. With `is_free`, a rule
    with conditions allows nothing. `is_prefix` requires that for every path that begins with `path`.

    To read an editor's copy (`policies/copy_names.py`), the policies must allow reading its original too.
    """
    if subject.identity.person.is_disabled:
        return Decision(False, subject, action, path)
    by_policy = not subject.is_local or _has_deny(subject.acl, action, path, is_prefix)
    binding = [subject.acl] if by_policy else []
    if (limit := subject.acl.limit) is not None and _has_deny(limit, action, path, is_prefix):
        binding.insert(0, limit)

    def grants(acl: Acl, checked: str, is_start: bool) -> bool:
        if is_start:
            return acl.allows_all(action, checked)
        if is_free or is_prefix:
            return acl.allows_freely(action, checked)
        return acl.allows(action, checked, data, sudo=sudo, wrap_ttl_s=wrap_ttl_s)

    def admits(acl: Acl, checked: str, is_start: bool) -> bool:
        needs_rule = (acl is subject.acl and not subject.is_local) or acl.has_deny(
            checked, is_prefix=is_start
        )
        return not needs_rule or grants(acl, checked, is_start)

    for acl in binding:
        if not grants(acl, path, is_prefix):
            return Decision(False, subject._replace(acl=acl), action, path, by_policy=True)
    for acl in filter(None, (limit, subject.acl)) if action is SecretsOperation.READ else ():
        if original := acl.unreadable_original(path, partial(admits, acl), is_prefix=is_prefix):
            return Decision(False, subject._replace(acl=acl), action, path, by_policy=True, original=original)
    is_allowed = listed is None or listed.is_allowed
    return Decision(is_allowed, subject, action, path, by_policy and is_allowed, listed)


def _has_deny(acl: Acl, action: SecretsOperation, path: str, is_prefix: bool) -> bool:
    is_listing = action is SecretsOperation.LIST  # to which the rules for `path/` apply too
    return acl.has_deny(path, is_prefix=is_prefix) or (is_listing and acl.has_deny(f"{path}/"))
