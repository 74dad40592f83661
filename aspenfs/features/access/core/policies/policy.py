"""Evaluates a caller's policies for a request, by Vault's rules.

Only one rule applies to a path. An exact match wins. Among matching wildcard rules, the winner is the one
whose first wildcard is furthest to the right, then one that does not end in '*', then the one with fewer '+',
then the longer one. Rules of several policies for the same path are merged, and `deny` wins.

*Additive* rules, which Vault lacks, take no part in that ranking. Each of them allows a request by itself,
unless any `deny` matches the path. So adding one takes no right away, and lifts no `deny`.

A share for writing has three such rules: for a secret's data/, metadata/ and undelete/. People usually deny
only data/, so that also keeps the other two from changing the secret.

In the code, a *way* is a rule's path split into its segments: ["secret", "+", "db*"].
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core.policies import copy_names, parameters, rules
from aspenfs.features.access.core.policies.rules import CAPABILITIES, DENY, SUDO, AclRule, Parameters
from aspenfs.features.access.core.request import JSON, NO_DATA, SecretsOperation

_BITS: Final = {operation: CAPABILITIES[operation.value] for operation in SecretsOperation}
_LOOKING: Final = CAPABILITIES["read"] | CAPABILITIES["list"]
_SHARED_SECTIONS: Final = ("data", "metadata", "undelete")
# No editor saves there, so the repository `app.old` is no copy of `app`.
_WITHOUT_COPIES: Final = ("auth/", "forge/", "identity/", "sys/")
DEFAULT_TEXT: Final = """\
# Every token and every user has this policy. It can be changed.

# Look at the own token, renew it, end it.
path "auth/token/lookup-self" { capabilities = ["read", "update"] }
path "auth/token/renew-self"  { capabilities = ["update"] }
path "auth/token/revoke-self" { capabilities = ["update"] }

# What may I do there?
path "sys/capabilities-self" { capabilities = ["update"] }

# Leases: whoever has the id may renew and look.
path "sys/leases/renew"  { capabilities = ["update"] }
path "sys/leases/lookup" { capabilities = ["update"] }

# Wrapped answers.
path "sys/wrapping/wrap"   { capabilities = ["update"] }
path "sys/wrapping/lookup" { capabilities = ["update"] }
path "sys/wrapping/unwrap" { capabilities = ["update"] }
"""


@dataclass(frozen=True, slots=True)
class AclPolicy:
    name: str
    rules: Sequence[AclRule]

    @classmethod
    def parse(cls, name: str, text: str) -> AclPolicy:
        """Parses a policy in HCL or JSON. Raises InvalidArgument, which names the policy, the line and the
        cause.
        """
        try:
            return cls(name, rules.read(text))
        except errors.InvalidArgument as error:
            raise errors.InvalidArgument(f"policy {name}: {error}") from None


ROOT_POLICY: Final = AclPolicy("root", ())  # it may do everything


class _TrieNode(NamedTuple):
    """A node in a trie of rules, which has one level for each path segment."""

    named: dict[str, _TrieNode]  # the children, by their literal segment
    any: list[_TrieNode]  # the child for the segment '+': none or one
    prefixes: dict[str, AclRule]  # how the next segment may begin, for rules that end with '*'
    lengths: list[int]  # of `prefixes`, the longest first
    ends: list[AclRule]  # the rule that ends here: none or one


def _new_node() -> _TrieNode:
    return _TrieNode({}, [], {}, [], [])


class _Addition(NamedTuple):
    """An additive rule with its templates filled in, and the name of its policy."""

    rule: AclRule
    policy: str
    section_at: int | None  # see `_section_position`


def _section_position(pattern: str, siblings: Collection[str]) -> int | None:
    """Returns which segment is `metadata` or `undelete`, if `pattern` is that part of a share for writing.

    `siblings` are the paths of all rules in its policy.
    """
    for position, segment in enumerate(pattern.split("/")):
        if segment in ("metadata", "undelete"):
            parts = (_with_segment(pattern, position, section) for section in _SHARED_SECTIONS)
            if all(part in siblings for part in parts):
                return position
    return None


def _with_segment(path: str, position: int, segment: str) -> str:
    segments = path.split("/")
    return "/".join([*segments[:position], segment, *segments[position + 1 :]])


class Acl:
    """The merged rules of a caller's policies, indexed for fast checks.

    `entity` and `values` are substituted into path templates. `limit` has further rules that grant nothing,
    but whose `deny` binds the caller (`Person.limit`); `decide` applies it.
    """

    def __init__(
        self,
        policies: Iterable[AclPolicy],
        entity: str = "",
        values: Iterable[tuple[str, str]] = (),
        limit: Acl | None = None,
    ) -> None:
        """Fills in the templates, merges the rules for the same path, and builds the indexes.

        `_exact` and the trie `_wild` find the one rule that applies to a path. Among wildcard rules, `_ranks`
        decides. Additive rules take no part in that, and have the trie `_additive`. The trie `_granting` has
        the rules of both kinds that lead a caller through directories (`reaches`, `named_in`).
        """
        policies = tuple(policies)
        self.is_root = any(policy.name == "root" for policy in policies)
        self.limit = None if self.is_root else limit
        self._rules: dict[str, AclRule] = {}  # the ranked rules by path, merged
        self._sources: dict[str, list[tuple[str, int]]] = {}  # by path: policies and their capabilities
        self._additions: dict[str, list[_Addition]] = {}  # by path; they are never merged
        template_values = dict(values)
        for policy in policies:
            self._add_policy(policy, entity, template_values)

        self._wild = _new_node()
        self._ranks: dict[str, int] = {}  # by the path of a wildcard rule; the highest rank wins
        wild = [rule for path, rule in self._rules.items() if path.endswith("*") or "+" in path.split("/")]
        for rank, rule in enumerate(sorted(wild, key=_precedence)):
            self._ranks[rule.path] = rank
            self._insert(self._wild, rule)
        self._exact = {path: rule for path, rule in self._rules.items() if path not in self._ranks}
        self._denied = [path.split("/") for path, rule in self._rules.items() if rule.allows & DENY]

        self._additive = _new_node()  # finds the paths of `_additions` that match
        for first, *_ in self._additions.values():
            self._insert(self._additive, first.rule)

        self._granting = _new_node()
        for rule in self._rules.values():
            if not rule.allows & DENY:
                self._insert(self._granting, rule)
        for rule in self._usable_additions():
            self._insert(self._granting, rule)

    def _add_policy(self, policy: AclPolicy, entity: str, template_values: Mapping[str, str]) -> None:
        """Adds a policy's rules to `_rules` or `_additions`, under each path that their templates give."""
        siblings = {rule.path for rule in policy.rules}
        for rule in policy.rules:
            for path in rules.paths_for(rule, entity, template_values):
                if rule.is_additive:
                    section_at = _section_position(rule.path, siblings)
                    addition = _Addition(replace(rule, path=path), policy.name, section_at)
                    self._additions.setdefault(path, []).append(addition)
                    continue
                self._sources.setdefault(path, []).append((policy.name, rule.allows))
                if path in self._rules:
                    self._rules[path] = _merge_rules(self._rules[path], rule)
                else:
                    self._rules[path] = replace(rule, path=path)

    def _usable_additions(self) -> Iterator[AclRule]:
        """Yields the additive rules, except those that a `deny` covers entirely."""
        for path, additions in self._additions.items():
            if path.endswith("*"):
                prefix = path.removesuffix("*").split("/")
                is_covered = any(_covers(way, prefix) for way in self._denied)
            else:
                is_covered = self.has_deny(path)
            if not is_covered:
                yield from (addition.rule for addition in additions)

    def _additions_at(self, path: str, *, listing: bool = False) -> list[_Addition]:
        """Returns the additive rules that hold at `path`: those that match it, unless a `deny` does too."""
        if not self._additions:
            return []
        spellings = [path]
        if listing and not path.endswith("//"):  # as in `_find`
            spellings = [path.rstrip("/"), path.rstrip("/") + "/"]
        matching = [rule.path for spelling in spellings for rule in _matching_rules(self._additive, spelling)]
        if not matching or any(map(self.has_deny, spellings)):
            return []
        return [
            self._narrowed(addition, path) for pattern in matching for addition in self._additions[pattern]
        ]

    def _narrowed(self, addition: _Addition, path: str) -> _Addition:
        """Reduces a share's rule for metadata/ or undelete/ to `read` and `list` if data/ is denied.

        With a `deny` on secret/data/app/db, a share of app/ does not allow deleting secret/metadata/app/db.
        """
        if addition.section_at is None:
            return addition
        value = _with_segment(path, addition.section_at, "data")
        for acl in filter(None, (self, self.limit)):
            if acl.has_deny(value) and not acl.allows(SecretsOperation.UPDATE, value, None):
                return addition._replace(rule=replace(addition.rule, allows=addition.rule.allows & _LOOKING))
        return addition

    def capabilities(self, path: str) -> Sequence[str]:
        """Returns the capabilities on `path` as `sys/capabilities` reports them: ["root"], ["deny"] or a
        sorted list.
        """
        if self.is_root:
            return ["root"]
        rule = self._find(path, listing=path.endswith("/"))
        allows = rule.allows if rule is not None else 0
        for addition in self._additions_at(path, listing=path.endswith("/")):
            allows |= addition.rule.allows
        words = {word for word, bit in CAPABILITIES.items() if allows & bit}
        if self.limit is not None and self.limit.has_deny(path):
            words.intersection_update(self.limit.capabilities(path))
        if self.unreadable_original(
            path, lambda original, _: self.allows(SecretsOperation.READ, original, None)
        ):
            words.discard("read")
        return sorted(words) or ["deny"]

    def unreadable_original(
        self, path: str, may_read: Callable[[str, bool], bool], *, is_prefix: bool = False
    ) -> str:
        """Returns an original of the copy `path` that the caller may not read, or "" if there is none.

        An editor's app/db~ is a copy of app/db, and a copy can have copies (`copy_names.py`). `may_read`
        takes a path, and whether that is a prefix. A copy whose name a rule spells out is exempt.
        """
        if self.is_root or not (self._rules or self._additions) or path.startswith(_WITHOUT_COPIES):
            return ""
        copies = [(path, is_prefix)]  # each with whether it is a prefix
        for _ in range(copy_names.NESTING_MAX):
            sources: list[tuple[str, bool]] = []
            for copy, is_start in copies:
                if is_start:
                    sources += copy_names.originals_outside(copy)
                elif (originals := copy_names.originals(copy)) and not self.names_for_reading(copy):
                    sources += ((original, False) for original in originals)
            if not sources:
                break
            copies = list(dict.fromkeys(sources))  # the originals may be copies in turn
            if refused := next((source for source, is_start in copies if not may_read(source, is_start)), ""):
                return refused
        return ""

    def names_for_reading(self, path: str) -> bool:
        """Whether a rule that holds at `path` allows reading, and spells out its last segment."""
        if _names_for_reading(self._find(path, listing=False), path):
            return True
        is_named = any(_names_for_reading(addition.rule, path) for addition in self._additions_at(path))
        return is_named and not self.is_under_deny(path)

    def names(self, path: str) -> bool:
        """Whether a rule spells out all of `path`."""
        return path in self._exact or path in self._additions

    def is_under_deny(self, path: str, depth: int = copy_names.NESTING_MAX) -> bool:
        """Whether a `deny` matches `path`, or a path of which it is named as a copy."""
        originals = copy_names.originals(path) if depth else ()
        return self.has_deny(path) or any(self.is_under_deny(original, depth - 1) for original in originals)

    def check(
        self,
        operation: SecretsOperation,
        path: str,
        data: JSON | None = NO_DATA,
        *,
        sudo: bool = False,
        wrap_ttl_s: int = 0,
    ) -> None:
        """Raises AccessDenied unless the request is allowed. With `sudo`, that capability is required too.

        If `data` is None, the fields are not known yet, as when a file is opened, and the rules on parameters
        are skipped.
        """
        if not self.allows(operation, path, data, sudo=sudo, wrap_ttl_s=wrap_ttl_s):
            raise errors.AccessDenied(f"permission denied: no policy allows {operation.value} on {path}")

    def allows(
        self,
        operation: SecretsOperation,
        path: str,
        data: JSON | None = NO_DATA,
        *,
        sudo: bool = False,
        wrap_ttl_s: int = 0,
    ) -> bool:
        if self.is_root:
            return True
        listing = operation is SecretsOperation.LIST
        if _permits(self._find(path, listing), operation, data, sudo, wrap_ttl_s):
            return True
        additions = self._additions_at(path, listing=listing)
        return any(_permits(addition.rule, operation, data, sudo, wrap_ttl_s) for addition in additions)

    def allows_freely(self, operation: SecretsOperation, path: str) -> bool:
        """Whether a rule without conditions on parameters or wrapping allows the operation on `path`."""
        if self.is_root or _is_free(self._find(path, listing=False), operation):
            return True
        return any(_is_free(addition.rule, operation) for addition in self._additions_at(path))

    def allows_all(self, operation: SecretsOperation, prefix: str) -> bool:
        """Whether `allows_freely` holds for every path that begins with `prefix`.

        One rule must match them all, and every rule that could override it for some must allow it too.
        """
        segments = prefix.split("/")
        is_added = any(
            _is_free(addition.rule, operation) and _covers(addition.rule.path.split("/"), segments)
            for addition in self._additions_at(prefix)
        )
        if is_added and not self.has_deny(prefix, is_prefix=True):
            return True
        covering_ranks = [rank for path, rank in self._ranks.items() if _covers(path.split("/"), segments)]
        if not covering_ranks:
            return self.is_root
        # The best rule that covers the whole prefix can be overridden by a higher rank, and by an exact rule,
        # which has no rank.
        best_rank = max(covering_ranks)
        deciding_rules = (
            rule
            for path, rule in self._rules.items()
            if self._ranks.get(path, best_rank) >= best_rank and _meets(path.split("/"), segments)
        )
        return self.is_root or all(_is_free(rule, operation) for rule in deciding_rules)

    def has_deny(self, path: str, *, is_prefix: bool = False) -> bool:
        """Whether a rule with `deny` matches `path`, even if a narrower rule overrides it.

        With `is_prefix`, it is enough that the rule matches some path that begins with `path`.
        """
        segments = path.split("/")
        if is_prefix:
            return any(_meets(way, segments) for way in self._denied)
        return any(len(way) <= len(segments) and _leads(way, segments) for way in self._denied)

    def explain(self, operation: SecretsOperation, path: str) -> str:
        """Returns the rule that applies to a request, with the policies that it comes from."""
        if self.is_root:
            return "policy root"
        listing = operation is SecretsOperation.LIST
        rule = self._find(path, listing)
        additions = self._additions_at(path, listing=listing)
        allowing = [addition for addition in additions if addition.rule.allows & _BITS[operation]]
        if allowing and not _is_free(rule, operation):
            # An additive rule adds something here. One without conditions explains that best.
            shown = min(allowing, key=lambda addition: addition.rule.has_conditions).rule
            names = {addition.policy for addition in allowing if addition.rule == shown}
            return _explanation(shown, names, operation)
        if rule is not None:
            # It names the policies that deny or allow the operation, or all with this path if none does.
            deciding = rule.allows & (DENY | _BITS[operation])
            names = {name for name, bits in self._sources[rule.path] if bits & deciding or not deciding}
            return _explanation(rule, names, operation)
        if additions:
            widest = max(additions, key=lambda addition: addition.rule.allows.bit_count())
            return _explanation(widest.rule, [widest.policy], operation)
        return f"no policy has a rule for {path}"

    def patterns(self) -> set[str]:
        """Returns the paths of all rules that can take part in a decision."""
        return {*self._rules, *self._additions, *(self.limit.patterns() if self.limit else ())}

    def listed_additions(self) -> list[tuple[str, list[str], list[str]]]:
        """Returns the additive rules, in the form of `listed`."""
        return [
            (path, _words(addition.rule), [addition.policy])
            for path in sorted(self._additions)
            for addition in self._additions[path]
        ]

    def listed(self) -> list[tuple[str, list[str], list[str]]]:
        """Returns the ranked rules, merged: each path with its capabilities and the policies that name it."""
        if self.is_root:
            return [("*", ["root"], ["root"])]
        return [
            (path, _words(rule), sorted(dict(self._sources[path])))
            for path, rule in sorted(self._rules.items())
        ]

    def has_capitals(self, path: str) -> bool:
        """Whether the rule that applies to `path` has capital letters in its own path."""
        rule = self._find(path, listing=False)
        return rule is not None and rule.path != rule.path.lower()

    def reaches(self, path: str) -> bool:
        """Whether any rule grants something at or below `path`, so that the caller may traverse it."""
        places = [self._granting]
        for segment in path.rstrip("/").split("/"):
            onward = []
            for named, any_, prefixes, lengths, _ in places:
                if lengths and any(segment[:length] in prefixes for length in lengths):
                    return True
                onward += [named[segment], *any_] if segment in named else any_
            places = onward
        return self.is_root or bool(places)

    def named_in(self, path: str) -> list[str]:
        """Returns the sorted names in the directory `path` that granting rules spell out.

        A rule for secret/data/app/db gives `app` in secret/data, and `db` in secret/data/app.
        """
        places = [self._granting]
        for segment in path.rstrip("/").split("/"):
            children = (child for place in places for child in (place.named.get(segment), *place.any))
            places = [child for child in children if child is not None]
        return sorted({name for place in places for name in place.named} - {"", ".", ".."})

    def creates_below(self, path: str) -> bool:
        """Whether the caller may create something below `path`, and so may make that directory.

        Each rule for longer paths yields one path to test, since a more specific rule may override it there.
        """
        segments = path.split("/")
        every = (*self._rules.values(), *self._usable_additions())
        ways = (rule.path.split("/") for rule in every if not rule.allows & DENY)
        rests = (way[len(segments) :] for way in ways if _leads(way, segments))
        return any(
            self.allows(SecretsOperation.CREATE, "/".join([path, *rest]), None) for rest in rests if rest
        )

    def sudo_paths(self, operation: SecretsOperation) -> list[str]:
        """Returns the sorted paths of the rules that have both the operation and `sudo`."""
        return self._paths_with(_BITS[operation] | SUDO)

    def paths(self, operation: SecretsOperation) -> list[str]:
        """Returns the sorted paths of the rules that have the operation. Other rules may deny it."""
        return self._paths_with(_BITS[operation])

    def _paths_with(self, bits: int) -> list[str]:
        if self.is_root:
            return ["*"]
        every = (*self._rules.values(), *self._usable_additions())
        return sorted({rule.path for rule in every if rule.allows & bits == bits})

    def _find(self, path: str, listing: bool) -> AclRule | None:
        """Returns the ranked rule that applies to `path`, or None.

        For a listing, the path is tried with and without a final '/'. Among wildcard rules, the one without
        it wins, unless the other denies.
        """
        if not listing or path.endswith("//"):  # a rule for keys/ does not list the keys below "/"
            return self._exact.get(path) or self._match(path)
        bare = path.rstrip("/")
        rule = self._exact.get(bare + "/") or self._exact.get(bare)
        if rule is not None:
            return rule
        inner = self._match(bare + "/")
        outer = self._match(bare)
        return inner if outer is None or (inner is not None and inner.allows & DENY) else outer

    @staticmethod
    def _insert(place: _TrieNode, rule: AclRule) -> None:
        *segments, last = rule.path.split("/")
        for segment in segments:
            place = _next(place, segment)
        if last.endswith("*"):
            place.prefixes[last[:-1]] = rule
            if len(last) - 1 not in place.lengths:
                place.lengths.append(len(last) - 1)
                place.lengths.sort(reverse=True)
        else:
            _next(place, last).ends.append(rule)

    def _match(self, path: str) -> AclRule | None:
        matching = _matching_rules(self._wild, path)
        return max(matching, key=lambda rule: self._ranks[rule.path]) if matching else None


class ScopedAcl(Acl):
    """Allows what `scope`, which has capabilities by path, and every one of `bounds` allow."""

    def __init__(self, scope: Mapping[str, Sequence[str]], bounds: Sequence[Acl]) -> None:
        bits = {path: sum(CAPABILITIES[word] for word in set(words)) for path, words in scope.items()}
        super().__init__([AclPolicy("scope", [AclRule(path=path, allows=bits[path]) for path in scope])])
        self._bounds = bounds

    def patterns(self) -> set[str]:
        return super().patterns().union(*(bound.patterns() for bound in self._bounds))

    def is_in_scope(self, operation: SecretsOperation, path: str) -> bool:
        return super().allows(operation, path)

    def explain(self, operation: SecretsOperation, path: str) -> str:
        if not self.is_in_scope(operation, path):
            return f"the token's scope lacks {operation.value} on {path}"
        # That is the first bound that refuses, if any does.
        strictest = min(self._bounds, key=lambda bound: bound.allows(operation, path))
        return strictest.explain(operation, path)

    def capabilities(self, path: str) -> Sequence[str]:
        others = (bound.capabilities(path) for bound in self._bounds)
        return sorted(set(super().capabilities(path)).intersection(*others)) or ["deny"]

    def allows(
        self,
        operation: SecretsOperation,
        path: str,
        data: JSON | None = NO_DATA,
        *,
        sudo: bool = False,
        wrap_ttl_s: int = 0,
    ) -> bool:
        checks = (super().allows, *(bound.allows for bound in self._bounds))
        return all(check(operation, path, data, sudo=sudo, wrap_ttl_s=wrap_ttl_s) for check in checks)

    def named_in(self, path: str) -> list[str]:
        below = {name: f"{path.rstrip('/')}/{name}" for name in super().named_in(path)}
        return [name for name, inner in below.items() if all(bound.reaches(inner) for bound in self._bounds)]

    def names_for_reading(self, path: str) -> bool:
        return all(bound.is_root or bound.names_for_reading(path) for bound in self._bounds)

    def allows_freely(self, operation: SecretsOperation, path: str) -> bool:
        checks = (super().allows_freely, *(bound.allows_freely for bound in self._bounds))
        return all(check(operation, path) for check in checks)

    def allows_all(self, operation: SecretsOperation, prefix: str) -> bool:
        checks = (super().allows_all, *(bound.allows_all for bound in self._bounds))
        return all(check(operation, prefix) for check in checks)


def matches(pattern: str, path: str) -> bool:
    """Whether the path of a rule matches `path`."""
    way = pattern.split("/")
    segments = path.split("/")
    return len(way) <= len(segments) and _leads(way, segments)


def _matching_rules(trie: _TrieNode, path: str) -> list[AclRule]:
    """Returns all rules of a trie that match `path`."""
    places = [trie]
    matching = []
    for segment in path.split("/"):
        onward = []
        for named, any_, prefixes, lengths, _ in places:
            for length in lengths:
                rule = prefixes.get(segment[:length])
                if rule is not None:
                    matching.append(rule)
            if segment in named:
                onward.append(named[segment])
            onward += any_
        places = onward
        if not places:
            break
    for place in places:
        matching += place.ends
    return matching


def _permits(
    rule: AclRule | None, operation: SecretsOperation, data: JSON | None, sudo: bool, wrap_ttl_s: int
) -> bool:
    """Whether one rule allows a request whose path it matches."""
    if rule is None or not rule.allows & _BITS[operation] or (sudo and not rule.allows & SUDO):
        return False
    if (rule.wrapping_min_s or rule.wrapping_max_s) and not _fits(rule, wrap_ttl_s):
        return False
    if data is None or not (rule.required or rule.denied or rule.allowed):
        return True
    ignores_parameters = operation in (SecretsOperation.LIST, SecretsOperation.DELETE)
    return ignores_parameters or parameters.satisfy(data, rule)


def _names_for_reading(rule: AclRule | None, path: str) -> bool:
    if rule is None or not rule.allows & _BITS[SecretsOperation.READ]:
        return False
    return rule.path.rpartition("/")[2] == path.rpartition("/")[2]


def _words(rule: AclRule) -> list[str]:
    return [word for word, bit in CAPABILITIES.items() if rule.allows & bit]


def _explanation(rule: AclRule, policies: Iterable[str], operation: SecretsOperation) -> str:
    words = ", ".join(_words(rule)) or "nothing"
    if rule.allows & DENY:
        verdict = "denies"
    elif rule.allows & _BITS[operation]:
        verdict = f"allows {words}"
    else:
        verdict = f"allows only {words}"
    limits = ", with conditions" if rule.has_conditions else ""
    return f'policy {", ".join(sorted(policies))}: path "{rule.path}" {verdict}{limits}'


def _leads(way: Sequence[str], segments: Sequence[str]) -> bool:
    """Whether the rule path `way` can match the path `segments` or something below it."""
    for number, segment in enumerate(segments):
        if number == len(way):
            return False
        if way[number].endswith("*") and number == len(way) - 1:
            return segment.startswith(way[number][:-1])
        if way[number] not in ("+", segment):
            return False
    return True


def _is_free(rule: AclRule | None, operation: SecretsOperation) -> bool:
    """Whether a rule allows the operation without conditions on parameters or wrapping."""
    if rule is None or not rule.allows & _BITS[operation]:
        return False
    return not rule.has_conditions


def _covers(way: Sequence[str], prefix: Sequence[str]) -> bool:
    """Whether the rule path `way` matches every path that begins with `prefix`.

    The last segment of `prefix` is incomplete: keys/d* covers the prefix keys/db, but keys/db1* does not.
    """
    if not way[-1].endswith("*") or len(way) > len(prefix):
        return False
    if not all(part in ("+", segment) for part, segment in zip(way[:-1], prefix, strict=False)):
        return False
    return prefix[len(way) - 1].startswith(way[-1][:-1])


def _meets(way: Sequence[str], prefix: Sequence[str]) -> bool:
    """Whether the rule path `way` matches some path that begins with `prefix`, as keys/db1 does keys/db."""
    for number, (part, segment) in enumerate(zip(way, prefix, strict=False), 1):
        if part.endswith("*") and segment.startswith(part[:-1]):
            return True
        is_incomplete = number == len(prefix)
        fits = part.startswith(segment) if is_incomplete else part == segment
        if part != "+" and not fits:
            return False
    return len(way) >= len(prefix)


def _next(place: _TrieNode, segment: str) -> _TrieNode:
    """Returns a node's child for a segment, and creates it if necessary."""
    if segment != "+":
        return place.named.setdefault(segment, _new_node())
    if not place.any:
        place.any.append(_new_node())
    return place.any[0]


def _precedence(rule: AclRule) -> tuple[int, bool, int, int, str]:
    """Returns the sort key of a wildcard rule. Among matching rules, the greatest key wins."""
    segments = rule.path.split("/")
    bare = rule.path.removesuffix("*")
    plus_count = segments.count("+")
    first_wildcard_at = len(bare)
    if plus_count:
        first_wildcard_at = sum(len(segment) + 1 for segment in segments[: segments.index("+")])
    lacks_star = bare == rule.path
    return first_wildcard_at, lacks_star, -plus_count, len(bare), bare


def _merge_rules(one: AclRule, other: AclRule) -> AclRule:
    """Merges two rules for the same path. As in Vault, a restriction in either one applies to the result."""
    if (one.allows | other.allows) & DENY:
        return AclRule(path=one.path, allows=DENY)
    return AclRule(
        path=one.path,
        allows=one.allows | other.allows,
        allowed=_merge_parameters(one.allowed, other.allowed),
        denied=_merge_parameters(one.denied, other.denied),
        required=tuple(dict.fromkeys((*one.required, *other.required))),
        wrapping_min_s=_least(one.wrapping_min_s, other.wrapping_min_s),
        wrapping_max_s=_least(one.wrapping_max_s, other.wrapping_max_s),
    )


def _merge_parameters(one: Parameters, other: Parameters) -> Parameters:
    """Joins the values that two rules list for each parameter. An empty list means any value, and wins."""
    merged = dict(one)
    for name, values in other.items():
        if name not in merged:
            merged[name] = tuple(values)
        elif merged[name] and values:
            merged[name] = (*merged[name], *values)
        else:
            merged[name] = ()
    return merged


def _least(one: int, other: int) -> int:
    """Returns the smaller of two limits, of which 0 means none."""
    return min(one, other) if one and other else one or other


def _fits(rule: AclRule, wrap_ttl_s: int) -> bool:
    """Whether the response is to be wrapped, and for a time within the rule's limits."""
    return bool(wrap_ttl_s) and rule.wrapping_min_s <= wrap_ttl_s <= (rule.wrapping_max_s or wrap_ttl_s)
