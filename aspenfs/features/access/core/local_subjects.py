"""Resolves the local users of repositories, topics and keys to subjects.

It reads only clear rows (`identity/index.py`, `policies/denials.py`) and never waits, so a sealed node
decides exactly as an unsealed one.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from aspenfs.features.access.core.decision import UNRESTRICTED, Decision, Subject
from aspenfs.features.access.core.identity.former_names import FormerNames
from aspenfs.features.access.core.identity.index import IdentityIndex, generated_name
from aspenfs.features.access.core.identity.names import ENTITY, GROUP
from aspenfs.features.access.core.identity.people import CACHE_NS, PEOPLE_KEPT
from aspenfs.features.access.core.identity.reused_names import withholding
from aspenfs.features.access.core.identity.unix.unix_ids import Accounts
from aspenfs.features.access.core.logins.account_names import LookUp, no_names
from aspenfs.features.access.core.logins.users import UnixUser, identity_by_rules
from aspenfs.features.access.core.policies import denials
from aspenfs.features.access.core.policies.policy import Acl, AclPolicy
from aspenfs.features.access.core.policies.rules import AclRule
from aspenfs.features.access.core.request import CallerIdentity, Person
from aspenfs.lru import Lru
from aspenfs.seams import Clock
from aspenfs.state_machine.store import Store


class LocalSubjects:
    """The subjects of this host's users. Nothing restricts root, or `owner`, who runs the daemon."""

    def __init__(
        self,
        store: Store,
        clock: Clock,
        host: Callable[[], str],
        owner: int,
        accounts: Accounts,
        record: Callable[[Decision], None],
        look_up: LookUp = no_names,
    ) -> None:
        self._look_up = look_up
        self._store = store
        self._clock = clock
        self._host = host
        self._owner = owner
        self._index = IdentityIndex(store)
        self._accounts = accounts
        self._record = record
        # A cache by (uid, gid): the revisions of identities and denials, the entry's expiry, and the subject.
        self._known: Lru[tuple[int, int | None], tuple[object, int, Subject]] = Lru(PEOPLE_KEPT)
        self._revision = 0
        # A cache of `denials.read` for each kind of row, as of `_revision`.
        self._rows: dict[str, dict[str, Any]] = {"policy": {}, "user": {}, "holder": {}}

    def subject(self, uid: int, gid: int | None = None) -> Subject:
        """Returns the subject of a process. Without `gid` it has the primary group of its account."""
        is_exempt = uid in (0, self._owner)
        revisions = () if is_exempt else (self._index.revision, denials.revision(self._store))
        now_ns = self._clock.monotonic_ns()
        known = self._known.get((uid, gid))
        if known is None or known[0] != revisions or known[1] <= now_ns:
            identity = CallerIdentity(name=f"uid {uid}", uid=uid, gid=gid)
            acl = UNRESTRICTED.acl
            if any(revisions):
                identity, acl = self._resolve(uid, gid)
            subject = Subject(identity, acl, True, self._record)
            known = self._known.keep((uid, gid), (revisions, now_ns + CACHE_NS, subject))
        return known[2]

    def _resolve(self, uid: int, gid: int | None) -> tuple[CallerIdentity, Acl]:
        """Returns a local user's identity and rules, from auth/unix and from their entity and groups."""
        if (revision := denials.revision(self._store)) != self._revision:
            self._rows = {kind: denials.read(self._store, kind) for kind in self._rows}
            self._revision = revision
        account = self._accounts(str(uid))
        name, groups = (account.name, account.groups) if account else ("", ())
        gid = int(groups[0]) if gid is None and groups else gid
        users = (
            UnixUser(
                name=rule, uid=its_uid, gid=its_gid, policies=policies, hosts=hosts, account="".join(named)
            )
            for rule, (its_uid, its_gid, policies, hosts, *named) in self._rows["user"].items()
            if (its_uid, its_gid) in ((uid, None), (None, gid))
        )
        known = identity_by_rules(users, uid, gid, None, self._host(), self._look_up)
        entity = self._index.of_account(uid, name)
        is_linked = bool(entity and self._index.account_of(entity))
        person = self._person(entity, is_linked, [*groups, str(gid)])
        limit = None
        linked = person
        if entity and not is_linked:
            # An entity that only has the user's name grants nothing, but its policies limit the user.
            linked = self._person(entity, True, [])
            limit = Acl(map(self._policy, linked.policies), linked.name, linked.values)
        person = withholding(person, person.name_for(known.entity), linked.values, FormerNames(self._index))
        known = replace(known, entity=person.name_for(known.entity), person=person)
        held = map(self._policy, (*known.policies, *person.policies))
        return known, Acl(held, known.entity, person.values, limit)

    def _policy(self, name: str) -> AclPolicy:
        rules = self._rows["policy"].get(name, ())
        return AclPolicy(name, [AclRule(path=path, allows=bits) for path, bits in rules])

    def _person(self, entity: str, is_linked: bool, local_groups: list[str]) -> Person:
        """Returns what `People.of_user` does, with only the policies and values that are in clear."""
        index = self._index
        name = index.name_of(entity)
        linked = entity if is_linked else ""
        ids = [linked, *(index.named(GROUP, group) for group in index.group_names(linked, local_groups))]
        holders = [holder for id_ in ids if (holder := self._rows["holder"].get(id_))]
        all_policies = {policy for policies, _ in holders for policy in policies}
        all_values = frozenset((template, text) for _, values in holders for template, text in values)
        return Person(
            id=entity,
            name=name,
            policies=tuple(sorted(all_policies)),
            values=all_values,
            is_linked=is_linked,
            is_named=is_linked and name != generated_name(ENTITY, entity),
            is_disabled=index.is_disabled(entity) or index.ends_by(entity, self._clock.time_ns()),
        )
