"""identity/grants: `aspen secrets allow` and `disallow` for an entity or a group, in one transaction.

Its grant is the policy grant-ID, which it holds like any other. So the grant follows a rename, and passes
to no later owner of the name. `logins/user_grants.py` serves Unix accounts. A person's linked account can
have such grants too, and `disallow` ends both kinds. With `with_namesake` it ends those of an account that
only has the person's name, which the answer otherwise reports as `namesake_account`. It reports in
`duplicates` what the separate identities with the person's address still read.

The pages send `only_add`, which rules out an exception to a `deny` (`logins/ranked_grants.py`).
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.decision import Subject, decide
from aspenfs.features.access.core.identity.duplicates import Duplicates
from aspenfs.features.access.core.identity.login_owners import LoginOwners
from aspenfs.features.access.core.identity.names import ENTITY, GROUP, NAME_BYTES_MAX, UNIX, is_generated
from aspenfs.features.access.core.identity.people import People
from aspenfs.features.access.core.identity.rows import IdentityEdit, IdentitySubject, grant_name
from aspenfs.features.access.core.identity.unix.linked_accounts import LinkedAccounts
from aspenfs.features.access.core.logins import grant_texts
from aspenfs.features.access.core.logins.grant_effects import GrantJudge, NamedCaller, kept_out_warnings
from aspenfs.features.access.core.logins.grant_paths import check_is_secret
from aspenfs.features.access.core.logins.grant_texts import ADDITIVE, READS, GrantForm, GrantLine
from aspenfs.features.access.core.logins.ranked_grants import AffectedCaller, RankedGrants
from aspenfs.features.access.core.logins.user_grants import AccountEnding, UserGrants
from aspenfs.features.access.core.logins.users import UnixUsers
from aspenfs.features.access.core.mounts import MountTable
from aspenfs.features.access.core.policies.policy_store import ROWS, PolicyStore
from aspenfs.features.access.core.request import (
    JSON,
    CallerIdentity,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.storage import SealedStorage
from aspenfs.features.access.core.system.status import NodeDescription
from aspenfs.features.access.core.tokens.tokens import Tokens

OwnedAccessors = Callable[[Sequence[str]], Awaitable[list[str]]]  # of the client mounts of these entities


class _Outcome(NamedTuple):
    """A holder after a change. `texts` has its grants by the names of their policies."""

    holder: IdentitySubject
    texts: Mapping[str, str]
    warnings: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class IdentityGrants:
    """Serves the route. The caller needs the rights to make the same changes one by one."""

    people: People
    owners: LoginOwners
    users: UnixUsers
    policies: PolicyStore
    policy_rows: SealedStorage
    mounts: MountTable
    judge: GrantJudge
    ranked: RankedGrants
    node: NodeDescription
    accounts: LinkedAccounts
    user_grants: UserGrants
    tokens: Tokens
    owned_accessors: Sequence[OwnedAccessors]

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        data = request.data
        by = Subject(request.caller, await self.policies.acl(request.caller))
        if ("allow" in data) == ("disallow" in data):
            raise errors.InvalidArgument("specify either allow or disallow, with a list of paths")
        for path in fields.texts(data, "secrets"):
            await check_is_secret(self.mounts, by, path)
        outcome = await self.people.rows.change(partial(self._change, by, data))
        return await self._answer(by, data, outcome)

    async def _answer(self, by: Subject, data: JSON, outcome: _Outcome) -> SecretsResponse:
        """Describes a committed change: the grant, what its holder may do now, and what may surprise."""
        holder, texts, warnings = outcome
        granted = grant_texts.capabilities("\n".join(texts.values()))
        others = [name for name in holder.policies if name not in texts]
        rule = {"name": grant_name(holder.id), "hosts": ["*"], "paths": granted, "policies": others}
        callers = await self._callers(holder)
        disallowed = fields.texts(data, "disallow")
        effects = await self.judge.effects_for(callers[-1].identity, granted, disallowed)
        kept_out = []
        if "allow" in data:
            lines = _lines(data, ADDITIVE)
            kept_out = await self.judge.kept_out(await self._served(holder), lines)
            if holder.kind == GROUP:
                warnings = [*warnings, *kept_out_warnings(kept_out)]
            else:
                denied = await self.judge.kept_out(callers, lines)
                if 0 < len(denied) < len(callers):
                    # The effects are those of one login, and cannot show this difference.
                    warnings = [
                        *warnings,
                        f"a deny rule blocks {' and '.join(denied)} from all or part of it",
                    ]
        answer: dict[str, object] = {
            "name": holder.listed_name,
            "rules": [rule],
            "effects": effects,
            "kept_out": kept_out,
        }
        if disallowed and not fields.boolean(data, "write"):
            readers = [*callers, *await self._client_mounts(holder)]
            answer["still_readable"] = await self.judge.still_readable(readers, disallowed)
            if namesake := await self._left_to_namesake(holder, disallowed):
                answer["namesake_account"] = namesake
            if duplicates := await self._left_to_duplicates(holder, disallowed):
                answer["duplicates"] = duplicates
        if account := await self.accounts.with_grants(holder):
            with suppress(errors.AccessDenied):
                answer["account"] = await self.user_grants.described(by, account)
        return SecretsResponse(data=answer, warnings=warnings)

    async def _left_to_namesake(self, holder: IdentitySubject, paths: Sequence[str]) -> JSON | None:
        processes = await self.accounts.namesake_processes(holder)
        account = await self.accounts.namesake_with_grants(holder)
        grants = [rule.name for rule in await self.users.all() if account and rule.holder == account.name]
        return await self.judge.left_to_namesake(holder.name.lower(), processes, grants, paths)

    async def _left_to_duplicates(self, holder: IdentitySubject, paths: Sequence[str]) -> list[JSON]:
        duplicates = await Duplicates(self.people.rows, self.mounts).of(holder.id)
        others = {duplicate.entity.id: duplicate.entity for duplicate in duplicates}
        readers = []
        for other in others.values():
            if other.is_disabled:
                continue
            callers = await self._callers(other)
            name = self._name_of(other)
            if reader := await self.judge.left_to_namesake(name, callers, other.grants, paths):
                readers.append(reader)
        return readers

    async def _change(self, by: Subject, data: JSON, draft: IdentityEdit) -> _Outcome:
        """Puts the change into `draft`, and returns what holds once that is committed."""
        holder = await self._holder(by, draft, fields.text(data, "name")[: 2 * NAME_BYTES_MAX])
        own_grant = grant_name(holder.id)
        former, expected = await self._read_grants(by, holder)
        form = ADDITIVE
        warnings: list[str] = []
        if "allow" in data:
            form = await self._form(holder, data)
            texts = former | {own_grant: grant_texts.with_lines(former[own_grant], _lines(data, form))}
        else:
            ending = AccountEnding((), {})
            try:
                ending = await self._account_ending(by, holder, data)
            except errors.AccessDenied:  # a policy may allow the grants of people alone
                warnings.append("you may not see or change the grants of their Unix account, so those stay")
            draft.together.update(ending.rows)
            texts = _disallowed(former, own_grant, data, ending.paths)
        rows: dict[str, bytes | None] = {}
        for name, text in texts.items() - former.items():  # the changed ones
            action = SecretsOperation.UPDATE if text else SecretsOperation.DELETE
            decide(by, action, f"sys/policies/acl/{name}", data={"policy": text}).require()
            rows |= self.policies.rows(name, text) if text else {ROWS + name: None}
        if not rows:
            return _Outcome(holder, texts, warnings)
        # The holder keeps all its policies, and gains its own grant, except for grants that are now empty.
        held = sorted(name for name in {*holder.policies, own_grant} if texts.get(name) != "")
        path = f"identity/{holder.kind}/id/{holder.id}"
        decide(by, SecretsOperation.UPDATE, path, data={"policies": held}).require()
        if form.has_ranked_lines:
            affected = [
                AffectedCaller(name, old, replace(old, policies=(*old.policies, own_grant)))
                for name, old in await self._served(holder)
            ]
            warnings = await self.ranked.check(affected, {own_grant: texts[own_grant]})
        holder = replace(holder, policies=tuple(held))
        draft.put(holder)
        # The same commit may already have the policies of the person's Unix account.
        of_account, its_revisions = draft.together.get(self.policy_rows, ({}, {}))
        draft.together[self.policy_rows] = {**of_account, **rows}, {**its_revisions, **expected}
        return _Outcome(holder, texts, warnings)

    async def _read_grants(
        self, by: Subject, holder: IdentitySubject
    ) -> tuple[dict[str, str], dict[str, int]]:
        """Returns the texts of a holder's grants by name, and their rows' revisions. Raises AccessDenied."""
        texts = {}
        revisions = {}
        for name in dict.fromkeys((grant_name(holder.id), *holder.grants)):
            decide(by, SecretsOperation.READ, f"sys/policies/acl/{name}").require()
            entry = await self.policy_rows.get(ROWS + name)
            # A policy that somebody has taken from its holder must not come back with the next grant.
            texts[name] = entry.value.decode() if entry and name in holder.policies else ""
            revisions[ROWS + name] = entry.revision if entry else 0
        return texts, revisions

    async def _account_ending(self, by: Subject, holder: IdentitySubject, data: JSON) -> AccountEnding:
        """Plans what `disallow` takes from the person's Unix account."""
        account = await self.accounts.with_grants(holder)
        if account is None and fields.boolean(data, "with_namesake"):
            account = await self.accounts.namesake_with_grants(holder)
        if account is None:
            return AccountEnding((), {})
        paths = fields.texts(data, "disallow")
        return await self.user_grants.plan_ending(
            by, account, paths, only_writes=fields.boolean(data, "write")
        )

    async def _form(self, holder: IdentitySubject, data: JSON) -> GrantForm:
        """Returns which lines of an `allow` are additive, and which are ranked."""
        if holder.kind == GROUP or fields.boolean(data, "only_add"):
            return ADDITIVE
        lines: Sequence[GrantLine] = _lines(data, ADDITIVE)
        if account := await self.accounts.with_grants(holder):
            # Repeating what the account has got earlier must not override a deny that was written since.
            lines = await self.user_grants.lacking(account, lines)
        callers = [caller.identity for caller in await self._callers(holder)]
        return await self.ranked.with_exceptions(callers, {}, lines)

    async def _holder(self, by: Subject, draft: IdentityEdit, name: str) -> IdentitySubject:
        """Finds NAME, METHOD:NAME or @GROUP. A user or AppRole that has never logged in gets an entity."""
        rows = self.people.rows
        kind = GROUP if name.startswith("@") else ENTITY
        method, _, login = name.partition(":")
        if method == "approle" and decide(by, SecretsOperation.UPDATE, "identity/entity").is_allowed:
            await self.owners.add_role_entity(name[:NAME_BYTES_MAX])
        id_ = rows.index.named(kind, name.removeprefix("@")[: NAME_BYTES_MAX + 1])
        if not id_ and login and (mount := (await self.mounts.table()).get(f"auth/{method}")):
            if known := await rows.by_alias(ENTITY, mount.accessor, login):
                id_ = known.id
            elif mount.type == "userpass" and await self.mounts.engine(mount).exists(f"users/{login}"):
                wanted = {"mount_accessor": mount.accessor, "name": login.lower()}
                decide(by, SecretsOperation.UPDATE, "identity/entity-alias", data=wanted).require()
                entity = rows.new(ENTITY)
                return replace(entity, aliases=(await rows.new_alias(mount.accessor, login.lower()),))
        if holder := await draft.get(kind, id_ or name):
            return holder
        raise errors.NotFound(
            f"unknown name {name[:100]!r}: give a current name from `aspen identity list`, "
            "a login such as userpass:ann, or a @group"
        )

    async def _served(self, holder: IdentitySubject) -> list[NamedCaller]:
        """Returns the callers that a holder's grant serves: the holder, and its members at any depth."""
        rows = self.people.rows
        callers = []
        waiting = [holder]
        seen = {holder.id}
        while waiting:
            await self.node.sleep(0)
            subject = waiting.pop()
            callers += [
                NamedCaller(self._name_of(subject), caller) for _, caller in await self._callers(subject)
            ]
            if subject.kind != GROUP:
                continue
            if alias := subject.alias_in(UNIX):
                accounts = await self.judge.members_of(alias.name)
                callers += await self.judge.processes(accounts, await self.users.all(), lambda _: True)
            for kind in (GROUP, ENTITY):
                for id_ in rows.index.below(f"{kind}-members", subject.id):
                    if id_ not in seen and (member := await rows.get(kind, id_)):
                        seen.add(id_)
                        waiting.append(member)
        return callers

    def _name_of(self, subject: IdentitySubject) -> str:
        """Returns a name for messages, which is a login in place of a generated one."""
        for mount in self.mounts.known if is_generated(subject.name) else ():
            alias = subject.alias_in(mount.accessor)
            # An AppRole's alias is its role ID, and a provider's could control the terminal.
            if alias and mount.type != "approle" and alias.name.isprintable():
                return f"{mount.path.removeprefix('auth/')}:{alias.name}"
        return subject.listed_name

    async def _client_mounts(self, holder: IdentitySubject) -> list[NamedCaller]:
        """Returns the clients that a person owns. They have the rights of their export, and no grant."""
        clients = []
        for accessors_of in self.owned_accessors:
            for accessor in await accessors_of([holder.id, *holder.merged]):
                if stored := await self.tokens.rows.by_accessor(accessor):
                    client = await self.tokens.identity_of(stored.token)
                    clients.append(NamedCaller("a client mount", client))
        return clients

    async def _callers(self, holder: IdentitySubject) -> Sequence[NamedCaller]:
        """Returns an entity as its Unix account and then with each login; or a member of a group."""
        person = await (
            self.people.in_groups([holder.id]) if holder.kind == GROUP else self.people.named(holder.name)
        )
        plain = CallerIdentity(name=holder.name, entity=person.name, person=person, policies=("default",))
        if holder.kind == GROUP:
            return [NamedCaller("any member's login", plain)]
        callers = [*await self.accounts.processes(holder), *await self.judge.logins(self.mounts, holder)]
        return callers or [NamedCaller("a future login", plain)]


def _lines(data: JSON, form: GrantForm) -> list[GrantLine]:
    return form.lines(fields.texts(data, "allow"), writes=fields.boolean(data, "write"))


def _disallowed(former: Mapping[str, str], own: str, data: JSON, of_account: Sequence[str]) -> dict[str, str]:
    """Returns the texts of a holder's grants after `disallow`, which takes `of_account` from its account.

    `own` names the grant that gets the right to read back, if only writing is disallowed. Raises
    InvalidArgument for a path that neither a grant nor `of_account` has.
    """
    writes = fields.boolean(data, "write")
    whole = "\n".join(former.values())
    by_path = grant_texts.capabilities(whole)
    staying = {"deny", *READS} if writes else {"deny"}  # the capabilities that it does not take
    paths = []
    for path in fields.texts(data, "disallow"):
        if {*by_path.get(path, ())} - staying:
            paths.append(path)
        elif path not in of_account:
            raise errors.InvalidArgument(
                f"no grant allows exactly {'writing ' if writes else ''}{path}, so nothing was changed: "
                "`aspen access show NAME` lists all rights"
            ).because(Reason.NO_GRANT)
    removed_paths = [*paths, *grant_texts.undelete_paths(paths).values()]
    texts = {name: grant_texts.without_paths(name, text, removed_paths) for name, text in former.items()}
    if writes:
        read_lines = [line.for_reading() for line in grant_texts.stored_lines(whole, paths)]
        texts[own] = grant_texts.with_lines(texts[own], read_lines)
    return texts
