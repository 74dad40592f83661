"""Computes a user's rights before and after `aspen secrets allow` or `disallow`, by calling `decide`.

Only the most specific rule applies to a path, so a new rule can hide another, or be hidden itself. A pattern
is tried as a path, in which `*` and `+` stand for a name that no rule has. A pattern of hosts is tried alike.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from itertools import zip_longest

from aspenfs import errors
from aspenfs.access.core.decision import Subject, decide
from aspenfs.access.core.identity.index import UNIX
from aspenfs.access.core.identity.people import Accounts, People
from aspenfs.access.core.identity.rows import ENTITY, GROUP
from aspenfs.access.core.logins.account_names import AccountName, HostAnswer
from aspenfs.access.core.logins.grant_texts import undelete_paths
from aspenfs.access.core.logins.users import ID_MAX, UnixUser, identity_by_rules
from aspenfs.access.core.policies.policy_store import PolicyStore
from aspenfs.access.core.request import JSON, SecretsOperation
from aspenfs.access.core.system.status import NodeDescription

MemberNames = Mapping[str, Mapping[AccountName, HostAnswer]]  # by host
Granted = Sequence[tuple[UnixUser, Mapping[str, Sequence[str]]]]  # grants, with their capabilities by path


class GrantJudge:
    """`wanted` is the rule that a request names, and `rules` are all rules of auth/unix."""

    def __init__(
        self, people: People, policies: PolicyStore, accounts: Accounts, node: NodeDescription
    ) -> None:
        self._people, self._policies, self._accounts, self._node = people, policies, accounts, node

    def unknown_hosts(self, hosts: Sequence[str]) -> list[str]:
        """Returns a warning for each host that is no member. It is not refused, since it may join later."""
        members = sorted(name.lower() for name in self._node.hosts())
        return [
            f"no member is called {host!r}, so nothing is granted there until one joins: "
            "`aspen status` lists the members"
            for host in hosts
            if host != "*" and not any(fnmatchcase(name, host) for name in members)
        ]

    async def namesakes(self, wanted: UnixUser) -> list[str]:
        """Returns a warning if the account has the name of a group, or of a person who logs in otherwise."""
        rows, kind = self._people.rows, GROUP if wanted.uid is None else ENTITY
        other = await rows.get(kind, rows.index.named(kind, wanted.name.partition("-")[2]))
        if other is None or (kind == ENTITY and not other.aliases_outside(UNIX)):
            return []
        return [f"{other.listed_name} is taken as a Unix name; for logins and the pages, add --identity"]

    async def compare_names(self, grants: Sequence[UnixUser]) -> tuple[MemberNames, list[str]]:
        """Returns what the members call the accounts of grants, and a warning for each mismatch."""
        names = sorted({name for grant in grants if (name := grant.account_name)})
        answers = await self._node.ask_members(names) if names else {}
        found = {host.lower(): dict(zip(names, some, strict=True)) for host, some in answers.items() if some}
        warnings = [
            f"{host} has not compared its accounts: `aspen status` there names a mismatch"
            for host, some in answers.items()
            if not some
        ]
        for grant in grants:
            for host, some in found.items():
                if (name := grant.account_name) and grant.is_for(host):
                    warnings += filter(None, [grant.mismatch(host or "this host", some[name])])
        return found, list(dict.fromkeys(warnings))

    async def check_no_loss(
        self,
        wanted: UnixUser,
        before: Collection[UnixUser],
        after: Collection[UnixUser],
        texts: Mapping[str, str],
    ) -> list[str]:
        """Raises InvalidArgument if the rules `after` and the policies `texts` take a right from a user.

        A uid without an account may have any group, so a loss in a group of another number is only returned
        as a warning.
        """
        warnings, others = list[str](), list[tuple[int, int]]()
        if wanted.gid is not None:
            uids = await self._node.in_turn(lambda: self._node.uids_with_gid(wanted.gid or 0))
            unlisted = [] if self._accounts(str(wanted.gid)) else [wanted.gid]
            users = [(uid, wanted.gid) for uid in (ID_MAX, *uids, *unlisted)]
        else:
            users = [(uid := wanted.uid or 0, self._ids(wanted)[1])]
            if not self._accounts(str(uid)):
                others = [(uid, gid) for gid in sorted({one.gid for one in before if one.gid is not None})]
        for ids in dict.fromkeys([*users, *others]):
            own = _of(ids, after)
            for host in self._hosts(own):
                old = await self._subject(ids, _of(ids, before), host, {}, {})
                if loss := _loss(old, await self._subject(ids, own, host, texts, {})):
                    who = f"gid {ids[1]}" if ids[0] == ID_MAX else f"uid {ids[0]}"
                    if ids not in users:
                        warnings.append(f"with the primary group {ids[1]}, {who} has lost {loss}")
                        break
                    raise _refusal(who, loss)
        return warnings

    async def effects(
        self,
        wanted: UnixUser,
        rules: Collection[UnixUser],
        granted: Granted,
        named: Sequence[str],
        names: MemberNames,
    ) -> list[JSON]:
        """Returns what the user may do at the `granted` and `named` paths, and where that differs below.

        Each entry has a `path` with its `capabilities` on `hosts`, but not on those in `except`. `rule` is
        set if the grants alone do not explain them.
        """
        ids, found = self._ids(wanted), dict[tuple[str, tuple[str, ...], str], list[str]]()
        paths = dict.fromkeys([*(path for _, some in granted for path in some), *named])
        hosts = self._hosts(own := _of(ids, rules))
        for host in hosts:
            subject = await self._subject(ids, own, host, {}, names.get(host, {}))
            told: dict[str, tuple[str, ...]] = {}
            for path in paths:
                given = {word for grant, some in granted if grant.is_for(host) for word in some.get(path, ())}
                if given or path in named:
                    words = told[path] = _capabilities(subject, path)
                    if given or words:
                        found.setdefault((path, words, _rule(subject, path, given ^ {*words})), []).append(
                            host
                        )
            for exception in _exceptions(subject, told):
                found.setdefault(exception, []).append(host)
        found |= {(path, (), ""): hosts for path in named if all(path != key[0] for key in found)}
        return [
            {
                "path": path,
                "capabilities": list(words),
                "hosts": _widest(some),
                "except": _widest([host for host in hosts if host not in some]) if "*" in some else [],
                "rule": rule,
            }
            for (path, words, rule), some in found.items()
        ]

    def _ids(self, wanted: UnixUser) -> tuple[int, int]:
        """Returns the ids of a process for which a rule is meant. A uid without an account is its own gid."""
        if wanted.uid is None:
            return ID_MAX, wanted.gid or 0
        account = self._accounts(str(wanted.uid))
        return wanted.uid, int(account.groups[0]) if account and account.groups else wanted.uid

    def _hosts(self, rules: Iterable[UnixUser]) -> list[str]:
        members = (name.lower() for name in self._node.hosts() if name)
        return sorted({"*", *members, *(host for rule in rules for host in rule.hosts)})

    async def _subject(
        self,
        ids: tuple[int, int],
        rules: Iterable[UnixUser],
        host: str,
        texts: Mapping[str, str],
        names: Mapping[AccountName, HostAnswer],
    ) -> Subject:
        def look_up(is_group: bool, name: str, number: int) -> HostAnswer:
            return names.get(AccountName(is_group, name, number)) or self._node.look_up(
                is_group, name, number
            )

        known = await self._people.of_process(identity_by_rules(rules, *ids, None, host, look_up))
        return Subject(known, await self._policies.acl_with(known, texts))


def require_no_loss(who: str, old: Subject, new: Subject) -> None:
    if loss := _loss(old, new):
        raise _refusal(who, loss)


def _refusal(who: str, loss: str) -> errors.InvalidArgument:
    return errors.InvalidArgument(
        f"nothing was changed, because only the most specific rule counts, and {who} would "
        f"lose {loss}. Add --write, or leave it as it is"
    )


def effects_for(subject: Subject, granted: Mapping[str, Sequence[str]], named: Sequence[str]) -> list[JSON]:
    """Returns what `GrantJudge.effects` does, for a subject whose rights are the same on all hosts."""
    implied = undelete_paths(granted).values()
    told = {path: _capabilities(subject, path) for path in (*granted, *named) if path not in implied}
    found = [
        (path, told[path], _rule(subject, path, {*granted.get(path, ())} ^ {*told[path]})) for path in told
    ]
    return [
        {"path": path, "capabilities": list(words), "hosts": ["*"], "except": [], "rule": rule}
        for path, words, rule in (*found, *_exceptions(subject, told))
    ]


def _of(ids: tuple[int, int], rules: Iterable[UnixUser]) -> list[UnixUser]:
    return [rule for rule in rules if rule.ids in ((ids[0], None), (None, ids[1]))]


def _capabilities(subject: Subject, path: str) -> tuple[str, ...]:
    return tuple(one.value for one in SecretsOperation if decide(subject, one, path, data=None).is_allowed)


def _rule(subject: Subject, path: str, words: set[str]) -> str:
    """Returns the rule that decides about the first of these capabilities; "" if there are none."""
    operation = next((one for one in SecretsOperation if one.value in words), None)
    return decide(subject, operation, path, data=None).rule if operation else ""


def _exceptions(
    subject: Subject, told: dict[str, tuple[str, ...]]
) -> Iterator[tuple[str, tuple[str, ...], str]]:
    """Yields each path whose capabilities differ from those of the nearest folder in `told`, with them and
    with its rule. It is added to `told`, since there can be exceptions from it too.
    """
    folders = [path for path in told if path.endswith("*")]
    for path in sorted(
        {*_overlaps(subject, folders)} - told.keys(), key=lambda one: (len(one.rstrip("*")), one)
    ):
        above = [one for one in told if one.endswith("*") and path.startswith(one[:-1])]
        if above and (words := _capabilities(subject, path)) != (usual := told[max(above, key=len)]):
            told[path] = words
            yield path, words, _rule(subject, path, {*words} ^ {*usual})


def _loss(old: Subject, new: Subject) -> str:
    """Returns in words the first right that `new` lacks, or "". A suspension hides none."""
    old, new = (
        one._replace(identity=replace(one.identity, person=replace(one.identity.person, is_disabled=False)))
        for one in (old, new)
    )
    former = [path for path, _, _ in old.acl.listed()]
    added = sorted({path for path, _, _ in new.acl.listed()} - {*former})
    for path in [*added, *_overlaps(old, added), *former]:
        if lost := {*_capabilities(old, path)} - {*_capabilities(new, path)}:
            return f"{', '.join(sorted(lost))} on {path} ({_rule(old, path, lost)})"
    return ""


def _overlaps(subject: Subject, patterns: Sequence[str]) -> Iterator[str]:
    """Yields for each pattern and each rule of a subject a path that both match, if there is one."""

    def exactness(segment: str) -> tuple[bool, int]:
        return not segment.endswith("*") and segment not in ("", "+"), len(segment)

    pairs = (
        zip_longest(pattern.split("/"), other.split("/"), fillvalue="")
        for other, _, _ in subject.acl.listed()
        for pattern in patterns
    )
    yield from dict.fromkeys("/".join(max(pair, key=exactness) for pair in one) for one in pairs)


def _widest(hosts: Sequence[str]) -> list[str]:
    """Returns names and patterns of hosts, without those that another one matches."""
    return [host for host in hosts if not any(host != other and fnmatchcase(host, other) for other in hosts)]
