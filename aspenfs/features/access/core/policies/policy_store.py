"""Stores policies, and builds and caches the `Acl` of each caller."""

import re
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core.executor import Executor, run_inline
from aspenfs.features.access.core.policies import rules
from aspenfs.features.access.core.policies.policy import DEFAULT_TEXT, ROOT_POLICY, Acl, AclPolicy, ScopedAcl
from aspenfs.features.access.core.request import CallerIdentity
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.lru import Lru

ROWS: Final = "policy/"
POLICY_BYTES_MAX: Final = 512 * 1024
NAME_BYTES_MAX: Final = 128
ACLS_KEPT: Final = 2_000  # a caller takes up to two
POLICIES_KEPT: Final = 10_000
_INLINE_BYTES_MAX: Final = 3 * 1024  # of policies parsed on the event loop: some 3 ms for each request
_INLINE_RULES_MAX: Final = 300  # that are merged on the event loop
_BUILT_IN: Final = ("root", "default")
_FURTHER_GRANT: Final = re.compile(r"((?:user|group)-.+)\.grant-\d+")
OF_ONE_TOKEN: Final = re.compile(r"forge-[0-9a-f]{16}")  # the policies that `aspen forge token` generates
PresentPath = Callable[[str, int], str]  # what a path has become since a time in ns; "" if it was deleted
_Moves = tuple[tuple[str, str], ...]  # former and present paths


def first_grant(name: str) -> str:
    """Returns user-ann for user-ann.grant-2 (`logins/user_grants.py`), and any other name as it is.

    Deleting the first deletes the others too: that is how scripts for release 0.3.0 take all grants back.
    """
    return match[1] if (match := _FURTHER_GRANT.fullmatch(name)) else name


class PolicyStore:
    """The stored policies. Each is a row with its text exactly as it was written.

    `work` parses and merges large policies. It should run one function at a time. By `present_path`, a token
    that is limited to a repository follows it.
    """

    def __init__(
        self,
        storage: EngineStorage,
        work: Executor = run_inline,
        present_path: PresentPath = lambda path, _: path,
    ) -> None:
        self._present_path = present_path
        self._work = work
        self._jobs = dict[Hashable, Callable[[], Any]]()  # those that `_once` is running
        self._storage = storage
        # A cache of parsed policies by name, each after the revision of its row.
        self._parsed: Lru[str, tuple[int, AclPolicy]] = Lru(POLICIES_KEPT)
        # A cache of `_combined`: the revisions of the policies that were merged, and the result.
        self._acls: Lru[Hashable, tuple[Sequence[int], Acl]] = Lru(ACLS_KEPT)

    def names(self) -> Sequence[str]:
        return sorted({*_BUILT_IN, *self._storage.names(ROWS)})

    async def rules_of(self, name: str) -> Sequence[rules.AclRule]:
        policies, _ = await self._policies([name])
        return policies[0].rules if policies else ()

    async def all(self) -> list[AclPolicy]:
        policies, _ = await self._policies([name for name in self.names() if name != "root"])
        return policies

    async def text(self, name: str) -> str | None:
        name = _normalized_name(name)
        if name == "root":
            return ""
        entry = await self._storage.get(ROWS + name)
        if entry is None:
            return DEFAULT_TEXT if name == "default" else None
        return entry.value.decode()

    async def write(self, name: str, text: str) -> None:
        """Validates and stores a policy. Raises InvalidArgument with the line and the cause if it
        is invalid.
        """
        work = self._work if len(text) > _INLINE_BYTES_MAX else run_inline
        policy = await work(partial(self._checked, name, text))
        await self._storage.commit({ROWS + policy.name: text.encode()})

    def rows(self, name: str, text: str) -> dict[str, bytes | None]:
        """Returns the rows that `write` would store for a generated policy, and raises its errors."""
        policy = self._checked(name, text)
        return {ROWS + policy.name: text.encode()}

    @staticmethod
    def _checked(name: str, text: str) -> AclPolicy:
        name = _normalized_name(name)
        if name == "root":
            raise errors.InvalidArgument("cannot update 'root' policy")
        if len(text.encode()) > POLICY_BYTES_MAX:
            raise errors.TooLarge(f"the policy is too large: the limit is {POLICY_BYTES_MAX} bytes")
        return AclPolicy.parse(name, text)

    async def delete(self, name: str) -> None:
        name = _normalized_name(name)
        if name in _BUILT_IN:
            raise errors.InvalidArgument(f"cannot delete {name!r} policy")
        further = [other for other in self.names() if first_grant(other) == name]
        await self._storage.commit({ROWS + gone: None for gone in (name, *further)})

    async def acl(self, identity: CallerIdentity) -> Acl:
        """Returns the combined rules of a caller's policies. A policy that does not exist allows nothing."""
        if "root" in identity.policies:
            return _ROOT
        own_acl = await self._combined(identity.policies, identity, await self._moves(identity))
        if not identity.scope:
            return own_acl
        scope: dict[str, list[str]] = {}
        for path, words in identity.scope.items():
            if present := self._present_path(path, identity.created_ns):
                scope.setdefault(present, []).extend(words)
        # The policies of the login that made the token grant it nothing, but what they deny stays denied.
        return ScopedAcl(scope, (own_acl, await self._combined(identity.maker_policies, identity)))

    async def _moves(self, identity: CallerIdentity) -> _Moves:
        """Returns the paths in a token's generated policies that have changed since its creation."""
        names = filter(OF_ONE_TOKEN.fullmatch, identity.policies) if identity.created_ns else ()
        paths = [rule.path for name in names for rule in await self.rules_of(name)]
        return tuple(
            (old, new) for old in paths if (new := self._present_path(old, identity.created_ns)) != old
        )

    async def acl_with(self, identity: CallerIdentity, texts: Mapping[str, str]) -> Acl:
        """Returns what `acl` would for a local user, if these policies had these texts."""
        present = await self.acl(identity)
        held = (*identity.policies, *identity.person.policies)
        if present.is_root or texts.keys().isdisjoint(held):
            return present
        policies, _ = await self._policies([name for name in held if name not in texts])
        policies += [AclPolicy.parse(name, texts[name]) for name in held if name in texts]
        return Acl(policies, identity.entity, identity.person.values, present.limit)

    async def _combined(self, policies: Sequence[str], identity: CallerIdentity, moves: _Moves = ()) -> Acl:
        """Returns the merged rules of `policies` and of those of the caller's person, from a cache."""
        held = (*policies, *identity.person.policies)
        values = identity.person.values
        limit = None
        if (linked := identity.person.limit) is not None and linked.policies:
            limit = await self._combined((), CallerIdentity(name="", entity=linked.name, person=linked))
        key = held, identity.entity, values, limit, moves
        revisions = [self._revision(name) for name in held]
        known = self._acls.get(key)
        if known is not None and known[0] == revisions:
            return known[1]
        parsed, revisions = await self._policies(held)
        parsed = [
            _moved(policy, dict(moves)) if moves and OF_ONE_TOKEN.fullmatch(policy.name) else policy
            for policy in parsed
        ]
        is_personal = any("{{" in rule.path for policy in parsed for rule in policy.rules)
        # Without templates, all holders have the same rules.
        shared = key if is_personal else (held, limit, moves)
        if (known := self._acls.get(shared)) is not None and known[0] == revisions:
            acl = known[1]
        else:
            merge = partial(Acl, parsed, identity.entity, values, limit)
            is_large = sum(len(policy.rules) for policy in parsed) > _INLINE_RULES_MAX
            acl = await self._once((shared, *revisions), merge) if is_large else merge()
            self._acls.keep(shared, (revisions, acl))
        self._acls.keep(key, (revisions, acl))
        return acl

    def _revision(self, name: str) -> int:
        stat = self._storage.stat(ROWS + name)
        return stat.revision if stat is not None else 0

    async def _policies(self, names: Sequence[str]) -> tuple[list[AclPolicy], list[int]]:
        """Returns those of the named policies that exist, and the revision at which each name was read."""
        policies = []
        revisions = []
        parsed_bytes = 0
        for name in names:
            revision = self._revision(name)
            known = self._parsed.get(name)
            revisions.append(revision)
            if known is not None and known[0] == revision:
                policies.append(known[1])
            elif (text := await self.text(name)) is not None:
                parse = partial(_parse_stored, name, text)
                parsed_bytes += len(text)
                is_large = parsed_bytes > _INLINE_BYTES_MAX
                policy = await self._once((name, text), parse) if is_large else parse()
                self._parsed.keep(name, (revision, policy))
                policies.append(policy)
        return policies, revisions

    async def _once[T](self, key: Hashable, job: Callable[[], T]) -> T:
        """Runs a job off the event loop. Concurrent requests with the same key share its result."""
        job = self._jobs.setdefault(key, cache(job))
        try:
            return await self._work(job)
        finally:
            self._jobs.pop(key, None)


def _moved(policy: AclPolicy, moves: Mapping[str, str]) -> AclPolicy:
    """Returns a policy whose grants have their present paths. Those without one are dropped."""
    moved = (
        rule if rule.allows & rules.DENY else replace(rule, path=moves.get(rule.path, rule.path))
        for rule in policy.rules
    )
    return AclPolicy(policy.name, [rule for rule in moved if rule.path])


def _parse_stored(name: str, text: str) -> AclPolicy:
    try:
        return AclPolicy.parse(name, text)
    except errors.InvalidArgument:  # release 0.2.0 took the text behind a bare CR for part of a comment
        return AclPolicy.parse(name, rules.as_formerly_read(text))


_ROOT: Final = Acl([ROOT_POLICY])


def _normalized_name(name: str) -> str:
    """Returns a policy's name in lower case, as Vault stores it. Raises InvalidArgument if it is invalid."""
    name = name.strip().lower()
    if not name or "/" in name or "\0" in name or len(name.encode()) > NAME_BYTES_MAX:
        raise errors.InvalidArgument(f"invalid policy name: {name[:40]!r}")
    return name
