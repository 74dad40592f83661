"""Finds everybody whom a share admits, and by which right. `shares.py` changes that.

A share lists a person or a group by a line for `exports/NAME` in their grant. It also admits the
administrators, and the holders of any other policy that allows that path.
"""

import shlex
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import NamedTuple

import trio

from aspenfs.features.access.core.identity.built_in import ADMINISTRATORS
from aspenfs.features.access.core.identity.names import ENTITY, GROUP
from aspenfs.features.access.core.identity.rows import IdentitySubject
from aspenfs.features.access.core.policies.policy import ROOT_POLICY, Acl, AclPolicy
from aspenfs.features.access.core.policies.rules import CAPABILITIES
from aspenfs.features.access.core.request import JSON, CallerIdentity, SecretsOperation
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.service.holders import Holder
from aspenfs.features.access.service.inventory import Held
from aspenfs.features.access.service.rights.credentials import stored_credentials
from aspenfs.features.client_mounts.core.export import Export, is_within
from aspenfs.features.client_mounts.service.registry import Registry, admission_path


class ShareLine(NamedTuple):
    """The line in the policy `grant` by which the share `name` lists a person or a group."""

    name: str
    holder: IdentitySubject
    grant: str
    writes: bool


async def lines_of(core: AccessCore, name: str) -> list[ShareLine]:
    """Returns the lines for a share's name, whether or not that share exists."""
    return [
        line
        async for holder in _people_and_groups(core)
        for line in await _lines(core, holder)
        if line.name == name
    ]


async def _people_and_groups(core: AccessCore) -> AsyncIterator[IdentitySubject]:
    rows = core.opened().identities
    for kind in (GROUP, ENTITY):
        for id_ in rows.index.below(kind):
            await trio.lowlevel.checkpoint()
            if subject := await rows.get(kind, id_):
                yield subject


async def _lines(core: AccessCore, holder: IdentitySubject) -> list[ShareLine]:
    lines = []
    for grant in holder.grants:
        for rule in await core.opened().policies.rules_of(grant):
            name = rule.path.rpartition("/")[2]
            if rule.path == admission_path(name) and rule.allows & CAPABILITIES["read"]:
                lines.append(ShareLine(name, holder, grant, bool(rule.allows & CAPABILITIES["update"])))
    return lines


async def _acl_of(core: AccessCore, policy: str, holder: CallerIdentity) -> Acl:
    """Returns the rules of one policy alone, with its templates filled in for this holder."""
    rules = await core.opened().policies.rules_of(policy)
    return Acl([AclPolicy(policy, rules)], holder.entity, holder.person.values)


def _admits(acl: Acl, share: Export) -> bool:
    return acl.allows(SecretsOperation.READ, admission_path(share.name))


async def described(core: AccessCore, shares: Sequence[Export], exports: Sequence[Export]) -> list[JSON]:
    """Returns shares as `aspen share --json` shows them. `exports` are all that exist."""
    if not shares:
        return []
    lines = list[ShareLine]()
    admitting = _AdmittingPolicies(core, shares)
    async for subject in _people_and_groups(core):
        lines += await _lines(core, subject)
        await admitting.add(subject.policies, CallerIdentity(name=""))
    administrators = set[str]()
    async for credential in stored_credentials(core):
        identity = credential.identity
        if credential.kind != "ssh-key" and not identity.person.is_disabled:  # a key gives no token
            policies = {*identity.policies, *identity.person.policies}
            await admitting.add(policies, identity)
            if ADMINISTRATORS in policies:
                administrators.add(credential.holder)
    rows: list[JSON] = []
    for share in shares:
        await trio.lowlevel.checkpoint()
        [folder] = share.paths
        listed = [line for line in lines if line.name == share.name]
        writers = {line.holder.listed_name for line in listed if line.writes}
        policies = admitting.by_share[share.name] - {line.grant for line in listed}
        others = (export for export in exports if export.name != share.name)
        around = (other for other in others if any(is_within(folder.path, at.path) for at in other.paths))
        rows.append(
            {
                "name": share.name,
                "path": str(folder),
                "uid": share.uid,
                "gid": share.gid,
                "writers": sorted(writers),
                "readers": sorted({line.holder.listed_name for line in listed} - writers),
                "administrators": sorted(administrators) if ADMINISTRATORS in policies else [],
                "policies": sorted(policies - {ADMINISTRATORS, ROOT_POLICY.name}),
                "also_in": sorted(other.name for other in around),
            }
        )
    return rows


class _AdmittingPolicies:
    """Collects the policies that admit one of their holders to each share."""

    def __init__(self, core: AccessCore, shares: Sequence[Export]) -> None:
        self._core = core
        self._shares = shares
        self.by_share = {share.name: set[str]() for share in shares}
        self._alike_for_all = set[str]()  # the tried policies without templates
        self._tried_for = set[object]()  # the other tried policies, each with the values of a holder

    async def add(self, policies: Iterable[str], holder: CallerIdentity) -> None:
        for policy in policies:
            variant = policy, holder.entity, holder.person.values
            if policy in self._alike_for_all or variant in self._tried_for:
                continue
            await trio.lowlevel.checkpoint()
            if any("{{" in rule.path for rule in await self._core.opened().policies.rules_of(policy)):
                self._tried_for.add(variant)
            else:
                self._alike_for_all.add(policy)
            acl = await _acl_of(self._core, policy, holder)
            for share in self._shares:
                if _admits(acl, share):
                    self.by_share[share.name].add(policy)


async def shared_folders(registry: Registry) -> dict[str, str]:
    """Returns the folder of each share, by its path in policies."""
    return {admission_path(share.name): str(share.paths[0]) for share in await registry.shares()}


async def shares_held(registry: Registry, core: AccessCore, holder: Holder) -> list[Held]:
    """Returns a person's rights in shares for the inventory. Like all grants, they outlast a revocation."""
    opened = core.opened()
    shares = await registry.shares()
    entity = await opened.identities.get(ENTITY, holder.ids[0]) if shares and holder.ids else None
    if entity is None:
        return []
    identity = CallerIdentity(name="", entity=entity.name, person=await opened.people.named(entity.name))
    held = []
    for subject in (entity, *(await opened.identities.with_parents(entity.groups)).values()):
        lines = await _lines(core, subject)
        for policy in subject.policies:
            acl = await _acl_of(core, policy, identity)
            for share in (share for share in shares if _admits(acl, share)):
                is_listed = any((line.name, line.grant) == (share.name, policy) for line in lines)
                writes = acl.allows(SecretsOperation.UPDATE, admission_path(share.name))
                way = _way(share, subject, "" if is_listed else policy)
                label = (
                    f"the right to {'write' if writes else 'read'} the share {share.name} "
                    f"({share.paths[0]}) unless they are disabled, {way}"
                )
                held.append(Held("share", label, relation="outside"))
    return held


def _way(share: Export, subject: IdentitySubject, policy: str) -> str:
    """Returns how a person has a share through `subject`: by a `policy`, or else as one whom it lists."""
    if policy:
        return f"by the policy {policy} of {subject.listed_name}"
    if subject.kind == GROUP:
        return f"through {subject.listed_name}"
    command = shlex.join(("aspen", "share", str(share.paths[0]), "--without", subject.listed_name))
    return f"which `{command}` ends"
