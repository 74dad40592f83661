"""Computes what somebody may do after `aspen secrets allow` or `disallow`, by calling `decide`.

That can differ from the grant, since a `deny` keeps it from holding, and other rules can give more. A pattern
is tried as a path, in which `*` and `+` stand for a name that no rule has. A pattern of hosts is tried alike.

`words` are the names of capabilities, such as "read".
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import NamedTuple

from aspenfs.features.access.core.decision import Subject, decide
from aspenfs.features.access.core.identity.login_roles import login_roles
from aspenfs.features.access.core.identity.names import ENTITY, GROUP, UNIX
from aspenfs.features.access.core.identity.people import People
from aspenfs.features.access.core.identity.rows import IdentitySubject
from aspenfs.features.access.core.identity.unix.unix_ids import Accounts
from aspenfs.features.access.core.logins.account_names import AccountName, HostAnswer
from aspenfs.features.access.core.logins.grant_texts import (
    GrantLine,
    capabilities,
    undelete_paths,
    value_paths,
)
from aspenfs.features.access.core.logins.users import ID_MAX, UnixUser, identity_by_rules
from aspenfs.features.access.core.mounts import MountTable
from aspenfs.features.access.core.policies.folders import overlaps, places_in
from aspenfs.features.access.core.policies.policy_store import PolicyStore
from aspenfs.features.access.core.request import JSON, CallerIdentity, SecretsOperation
from aspenfs.features.access.core.system.status import NodeDescription

MemberNames = Mapping[str, Mapping[AccountName, HostAnswer]]  # by host
Granted = Sequence[tuple[UnixUser, Mapping[str, Sequence[str]]]]  # grants, with their capabilities by path
_Outcome = tuple[str, tuple[str, ...], str]  # a path, its capabilities, and the rule if they are unexpected


class NamedCaller(NamedTuple):
    """One of the ways in which somebody calls, with their name for messages."""

    name: str
    identity: CallerIdentity


class GrantJudge:
    """Works out the rights of the callers that a grant concerns.

    In its methods, `wanted` is the rule that a request names, and `rules` are all rules of auth/unix. Its
    loops let other tasks run at each step, since a holder can have many paths, and a group many members.
    """

    def __init__(
        self, people: People, policies: PolicyStore, accounts: Accounts, node: NodeDescription
    ) -> None:
        self._people = people
        self._policies = policies
        self._accounts = accounts
        self._node = node

    def unknown_hosts(self, hosts: Sequence[str]) -> list[str]:
        """Returns a warning for each host that is no member. It is not refused, since it may join later."""
        members = sorted(name.lower() for name in self._node.hosts())

        def is_member(host: str) -> bool:
            return host == "*" or any(fnmatchcase(name, host) for name in members)

        return [
            f"no member is called {host!r}, so nothing is granted there until one joins: "
            "`aspen status` lists the members"
            for host in hosts
            if not is_member(host)
        ]

    async def namesakes(self, wanted: UnixUser) -> list[str]:
        """Returns a warning if the account has the name of a group, or of a person who logs in otherwise."""
        rows = self._people.rows
        kind = GROUP if wanted.uid is None else ENTITY
        # The rule is called user-NAME or group-NAME.
        other = await rows.get(kind, rows.index.named(kind, wanted.name.partition("-")[2]))
        if other is None or (kind == ENTITY and not other.aliases_outside(UNIX)):
            return []
        return [f"{other.listed_name} is taken as a Unix name; for logins and the pages, add --identity"]

    async def logins(self, mounts: MountTable, entity: IdentitySubject) -> list[NamedCaller]:
        """Returns an entity as the caller with each of its logins."""
        person = await self._people.named(entity.name)
        callers = []
        for mount, role in await login_roles(mounts, entity):
            policies = ("default", *(role.get("token_policies") or ()))
            identity = CallerIdentity(name=entity.name, entity=person.name, person=person, policies=policies)
            callers.append(NamedCaller(f"the login at {mount.path}", identity))
        return callers

    async def left_to_namesake(
        self, name: str, callers: Iterable[NamedCaller], grants: Iterable[str], paths: Sequence[str]
    ) -> JSON | None:
        """Describes what somebody with the holder's name or address reads of `paths`; None if nothing.

        `is_shared` says that one of their own `grants` has such a path, so that `disallow` would end it.
        """
        readable = await self.still_readable(callers, paths)
        if not readable:
            return None
        texts = [await self._policies.text(grant) or "" for grant in grants]
        granted = capabilities("\n".join(texts))
        is_shared = any("read" in granted.get(path, ()) for path in paths)
        return {"name": name, "still_readable": readable, "is_shared": is_shared}

    async def left_to_person(self, mounts: MountTable, wanted: UnixUser, paths: Sequence[str]) -> JSON | None:
        """Returns `left_to_namesake` for the identity that has an account's name and is not linked to it."""
        if wanted.uid is None:
            return None
        rows = self._people.rows
        account = self._accounts(str(wanted.uid))
        name = wanted.account or (account.name if account else "")
        entity = await rows.get(ENTITY, rows.index.of_account(wanted.uid, name))
        if entity is None or entity.alias_in(UNIX):
            return None
        return await self.left_to_namesake(
            entity.name, await self.logins(mounts, entity), entity.grants, paths
        )

    async def compare_names(self, grants: Sequence[UnixUser]) -> tuple[MemberNames, list[str]]:
        """Returns what the members call the accounts of grants, and a warning for each mismatch."""
        names = sorted({name for grant in grants if (name := grant.account_name)})
        answers = await self._node.ask_members(names) if names else {}
        member_names = {
            host.lower(): dict(zip(names, accounts, strict=True))
            for host, accounts in answers.items()
            if accounts
        }
        warnings = [
            f"{host} has not compared its accounts: `aspen status` there names a mismatch"
            for host, accounts in answers.items()
            if not accounts
        ]
        for grant in grants:
            for host, accounts in member_names.items():
                if (name := grant.account_name) and grant.is_for(host):
                    warnings += filter(None, [grant.mismatch(host or "this host", accounts[name])])
        return member_names, list(dict.fromkeys(warnings))

    def has_account(self, uid: int) -> bool:
        return self._accounts(str(uid)) is not None

    async def ids_served(self, wanted: UnixUser) -> list[tuple[int, int]]:
        """Returns the uid and gid of each known user of a rule. ID_MAX stands for a group's other users."""
        gid = wanted.gid
        if gid is None:
            return [self._ids(wanted)]
        uids = await self._node.in_turn(lambda: self._node.uids_with_gid(gid))
        unlisted = [] if self.has_account(gid) else [gid]  # a uid without an account is its own gid
        return [(uid, gid) for uid in (ID_MAX, *uids, *unlisted)]

    async def members_of(self, group: str) -> list[tuple[int, int]]:
        """Returns the uid and primary gid of this host's members of a Unix group, also supplementary ones."""
        return list(await self._node.in_turn(lambda: self._node.group_members(group)))

    async def processes(
        self, users: Iterable[tuple[int, int]], rules: Collection[UnixUser], holds_on: Callable[[str], bool]
    ) -> list[NamedCaller]:
        """Returns a process of each user on each host where a grant holds."""
        callers = []
        for ids in users:
            # `ids` are a uid and a gid.
            account = self._accounts(str(ids[0]))
            name = account.name if account else f"uid {ids[0]}"
            hosts = filter(holds_on, self.hosts_of(ids, rules))
            callers += [NamedCaller(name, await self.process(ids, rules, host)) for host in hosts]
        return callers

    async def kept_out(self, callers: Iterable[NamedCaller], lines: Sequence[GrantLine]) -> list[str]:
        """Returns the names of those whom a `deny` keeps from all or part of what stored `lines` allow."""
        names = set()
        for name, caller in callers:
            await self._node.sleep(0)
            if _is_kept_out(Subject(unsuspended(caller), await self._policies.acl(caller)), lines):
                names.add(name)
        return sorted(names)

    async def still_readable(self, callers: Iterable[NamedCaller], paths: Sequence[str]) -> list[JSON]:
        """Returns each `path` at or below `paths` that some callers can read, its `rule`, and `with` whom."""
        readers: dict[tuple[str, str], list[str]] = {}  # the callers' names by path and rule
        for name, caller in callers:
            subject = Subject(unsuspended(caller), await self._policies.acl(caller))
            for path in value_paths(paths):
                widest: dict[str, str] = {}  # the first place at which each rule allows reading
                for place in _places_at(subject, path):
                    await self._node.sleep(0)
                    decision = decide(subject, SecretsOperation.READ, place, data=None)
                    if decision.is_allowed:
                        widest.setdefault(decision.rule, place)
                for rule, place in widest.items():
                    readers.setdefault((place, rule), []).append(name)
        return [
            {"path": path, "rule": rule, "with": sorted(set(names))}
            for (path, rule), names in readers.items()
        ]

    async def effects_for(
        self, caller: CallerIdentity, granted: Mapping[str, Sequence[str]], named: Sequence[str]
    ) -> list[JSON]:
        """Returns what `effects` does, for a caller whose rights are the same on all hosts."""
        subject = Subject(caller, await self._policies.acl(caller))
        implied = set(undelete_paths(granted).values())
        by_path: dict[str, tuple[str, ...]] = {}  # the capabilities
        outcomes = []
        for path in dict.fromkeys((*granted, *named)):
            if path not in implied:
                await self._node.sleep(0)
                by_path[path] = capabilities_at(subject, path)
                unexpected = set(granted.get(path, ())) ^ set(by_path[path])
                outcomes.append((path, by_path[path], deciding_rule(subject, path, unexpected)))
        outcomes += await self._differences(subject, by_path)
        return [
            {"path": path, "capabilities": list(words), "hosts": ["*"], "except": [], "rule": rule}
            for path, words, rule in outcomes
        ]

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

        Rights can differ between hosts, so it judges a process of the user on each host.
        """
        ids = self._ids(wanted)
        hosts_by_outcome = dict[_Outcome, list[str]]()
        hosts = self.hosts_of(ids, rules)
        for host in hosts:
            caller = await self.process(ids, rules, host, names.get(host))
            subject = Subject(caller, await self._policies.acl(caller))
            for outcome in await self._outcomes_on(host, subject, granted, named):
                hosts_by_outcome.setdefault(outcome, []).append(host)
        # A named path at which nothing is left on any host still gets an entry, which shows that.
        listed_paths = {path for path, _, _ in hosts_by_outcome}
        hosts_by_outcome |= {(path, (), ""): hosts for path in named if path not in listed_paths}
        effects: list[JSON] = []
        for (path, words, rule), its_hosts in hosts_by_outcome.items():
            # "*" covers all hosts, so those with another outcome must be named as exceptions.
            excepted = [host for host in hosts if host not in its_hosts] if "*" in its_hosts else []
            effects.append(
                {
                    "path": path,
                    "capabilities": list(words),
                    "hosts": _widest(its_hosts),
                    "except": _widest(excepted),
                    "rule": rule,
                }
            )
        return effects

    async def _outcomes_on(
        self, host: str, subject: Subject, granted: Granted, named: Sequence[str]
    ) -> list[_Outcome]:
        """Returns the part of `effects` for one host, on which the user is `subject`."""
        paths = dict.fromkeys([*(path for _, rights in granted for path in rights), *named])
        by_path: dict[str, tuple[str, ...]] = {}  # the capabilities
        outcomes = []
        for path in paths:
            await self._node.sleep(0)
            granted_here = {
                word for grant, rights in granted if grant.is_for(host) for word in rights.get(path, ())
            }
            if granted_here or path in named:
                words = by_path[path] = capabilities_at(subject, path)
                if granted_here or words:
                    outcomes.append((path, words, deciding_rule(subject, path, granted_here ^ {*words})))
        return outcomes + await self._differences(subject, by_path)

    def _ids(self, wanted: UnixUser) -> tuple[int, int]:
        """Returns the ids of a process for which a rule is meant. A uid without an account is its own gid."""
        if wanted.uid is None:
            return ID_MAX, wanted.gid or 0
        account = self._accounts(str(wanted.uid))
        return wanted.uid, int(account.groups[0]) if account and account.groups else wanted.uid

    def hosts_of(self, ids: tuple[int, int], rules: Iterable[UnixUser]) -> list[str]:
        """Returns the names and patterns of all hosts between which a user's rights can differ."""
        members = (name.lower() for name in self._node.hosts() if name)
        return sorted({"*", *members, *(host for rule in _of(ids, rules) for host in rule.hosts)})

    async def process(
        self,
        ids: tuple[int, int],
        rules: Iterable[UnixUser],
        host: str,
        names: Mapping[AccountName, HostAnswer] | None = None,
    ) -> CallerIdentity:
        """Returns the identity of a process. `names` has what its host calls accounts, if that is known."""

        def look_up(is_group: bool, name: str, number: int) -> HostAnswer:
            answer = names.get(AccountName(is_group, name, number)) if names else None
            return answer or self._node.look_up(is_group, name, number)

        await self._node.sleep(0)
        return await self._people.of_process(identity_by_rules(_of(ids, rules), *ids, None, host, look_up))

    async def _differences(self, subject: Subject, by_path: dict[str, tuple[str, ...]]) -> list[_Outcome]:
        """Returns the places inside the folders of `by_path` whose capabilities differ from their folder's.

        Each is added to `by_path`, since a path below it can differ again.
        """
        patterns = [path for path, _, _ in (*subject.acl.listed(), *subject.acl.listed_additions())]
        inner: set[str] = set()
        for folder in (path for path in by_path if path.endswith("*")):
            await self._node.sleep(0)
            inner.update(overlaps(folder, patterns))
        differences = []
        # Shorter paths come first, so that a folder is in `by_path` before the paths inside it.
        for path in sorted(inner - by_path.keys(), key=lambda place: (len(place.rstrip("*")), place)):
            await self._node.sleep(0)
            above = [folder for folder in by_path if folder.endswith("*") and path.startswith(folder[:-1])]
            if not above:
                continue
            words = capabilities_at(subject, path)
            folder_words = by_path[max(above, key=len)]  # of the innermost folder
            if words != folder_words:
                by_path[path] = words
                differences.append((path, words, deciding_rule(subject, path, {*words} ^ {*folder_words})))
        return differences


def kept_out_warnings(names: Sequence[str]) -> list[str]:
    return [f"a deny rule blocks these members from all or part of it: {', '.join(names)}"] if names else []


def _places_at(subject: Subject, path: str) -> list[str]:
    """Returns the path of a secret, or the places in a folder between which rights can differ."""
    if not path.endswith("/*"):
        return [path]
    folder = path.removesuffix("*")
    return [folder + place for place in places_in(subject.acl, [folder])]


def _is_kept_out(subject: Subject, lines: Sequence[GrantLine]) -> bool:
    """Whether a `deny` takes away a capability of `lines`, other than `list`, at their paths or inside."""
    for acl in filter(None, (subject.acl, subject.acl.limit)):
        denied = [path for path, words, _ in acl.listed() if "deny" in words]
        for line in lines if denied else ():
            for path in filter(acl.is_under_deny, (line.path, *overlaps(line.path, denied))):
                if set(line.capabilities) - {"list", *capabilities_at(subject, path)}:
                    return True
    return False


def _of(ids: tuple[int, int], rules: Iterable[UnixUser]) -> list[UnixUser]:
    """Returns the rules for this uid or this gid."""
    uid, gid = ids
    return [rule for rule in rules if rule.ids in ((uid, None), (None, gid))]


def unsuspended(caller: CallerIdentity) -> CallerIdentity:
    """Returns a caller as it is once a suspension ends, since a grant outlasts that."""
    return replace(caller, person=replace(caller.person, is_disabled=False))


def capabilities_at(subject: Subject, path: str) -> tuple[str, ...]:
    return tuple(
        action.value for action in SecretsOperation if decide(subject, action, path, data=None).is_allowed
    )


def deciding_rule(subject: Subject, path: str, words: set[str]) -> str:
    """Returns the rule that decides about the first of these capabilities; "" if there are none."""
    operation = next((action for action in SecretsOperation if action.value in words), None)
    return decide(subject, operation, path, data=None).rule if operation else ""


def _widest(hosts: Sequence[str]) -> list[str]:
    """Returns names and patterns of hosts, without those that another one matches."""

    def is_covered(host: str) -> bool:
        return any(host != other and fnmatchcase(host, other) for other in hosts)

    return [host for host in hosts if not is_covered(host)]
