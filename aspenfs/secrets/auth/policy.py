"""Policies, after Vault's rules, and the question whether those of a caller allow a request.

Which rule counts for a path: the one that names it exactly; else, among those with wildcards that match, the
one whose first wildcard stands furthest to the right, then one without '*' at its end, then the one with
fewer '+', then the longer one. Only that rule counts. What several policies say of the same path is put
together, and `deny` wins.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.secrets.auth import parameters, rules
from aspenfs.secrets.auth.rules import CAPABILITIES, DENY, SUDO, Parameters, Rule
from aspenfs.secrets.request import JSON, NO_DATA, Operation

_BITS: Final = {operation: CAPABILITIES[operation.value] for operation in Operation}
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
class Policy:
    name: str
    rules: Sequence[Rule]

    @classmethod
    def parse(cls, name: str, text: str) -> "Policy":
        """HCL or JSON. InvalidArgument names policy, line and cause."""
        try:
            return cls(name, rules.read(text))
        except errors.InvalidArgument as error:
            raise errors.InvalidArgument(f"policy {name}: {error}") from None


ROOT_POLICY: Final = Policy("root", ())  # it may do everything


class _Place(NamedTuple):
    """Where a search for wildcards has come to: the segments before it matched."""

    named: dict[str, "_Place"]
    any: list["_Place"]  # behind '+': none or one
    prefixes: dict[str, Rule]  # how the next segment may begin, for rules that end with '*'
    lengths: list[int]  # of `prefixes`, the longest first
    ends: list[Rule]  # the rule that ends here: none or one


def _place() -> _Place:
    return _Place({}, [], {}, [], [])


class Acl:
    """What `policies` together allow to the caller `entity`, whose name templates take. Made once and asked
    often."""

    def __init__(self, policies: Iterable[Policy], entity: str = "") -> None:
        policies = tuple(policies)
        self.is_root = any(policy.name == "root" for policy in policies)
        self._wild = _place()
        self._ranks: dict[str, int] = {}
        merged: dict[str, Rule] = {}
        for policy in policies:
            for rule in policy.rules:
                path = rules.resolve(rule.path, entity)
                if path is not None:
                    merged[path] = (
                        _together(merged[path], rule) if path in merged else replace(rule, path=path)
                    )
        wild = [rule for rule in merged.values() if rule.path.endswith("*") or "+" in rule.path.split("/")]
        for rank, rule in enumerate(sorted(wild, key=_precedence)):
            self._ranks[rule.path] = rank
            self._insert(rule)
        self._exact = {path: rule for path, rule in merged.items() if path not in self._ranks}
        self._ways = [path.split("/") for path, rule in merged.items() if not rule.allows & DENY]

    def capabilities(self, path: str) -> Sequence[str]:
        """As `sys/capabilities` answers: ["root"], ["deny"], or words in order."""
        if self.is_root:
            return ["root"]
        rule = self._find(path, listing=path.endswith("/"))
        allows = rule.allows if rule is not None else 0
        return sorted(word for word, bit in CAPABILITIES.items() if allows & bit) or ["deny"]

    def check(
        self,
        operation: Operation,
        path: str,
        data: JSON | None = NO_DATA,
        *,
        sudo: bool = False,
        wrap_ttl_s: int = 0,
    ) -> None:
        """AccessDenied unless it is allowed. `sudo`: the path needs that capability besides. `data` None:
        the fields are not known yet, as when a file is opened, and the rules on parameters are skipped."""
        if not self.allows(operation, path, data, sudo=sudo, wrap_ttl_s=wrap_ttl_s):
            raise errors.AccessDenied(f"permission denied: no policy allows {operation.value} on {path}")

    def allows(
        self,
        operation: Operation,
        path: str,
        data: JSON | None = NO_DATA,
        *,
        sudo: bool = False,
        wrap_ttl_s: int = 0,
    ) -> bool:
        if self.is_root:
            return True
        rule = self._find(path, listing=operation is Operation.LIST)
        if rule is None or not rule.allows & _BITS[operation] or (sudo and not rule.allows & SUDO):
            return False
        if (rule.wrapping_min_s or rule.wrapping_max_s) and not _fits(rule, wrap_ttl_s):
            return False
        if data is None or not (rule.required or rule.denied or rule.allowed):
            return True
        return operation in (Operation.LIST, Operation.DELETE) or parameters.satisfy(data, rule)

    def has_capitals(self, path: str) -> bool:
        """Whether the rule that counts for `path` is itself written with capital letters."""
        rule = self._find(path, listing=False)
        return rule is not None and rule.path != rule.path.lower()

    def reaches(self, path: str) -> bool:
        """Whether a rule allows anything at `path` or below it: then one may pass through that directory."""
        segments = path.rstrip("/").split("/")
        return self.is_root or any(_leads(way, segments) for way in self._ways)

    def creates_below(self, path: str) -> bool:
        """Whether something may be created below `path`: then one may make that directory. Each rule for
        longer paths gives one path to try, since a more specific rule may overrule it there."""
        segments = path.split("/")
        rests = (way[len(segments) :] for way in self._ways if _leads(way, segments))
        return any(self.allows(Operation.CREATE, "/".join([path, *rest]), None) for rest in rests if rest)

    def _find(self, path: str, listing: bool) -> Rule | None:
        """The one rule that counts. Of a directory to be listed, the name counts with and without '/'."""
        if not listing:
            return self._exact.get(path) or self._match(path)
        bare = path.rstrip("/")
        rule = self._exact.get(bare + "/") or self._exact.get(bare)
        if rule is not None:
            return rule
        inner, outer = self._match(bare + "/"), self._match(bare)
        return inner if outer is None or (inner is not None and inner.allows & DENY) else outer

    def _insert(self, rule: Rule) -> None:
        *segments, last = rule.path.split("/")
        place = self._wild
        for segment in segments:
            place = _next(place, segment)
        if last.endswith("*"):
            place.prefixes[last[:-1]] = rule
            if len(last) - 1 not in place.lengths:
                place.lengths.append(len(last) - 1)
                place.lengths.sort(reverse=True)
        else:
            _next(place, last).ends.append(rule)

    def _match(self, path: str) -> Rule | None:
        places, found = [self._wild], []
        for segment in path.split("/"):
            onward = []
            for named, any_, prefixes, lengths, _ in places:
                for length in lengths:
                    rule = prefixes.get(segment[:length])
                    if rule is not None:
                        found.append(rule)
                        break
                if segment in named:
                    onward.append(named[segment])
                onward += any_
            places = onward
            if not places:
                break
        for place in places:
            found += place.ends
        return max(found, key=lambda rule: self._ranks[rule.path]) if found else None


def _leads(way: Sequence[str], segments: Sequence[str]) -> bool:
    """Whether what a rule names lies at the path of these segments or below it, or may."""
    for number, segment in enumerate(segments):
        if number == len(way):
            return False
        if way[number].endswith("*") and number == len(way) - 1:
            return segment.startswith(way[number][:-1])
        if way[number] not in ("+", segment):
            return False
    return True


def _next(place: _Place, segment: str) -> _Place:
    if segment != "+":
        return place.named.setdefault(segment, _place())
    if not place.any:
        place.any.append(_place())
    return place.any[0]


def _precedence(rule: Rule) -> tuple[int, bool, int, int, str]:
    """The greatest one counts."""
    segments = rule.path.split("/")
    bare = rule.path.removesuffix("*")
    plus = segments.count("+")
    first = sum(len(segment) + 1 for segment in segments[: segments.index("+")]) if plus else len(bare)
    return first, bare == rule.path, -plus, len(bare), bare


def _together(one: Rule, other: Rule) -> Rule:
    """What two policies say of the same path. As in Vault, a limit of one holds for both."""
    if (one.allows | other.allows) & DENY:
        return Rule(path=one.path, allows=DENY)
    return Rule(
        path=one.path,
        allows=one.allows | other.allows,
        allowed=_either(one.allowed, other.allowed),
        denied=_either(one.denied, other.denied),
        required=tuple(dict.fromkeys((*one.required, *other.required))),
        wrapping_min_s=_least(one.wrapping_min_s, other.wrapping_min_s),
        wrapping_max_s=_least(one.wrapping_max_s, other.wrapping_max_s),
    )


def _either(one: Parameters, other: Parameters) -> Parameters:
    values = dict(one)
    for name, more in other.items():
        known = values.get(name)
        values[name] = () if known is not None and not (known and more) else (*(known or ()), *more)
    return values


def _least(one: int, other: int) -> int:
    return min(one, other) if one and other else one or other


def _fits(rule: Rule, wrap_ttl_s: int) -> bool:
    return bool(wrap_ttl_s) and rule.wrapping_min_s <= wrap_ttl_s <= (rule.wrapping_max_s or wrap_ttl_s)
