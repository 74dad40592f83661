"""Decides when a grant gets ranked lines, and checks them. Additive lines need no check.

Of the ranked rules only the most specific applies, so a new one can hide a right or override a `deny`.
`aspen secrets allow` writes such lines only if the request names a single account or person, whom a `deny`
would keep out. That is an *exception*.

The check compares each affected caller's rights at each of their rules. That can take seconds,
so it lets other tasks run after every path.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core.decision import Subject
from aspenfs.features.access.core.logins.grant_effects import (
    GrantJudge,
    capabilities_at,
    deciding_rule,
    unsuspended,
)
from aspenfs.features.access.core.logins.grant_texts import GrantForm, GrantLine
from aspenfs.features.access.core.logins.users import ID_MAX, UnixUser
from aspenfs.features.access.core.policies.folders import overlaps
from aspenfs.features.access.core.policies.policy import Acl
from aspenfs.features.access.core.policies.policy_store import PolicyStore
from aspenfs.features.access.core.request import CallerIdentity
from aspenfs.features.access.core.system.status import NodeDescription

_TRIAL: Final = "Trial"  # no stored policy has a capital in its name


class AffectedCaller(NamedTuple):
    """A caller before and after a grant. One that `is_assumed` may not exist, so its loss only warns."""

    name: str
    before: CallerIdentity
    after: CallerIdentity
    is_assumed: bool = False


class RankedGrants:
    """In its methods, `texts` maps the names of the policies that a request changes to their new texts."""

    def __init__(self, policies: PolicyStore, judge: GrantJudge, node: NodeDescription) -> None:
        self._policies = policies
        self._judge = judge
        self._node = node

    async def with_exceptions(
        self, callers: Iterable[CallerIdentity], texts: Mapping[str, str], lines: Sequence[GrantLine]
    ) -> GrantForm:
        """Returns the form that ranks those of the additive `lines` which then override a `deny`."""
        exceptions = set()
        for caller in callers:
            additive = await self._subject(caller, texts)
            denied = [line for line in lines if additive.acl.is_under_deny(line.path)]
            if not denied:
                continue
            trial = "".join(line._replace(is_additive=False).text for line in denied)
            holder = replace(caller, policies=(*caller.policies, _TRIAL))
            ranked = await self._subject(holder, {**texts, _TRIAL: trial})
            for line in denied:
                if set(capabilities_at(ranked, line.path)) - set(capabilities_at(additive, line.path)):
                    exceptions.add(line.path)
        return GrantForm(exceptions=exceptions)

    async def check(self, callers: Iterable[AffectedCaller], texts: Mapping[str, str]) -> list[str]:
        """Returns warnings, which announce each exception.

        Raises InvalidArgument if a caller would lose a right.
        """
        warnings = []
        # The outcome by the rules before and the policies after, which the members of a group often share.
        compared: dict[tuple[Acl, tuple[str, ...]], tuple[str, str]] = {}
        for caller in callers:
            old = await self._subject(caller.before, {})
            key = old.acl, tuple(caller.after.policies)
            if key not in compared:
                compared[key] = await self._compare(old, await self._subject(caller.after, texts))
            loss, lifted = compared[key]
            if loss and not caller.is_assumed:
                raise errors.InvalidArgument(
                    f"nothing was changed, because only the most specific rule applies, and {caller.name} "
                    f"would lose {loss}. Allow writing too, or leave it as it is"
                )
            if loss:
                warnings.append(f"{caller.name} has lost {loss}")
            if lifted:
                warnings.append(f"this is an exception to a deny for {caller.name}, at {lifted}")
        return list(dict.fromkeys(warnings))

    async def processes(
        self, wanted: UnixUser, before: Sequence[UnixUser], after: Sequence[UnixUser]
    ) -> list[AffectedCaller]:
        """Returns the processes on each host that a change of the rules of auth/unix for `wanted` affects."""
        judge = self._judge
        known = await judge.ids_served(wanted)
        assumed = []
        if wanted.uid is not None and not judge.has_account(wanted.uid):  # it may have any primary group
            assumed = [(wanted.uid, rule.gid) for rule in before if rule.gid is not None]
        affected = []
        for ids in dict.fromkeys([*known, *assumed]):
            uid, gid = ids
            name = f"gid {gid}" if uid == ID_MAX else f"uid {uid}"
            if ids not in known:
                name += f" with the primary group {gid}"
            for host in judge.hosts_of(ids, after):
                old = await judge.process(ids, before, host)
                new = await judge.process(ids, after, host)
                affected.append(AffectedCaller(name, old, new, is_assumed=ids not in known))
        return affected

    async def _subject(self, caller: CallerIdentity, texts: Mapping[str, str]) -> Subject:
        await self._node.sleep(0)
        return Subject(unsuspended(caller), await self._policies.acl_with(caller, texts))

    async def _compare(self, old: Subject, new: Subject) -> tuple[str, str]:
        """Returns in words the first right that `new` lacks, and the first `deny` that it escapes, or ""."""
        former = [path for path, _, _ in old.acl.listed()]
        added = sorted({path for path, _, _ in new.acl.listed()} - set(former))
        paths = list(added)
        for pattern in added:
            await self._node.sleep(0)
            paths += overlaps(pattern, former)
        lifted = ""
        for path in dict.fromkeys([*paths, *former]):
            await self._node.sleep(0)
            had = set(capabilities_at(old, path))
            has = set(capabilities_at(new, path))
            if lost := had - has:
                return f"{', '.join(sorted(lost))} on {path} ({deciding_rule(old, path, lost)})", lifted
            if has != had and not lifted and old.acl.is_under_deny(path):
                lifted = f"{path} ({deciding_rule(old, path, has - had)})"
        return "", lifted
