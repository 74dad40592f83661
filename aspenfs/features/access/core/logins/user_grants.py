"""Adds and removes the paths of `aspen secrets allow`, each request in one transaction.

A *grant* is a rule of auth/unix and a policy of the same name. A user has one for each set of hosts:
user-ann, user-ann.grant-2, and so on. So no request changes the hosts of a rule. Lines that somebody has
added to such a policy stay as they are. What the first rule or its policy denies is copied into a new grant
for other hosts, where it would not hold otherwise.

A request with `account` makes grants that are bound to that name (`account_names.py`), apart from older ones.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from itertools import count
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.decision import UNRESTRICTED, Subject, decide
from aspenfs.features.access.core.logins import grant_texts, names
from aspenfs.features.access.core.logins.grant_effects import GrantJudge, NamedCaller, kept_out_warnings
from aspenfs.features.access.core.logins.grant_paths import check_is_secret
from aspenfs.features.access.core.logins.grant_texts import ADDITIVE, READS, WRITES, GrantForm, GrantLine
from aspenfs.features.access.core.logins.ranked_grants import RankedGrants
from aspenfs.features.access.core.logins.users import ID_MAX, USERS_MAX, UnixUser, UnixUsers, changed_rule
from aspenfs.features.access.core.mounts import MountTable
from aspenfs.features.access.core.policies import rules
from aspenfs.features.access.core.policies.policy_store import ROWS, PolicyStore
from aspenfs.features.access.core.request import JSON, SecretsOperation, SecretsRequest, SecretsResponse
from aspenfs.features.access.core.storage import GuardedChanges, SealedStorage
from aspenfs.state_machine.retry import Retry

_VERBS: Final = frozenset({"allow", "disallow"})


class AccountEnding(NamedTuple):
    """The `paths` that an account loses once `rows` are committed."""

    paths: Sequence[str]
    rows: Mapping[SealedStorage, GuardedChanges]


class UserGrants:
    """The engine of auth/unix. It serves writes with `allow` or `disallow`, and leaves the rest to `users`.

    Either field lists paths of policies. The caller needs the rights to make the same changes one by one.
    `secrets` lists the paths as the user has typed them, for `check_is_secret`.
    """

    def __init__(
        self,
        users: UnixUsers,
        user_rows: SealedStorage,
        policies: PolicyStore,
        policy_rows: SealedStorage,
        judge: GrantJudge,
        mounts: MountTable,
        ranked: RankedGrants,
    ) -> None:
        self._ranked = ranked
        self._mounts = mounts
        self._users = users
        self._user_rows = user_rows
        self._judge = judge
        self._policies = policies
        self._policy_rows = policy_rows

    async def exists(self, path: str) -> bool:
        return await self._users.exists(path)

    async def tidy(self, now_ns: int) -> None:
        await self._users.tidy(now_ns)

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        data = request.data
        if not data.keys() & _VERBS:
            return await self._users.handle(request)
        subject = Subject(request.caller, await self._policies.acl(request.caller))
        retry = Retry()
        for path in fields.texts(data, "secrets"):
            await check_is_secret(self._mounts, subject, path)
        data = {name: value for name, value in data.items() if name != "secrets"}
        while retry.attempt():
            revision = self._users.revision
            form = await self._form(subject, request.path, data)
            draft, expected = await self._planned(subject, request.path, data, form)
            with suppress(errors.Conflict):
                warnings = await self._commit(subject, draft, revision, expected)
                break
        return await self._answer(subject, draft, data, warnings)

    async def _answer(
        self, subject: Subject, draft: GrantDraft, data: JSON, warnings: list[str]
    ) -> SecretsResponse:
        """Describes a committed draft: its rules, what the user may do now, and what may surprise."""
        shown = _shown_rules(subject, draft)
        member_names, mismatches = await self._judge.compare_names(draft.grants())
        disallowed = draft.paths if draft.verb == "disallow" else ()
        effects = await self._judge.effects(
            draft.wanted, draft.after(), draft.granted(), disallowed, member_names
        )
        if "allow" in data:
            warnings += self._judge.unknown_hosts(draft.wanted.hosts)
        warnings += await self._judge.namesakes(draft.wanted)
        kept_out = []
        if draft.verb == "allow":
            kept_out = await self._judge.kept_out(await self._served(draft), draft.lines)
        if draft.wanted.gid is not None:  # for a user, the effects show it
            warnings += kept_out_warnings(kept_out)
        answer: dict[str, object] = {"rules": shown, "effects": effects, "kept_out": kept_out}
        ends_reading = disallowed and not fields.boolean(data, "write")
        if ends_reading:
            person = await self._judge.left_to_person(self._mounts, draft.wanted, disallowed)
            if person:
                answer["namesake_person"] = person
        return SecretsResponse(data=answer, warnings=[*warnings, *mismatches])

    async def _form(self, subject: Subject, path: str, data: JSON) -> GrantForm:
        """Returns the form of the lines that a request adds (`grant_texts.py`).

        They are additive. But for a single user, a line is ranked where only that lets it override a `deny`;
        a trial draft shows where.
        """
        if "allow" not in data:
            return ADDITIVE
        draft, _ = await self._planned(subject, path, data, ADDITIVE)
        if draft.wanted.uid is None:
            return ADDITIVE
        callers = [caller.identity for caller in await self._served(draft)]
        return await self._ranked.with_exceptions(callers, draft.changed_texts(), draft.lines)

    async def _planned(
        self, subject: Subject, path: str, data: JSON, form: GrantForm
    ) -> tuple[GrantDraft, dict[str, int]]:
        """Returns a draft with the request applied, and the revision of each row that it has read."""
        draft = GrantDraft(path.partition("/")[2], data, await self._users.all(), self._has_policy, form)
        expected = {}
        for grant in draft.grants():
            decide(subject, SecretsOperation.READ, f"sys/policies/acl/{grant.name}").require()
            entry = await self._policy_rows.get(ROWS + grant.name)
            draft.texts[grant.name] = entry.value.decode() if entry else ""
            expected[ROWS + grant.name] = entry.revision if entry else 0
        try:
            draft.plan([rule for name in draft.denying() for rule in await self._policies.rules_of(name)])
        except errors.InvalidArgument as error:
            # The grant may be that of a person or group with the same name.
            if error.reason == Reason.NO_GRANT and (warnings := await self._judge.namesakes(draft.wanted)):
                raise errors.InvalidArgument(f"{error}. {warnings[0]}").because(Reason.NO_GRANT) from None
            raise
        return draft, expected

    async def _served(self, draft: GrantDraft) -> list[NamedCaller]:
        """Returns the processes of known users to which a request gives its paths."""
        grants = [grant for grant, capabilities in draft.granted() if capabilities.keys() & set(draft.paths)]

        def holds_on(host: str) -> bool:
            return draft.wanted.is_for(host) and any(grant.is_for(host) for grant in grants)

        # Each is a uid and a gid. The uid ID_MAX stands for the unknown members of a group.
        user_ids = [ids for ids in await self._judge.ids_served(draft.wanted) if ids[0] != ID_MAX]
        return await self._judge.processes(user_ids, draft.after(), holds_on)

    def _has_policy(self, name: str) -> bool:
        return self._policy_rows.stat(ROWS + name) is not None

    async def _commit(
        self, subject: Subject, draft: GrantDraft, revision: int, expected: dict[str, int]
    ) -> list[str]:
        """Stores a draft, and returns warnings. Raises InvalidArgument if `allow` would take a right away."""
        warnings: list[str] = []
        rows = await self._rows(subject, draft, revision, expected)
        if rows and draft.form.has_ranked_lines:
            affected = await self._ranked.processes(draft.wanted, list(draft.former.values()), draft.after())
            warnings = await self._ranked.check(affected, draft.changed_texts())
        if rows:
            await self._user_rows.commit_together(rows)
        return warnings

    async def _rows(
        self, subject: Subject, draft: GrantDraft, revision: int, expected: dict[str, int]
    ) -> dict[SealedStorage, GuardedChanges]:
        """Returns the commit that stores a draft. Raises AccessDenied."""
        rows: dict[str, bytes | None] = {}
        for name, rule in draft.changed.items():
            text = draft.texts[name]
            action = SecretsOperation.UPDATE if text else SecretsOperation.DELETE
            decide(subject, action, f"sys/policies/acl/{name}", data={"policy": text}).require()
            rows |= self._policies.rows(name, text) if text else {ROWS + name: None}
            if rule is None:
                action = SecretsOperation.DELETE
            else:
                action = SecretsOperation.UPDATE if name in draft.former else SecretsOperation.CREATE
            sent = rule_fields(rule) if rule else {}
            decide(subject, action, f"auth/unix/users/{name}", data=sent).require()
        if not rows:
            return {}
        users = await self._users.rows(draft.changed, revision)
        revisions = dict.fromkeys(rows, 0) | expected  # a policy that was not read must be absent
        return {self._user_rows: users, self._policy_rows: (rows, revisions)}

    # --- for identity/grants, where `account` is a rule that stands for a person's linked account ---

    async def plan_ending(
        self, subject: Subject, account: UnixUser, paths: Sequence[str], *, only_writes: bool
    ) -> AccountEnding:
        """Plans to take those of `paths` that an account has, on all hosts. Raises AccessDenied."""
        revision = self._users.revision
        draft, expected = await self._unchanged(subject, account)
        allowed = draft.allowed_among(paths, only_writes=only_writes)
        draft.disallow(allowed, only_writes=only_writes)
        return AccountEnding(allowed, await self._rows(subject, draft, revision, expected))

    async def lacking(self, account: UnixUser, lines: Sequence[GrantLine]) -> Sequence[GrantLine]:
        """Returns the lines that no grant of an account has."""
        draft, _ = await self._unchanged(UNRESTRICTED, account)
        return draft.lacking(lines)

    async def described(self, subject: Subject, account: UnixUser) -> JSON:
        """Returns the `rules` of an account, and the `effects` of its grants. Raises AccessDenied."""
        draft, _ = await self._unchanged(subject, account)
        effects = await self._judge.effects(draft.wanted, draft.after(), draft.granted(), (), {})
        return {"rules": _shown_rules(subject, draft), "effects": effects}

    async def _unchanged(self, subject: Subject, account: UnixUser) -> tuple[GrantDraft, dict[str, int]]:
        """Returns a draft that has read an account's grants and changes nothing, like `_planned`."""
        data: JSON = {"disallow": [], "uid": account.uid, "account": account.account}
        return await self._planned(subject, f"users/{account.name}", data, ADDITIVE)


def _shown_rules(subject: Subject, draft: GrantDraft) -> list[JSON]:
    return [
        rule
        for rule in draft.described()
        if decide(subject, SecretsOperation.READ, f"auth/unix/users/{rule['name']}").is_allowed
    ]


class _Remainder(NamedTuple):
    """Lines that `disallow` has removed from a grant, and must allow again on `hosts`."""

    lines: Sequence[GrantLine]
    hosts: Sequence[str]
    account: str


class GrantDraft:
    """One attempt at the request `data` for the rule `name`. It reads and writes nothing itself.

    Put the policies of `grants` into `texts`, and call `plan`. Then `changed` has the rule of each changed
    grant, or None. `is_taken` returns whether a name that `users` lack is in use. Raises InvalidArgument.
    """

    def __init__(
        self,
        name: str,
        data: JSON,
        users: Iterable[UnixUser],
        is_taken: Callable[[str], bool],
        form: GrantForm = ADDITIVE,
    ) -> None:
        # With both verbs, "allow" is taken, and "disallow" is refused below as an unknown field.
        verb = min(data.keys() & _VERBS)
        name = names.checked(name, "user name")
        if other := data.keys() - {verb, "write", "uid", "gid", "hosts", "account"}:
            raise errors.InvalidArgument(
                f"{min(other)}: {verb} goes with uid or gid, hosts and write"
            ).because(Reason.UNKNOWN_FIELD)
        wanted = changed_rule(UnixUser(name=name), {key: data[key] for key in data.keys() - {verb, "write"}})
        if not _is_grant(replace(wanted, policies=[name.lower()])) or wanted.holder != name:
            raise errors.InvalidArgument(
                f"{verb}: the rule must be named user-NAME or group-NAME, in lower case"
            )
        if not wanted.hosts or not all(wanted.hosts):
            raise errors.InvalidArgument("hosts: must be host names, or *")
        self.wanted = wanted
        self.verb = verb
        self._data = data
        self._is_taken = is_taken
        self.paths = fields.texts(data, verb)
        self.form = form
        self.lines = form.lines(self.paths, writes=fields.boolean(data, "write"))
        self.former = {user.name: user for user in users}  # all rules of auth/unix, before the request
        self.changed: dict[str, UnixUser | None] = {}  # by name; None deletes the rule
        self.texts: dict[str, str] = {}  # the policy of each grant, by its name
        self._denials = ""  # the lines with which the policy of a new grant begins
        for rule in self.former.values():
            if rule.holder == name and rule.ids != wanted.ids:
                raise errors.InvalidArgument(
                    f"the rule {rule.name} is for another uid or gid: specify the uid or gid explicitly"
                )

    def after(self) -> list[UnixUser]:
        """Returns all rules, as they are with the changes."""
        return [rule for _, rule in sorted({**self.former, **self.changed}.items()) if rule is not None]

    def changed_texts(self) -> dict[str, str]:
        return {name: self.texts[name] for name in self.changed}

    def _rules(self) -> list[UnixUser]:
        """Returns the rules for the request's uid or gid, without those that are bound to another account."""
        same_ids = [rule for rule in self.after() if rule.ids == self.wanted.ids]
        if not self.wanted.account:
            return same_ids
        return [rule for rule in same_ids if rule.account in ("", self.wanted.account)]

    def granted(self) -> list[tuple[UnixUser, Mapping[str, Sequence[str]]]]:
        """Returns each grant with its capabilities by path.

        The `undelete` paths that merely accompany the right to write a secret are left out.
        """
        granted = [(grant, grant_texts.capabilities(self.texts[grant.name])) for grant in self.grants()]
        implied = {path for _, paths in granted for path in grant_texts.undelete_paths(paths).values()}
        return [
            (grant, {path: by_path[path] for path in by_path if path not in implied})
            for grant, by_path in granted
        ]

    def grants(self) -> list[UnixUser]:
        return list(filter(_is_grant, self._rules()))

    def denying(self) -> set[str]:
        """Returns the policies whose denials a new grant must repeat.

        There are none if the user's first grant holds on all requested hosts, since its denials apply there
        anyway.
        """
        first = self.former.get(self.wanted.name)
        is_covered = first and _is_grant(first) and all(_covers(first, host) for host in self.wanted.hosts)
        if is_covered or self.verb == "disallow":
            return set()
        return {self.wanted.name, *(first.policies if first else ())}

    def plan(self, held: Iterable[rules.AclRule]) -> None:
        """Applies the request. `held` are the rules of the policies that `denying` names."""
        self._denials = "".join(
            sorted({grant_texts.line(rule.path, ["deny"]) for rule in held if rule.allows & rules.DENY})
        )
        writes = fields.boolean(self._data, "write")
        if self.verb == "disallow":
            self.disallow(self.paths, only_writes=writes)
            return
        # `lines` also has those for `undelete`, which `_allow_undeleting` adds below.
        named = [line for line in self.lines if line.path in self.paths]
        if "hosts" in self._data:
            self._allow(named, self.wanted.hosts, self.wanted.account)
        elif lacking := self.lacking(named):
            self._allow(lacking, self.common_hosts(), self.wanted.account)
        if writes:
            self._allow_undeleting()

    def _allow_undeleting(self) -> None:
        """Lets each grant that may delete a named secret bring it back, also an older grant."""
        undeleting = grant_texts.undelete_paths(self.paths)
        for grant in self.grants():
            by_path = grant_texts.capabilities(self.texts[grant.name])
            wanted = {undelete for path, undelete in undeleting.items() if "delete" in by_path.get(path, ())}
            # A line with other capabilities than those of a writer stays as it is.
            by_hand = {path for path, words in by_path.items() if tuple(words) != WRITES}
            self._add(grant, [line for line in self.lines if line.path in wanted - by_hand])

    def lacking(self, lines: Sequence[GrantLine]) -> Sequence[GrantLine]:
        """Returns the lines that no grant has."""
        for grant in self.grants():
            if grant.account in ("", self.wanted.account):
                lines = grant_texts.missing_lines(self.texts[grant.name], lines)
        return lines

    def common_hosts(self) -> list[str]:
        """Returns the hosts on which all rules of the user's name hold. Raises InvalidArgument for none.

        Release 0.3.0 used the hosts that were named last, and its scripts must not grant more now.
        """
        own_rules = [rule for rule in self._rules() if rule.holder == self.wanted.name]
        named = sorted({"*"}.union(*(rule.hosts for rule in own_rules)))
        common = [host for host in named if all(_covers(rule, host) for rule in own_rules)]
        if not common:
            raise errors.InvalidArgument(
                "the earlier grants have no host in common: name some with --host, or all with --host '*'"
            )
        return common

    def _allow(self, lines: Sequence[GrantLine], hosts: Sequence[str], account: str) -> None:
        """Adds lines to the grant for exactly these hosts and this account, which may be a new one."""
        same = (grant for grant in self.grants() if ({*grant.hosts}, grant.account) == ({*hosts}, account))
        self._add(next(same, None) or replace(self._new(hosts), account=account), lines)

    def _add(self, grant: UnixUser, lines: Sequence[GrantLine]) -> None:
        """Adds lines to a grant's policy, which begins with the denials if it is new."""
        text = self.texts.get(grant.name) or self._denials
        if (longer := grant_texts.with_lines(text, lines)) != text:
            self.texts[grant.name] = longer
            self.changed[grant.name] = grant

    def _new(self, hosts: Sequence[str]) -> UnixUser:
        """Returns a grant under a free name: a policy that has lost its rule must not come back with it."""
        if len(self.former) >= USERS_MAX:
            raise errors.InvalidArgument(f"cannot add another user: the limit is {USERS_MAX}")
        name = self.wanted.name
        numbers = count(2)
        while name in self.former or name in self.changed or self._is_taken(name):
            name = names.checked(f"{self.wanted.name}.grant-{next(numbers)}", "user name")
        return replace(self.wanted, name=name, policies=[name], hosts=sorted({*hosts}))

    def disallow(self, paths: Sequence[str], *, only_writes: bool) -> None:
        """Takes `paths`, or only the right to write them, away on the hosts that the request names.

        A grant's hosts never change. So its lines are removed whole, and the rights that must stay are then
        allowed again: those on its other hosts, and with `only_writes` the right to read.

        Raises InvalidArgument if a path was not allowed, or cannot be taken away as it is named.
        """
        remainders: list[_Remainder] = []
        # The paths that no grant has given up so far.
        missing = {*paths}
        for grant in self.grants():
            allowed = self._allowed_by(grant, paths, only_writes=only_writes)
            if not allowed:
                continue
            spared_hosts = self._spared_hosts(grant, allowed[0])
            is_on_named_host = len(spared_hosts) < len(grant.hosts)
            if not is_on_named_host:
                continue
            missing -= {*allowed}
            undelete_paths = (
                undelete for path, undelete in grant_texts.undelete_paths(paths).items() if path in allowed
            )
            removed_lines = grant_texts.stored_lines(self.texts[grant.name], [*allowed, *undelete_paths])
            self._remove(grant, [*allowed, *(line.path for line in removed_lines)])
            if spared_hosts:
                remainders.append(_Remainder(removed_lines, spared_hosts, grant.account))
            if only_writes:
                reads = [line.for_reading() for line in removed_lines if line.path in allowed]
                remainders.append(_Remainder(reads, grant.hosts, grant.account))
        if missing:
            raise errors.InvalidArgument(
                f"no grant allows exactly {'writing ' if only_writes else ''}{min(missing)} on these hosts, "
                "so nothing was changed: `aspen access show USER` lists all rights"
            ).because(Reason.NO_GRANT)
        for lines, hosts, account in remainders:
            self._allow(lines, hosts, account)
        self._drop_emptied_grants()

    def allowed_among(self, paths: Sequence[str], *, only_writes: bool) -> list[str]:
        """Returns those of `paths` that `disallow` can take from some grant."""
        by_grant = (self._allowed_by(grant, paths, only_writes=only_writes) for grant in self.grants())
        return sorted({path for allowed in by_grant for path in allowed})

    def _allowed_by(self, grant: UnixUser, paths: Sequence[str], *, only_writes: bool) -> list[str]:
        """Returns those of `paths` at which a grant has a capability to take away."""
        by_path = grant_texts.capabilities(self.texts[grant.name])
        ignored = {"deny", *READS} if only_writes else {"deny"}
        return [path for path in paths if {*by_path.get(path, ())} - ignored]

    def _spared_hosts(self, grant: UnixUser, path: str) -> list[str]:
        """Returns the hosts of a grant that the request does not name. `path` is for the message.

        Raises InvalidArgument if it names only part of a pattern: no rule can hold on "web-* but not web-1".
        """
        named = self.wanted.hosts
        others = [host for host in grant.hosts if not any(fnmatchcase(host, pattern) for pattern in named)]
        wider = [host for host in others if any(fnmatchcase(name, host) for name in named)]
        if wider:
            raise errors.InvalidArgument(
                f"{path} is allowed on the hosts {wider[0]!r}: disallow it on all of those, and "
                "allow it again on some"
            )
        return others

    def _drop_emptied_grants(self) -> None:
        """Takes each emptied policy from its rule, and deletes the rule unless it has other policies."""
        for grant in self.grants():
            if grant.name in self.changed and not self.texts[grant.name]:
                policies = [policy for policy in grant.policies if policy != grant.name]
                self.changed[grant.name] = replace(grant, policies=policies) if policies else None

    def _remove(self, grant: UnixUser, paths: Sequence[str]) -> None:
        text = grant_texts.without_paths(grant.name, self.texts[grant.name], paths)
        self.texts[grant.name] = text
        self.changed[grant.name] = grant

    def described(self) -> Iterator[JSON]:
        """Yields the hosts of each rule, the capabilities of its grant by path, and its other policies."""
        for rule in self._rules():
            others = [policy for policy in rule.policies if policy != rule.name or not _is_grant(rule)]
            paths = grant_texts.capabilities(self.texts.get(rule.name, ""))
            shown = {"name": rule.name, "hosts": list(rule.hosts), "paths": paths, "policies": others}
            yield shown | {"account": rule.account}


def _covers(rule: UnixUser, host: str) -> bool:
    """Whether a rule holds on every host that the name or pattern `host` matches."""
    is_name = not {*host} & {*"*?["}  # it has no wildcard
    return any(pattern in ("*", host) or (is_name and fnmatchcase(host, pattern)) for pattern in rule.hosts)


def _is_grant(rule: UnixUser) -> bool:
    """Whether a rule is a grant: it is called user-NAME or group-NAME, and has the policy of that name."""
    return rule.name.startswith(("user-", "group-")) and rule.name in rule.policies


def rule_fields(rule: UnixUser) -> JSON:
    """Returns the fields of the request to auth/unix/users/NAME that would write this rule."""
    data: dict[str, object] = {"gid": rule.gid} if rule.uid is None else {"uid": rule.uid}
    if rule.account:
        data["account"] = rule.account
    data["policies"] = rule.policies
    if "*" not in rule.hosts:
        data["hosts"] = rule.hosts
    return data
