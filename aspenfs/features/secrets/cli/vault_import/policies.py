"""Decides which policies `aspen secrets import` may write, so that nobody gains rights by the import.

A token holds several policies, and only the most specific rule for a path applies. So omitting a rule, be it
a deny, a narrower rule or a limit on parameters, widens the other policies. Therefore:

- A policy that cannot be imported is replaced by a *stand-in*, which denies all paths that it names.
- If its name is taken or cannot be stored, the policies that it restricts in the source are not imported
  either.
- Nor is a policy that grants rights on a path with another meaning in aspenfs.

This module sends no requests; `command.py` reads and writes the policies.
"""

import hashlib
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import product
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core.policies import hcl, rules
from aspenfs.features.access.core.policies.policy import Acl, AclPolicy
from aspenfs.features.access.core.policies.policy_store import NAME_BYTES_MAX
from aspenfs.features.access.core.policies.rules import CAPABILITIES, DENY, AclRule
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.secrets.cli.vault_import.importer import (
    DIFFERS,
    FAILED,
    IMPORTED,
    LEFT_OUT,
    OVERWRITTEN,
    UNCHANGED,
    ImportResult,
)

DEFAULT: Final = "default"
_STAND_IN: Final = "# A stand-in by `aspen secrets import`: replace it by the real policy. Checksum: "
_ONLY_HERE: Final = ("keys/", "auth/unix/", "sys/openers", "sys/root-key")  # paths that Vault lacks
_STOCK: Final = re.compile(  # the paths of the policy `default` as Vault ships it
    r"auth/token/(lookup|renew|revoke)-self|cubbyhole/\*|identity/(entity/(id|name)|oidc/provider)/.*"
    r"|sys/(capabilities-self|internal/ui/.*|renew|leases/(renew|lookup)|wrapping/.*|tools/.*|control-group/.*)"
)
_ENTITY_BY_ID: Final = re.compile(r"identity/entity/id/\w")
_ANY_PATH: Final = "{{any}}"  # a template at the start of a path, which could therefore be any path
_FIRST_WILDCARD: Final = re.compile(r"(?<![^/])\+(?![^/])|\*$")  # a + that is a whole segment, or a final *
_BELOW: Final = ("/", "/*", "/+")  # ends of paths that match the listing of their directory
_READS_ALL: Final = AclPolicy("", [AclRule(path="*", allows=CAPABILITIES["read"])])


class PolicyStep(NamedTuple):
    """The outcome for one policy, and the `text` to write for it; None if nothing is to be written."""

    name: str
    result: ImportResult
    text: str | None = None


class SourcePolicy(NamedTuple):
    """A policy read from the source.

    `refusal` is the reason why it cannot be imported, if any. If it could not be parsed, `rules` deny every
    path that it may name.
    """

    text: str
    rules: Sequence[AclRule]
    refusal: str = ""

    @classmethod
    def read(cls, text: str) -> SourcePolicy:
        text = rules.as_formerly_read(text)  # as in Vault, a comment does not end at a bare CR
        try:
            parsed = rules.read(text)
        except errors.InvalidArgument as error:
            return cls(text, [AclRule(path=path, allows=DENY) for path, _ in _named_paths(text)], str(error))
        if any(rule.allows & DENY and "{{" in rule.path for rule in parsed):
            return cls(text, parsed, "it denies by a template whose value may be missing here")
        if any(rule.allows & DENY and _ENTITY_BY_ID.match(rule.path) for rule in parsed):
            any_entity = AclRule(path="identity/entity/id/*", allows=DENY)
            return cls(text, [*parsed, any_entity], "it denies an entity by its id, which differs here")
        optional = [rule for rule in parsed if "{{" in rule.path and not rules.resolve(rule.path, "name")]
        plain = [rule for rule in parsed if "{{" not in rule.path]
        if any(_restricts(template, rule) for template, rule in product(optional, plain)):
            return cls(text, parsed, "it narrows a rule by a template whose value may be missing here")
        return cls(text, parsed)

    def at_most(self) -> Sequence[AclRule]:
        """Returns an upper bound of what the policy lets its holders read.

        That is its rules. For a refused policy, it is everything but the paths that it denies.
        """
        if not self.refusal:
            return self.rules
        denied = [path for path, block in _named_paths(self.text) if _says_deny(block)]
        paths = [path if _is_exact(path) else _literal(path) + "*" for path in denied]
        return [*_READS_ALL.rules, *(AclRule(path=path, allows=DENY) for path in paths)]

    @classmethod
    def unread(cls, refusal: str) -> SourcePolicy:
        """Returns a policy whose text is unknown, so that it may deny any path."""
        return cls("", [AclRule(path=_ANY_PATH, allows=DENY)], refusal)


class _Comparison(NamedTuple):
    """The rights that one policy name gives in the source and in this cluster."""

    there: Acl
    here: Acl

    def gains_read(self, path: str) -> bool:
        read = SecretsOperation.READ
        return self.here.allows(read, path) and not self.there.allows(read, path)


class PolicyPlan:
    """Decides for each policy of the source whether to import it, skip it or write a stand-in.

    `ours` holds the texts of the local policies. `holders` returns a local holder for each policy name in
    use. `unlike` maps the mount paths that have another meaning locally to the reason.
    """

    def __init__(
        self,
        theirs: Mapping[str, SourcePolicy],
        ours: Mapping[str, str],
        holders: Callable[[], Mapping[str, str]],
        unlike: Mapping[str, str],
        *,
        overwrites: bool,
        is_from_aspenfs: bool = False,
    ) -> None:
        self._theirs = theirs
        self._texts = ours
        self._holders = holders
        self._unlike = unlike
        self._overwrites = overwrites
        self._only_here = () if is_from_aspenfs else _ONLY_HERE
        self._ours = {name: _rules_here(text) for name, text in ours.items()}
        self._kept: dict[str, ImportResult] = {}  # local policies that differ and stay unchanged
        self._withheld: dict[str, str] = {}  # those that get a stand-in, with the cause
        self._decide()
        # For `exposing_policy`: each kept policy as its holder's only one, and beside one that reads all.
        self._alone = {name: self._compare(name) for name in self._kept}
        self._beside_reader = {name: self._compare(name, _READS_ALL) for name in self._kept}
        self._local_acls = []
        if self._kept:
            self._local_acls = [Acl([AclPolicy("", local_rules)]) for local_rules in self._ours.values()]

    def _compare(self, name: str, *others: AclPolicy) -> _Comparison:
        there = AclPolicy("", self._theirs[name].at_most())
        here = AclPolicy("", self._ours.get(name, ()))
        return _Comparison(Acl([there, *others]), Acl([here, *others]))

    def _is_same(self, name: str) -> bool:
        return self._texts.get(name) == self._theirs[name].text

    def _is_taken(self, name: str) -> bool:
        """Whether a local policy has this name. A stand-in of an earlier import does not count."""
        return name in self._texts and not _is_stand_in(self._texts[name])

    # --- deciding ---

    def _decide(self) -> None:
        """Sorts the policies that differ into `_kept` and `_withheld`. The others are imported."""
        pending = {name: policy for name, policy in self._theirs.items() if not self._is_same(name)}
        wanted: list[str] = []
        for name, policy in pending.items():
            if name == DEFAULT:  # everybody here holds it, so it is never written
                self._kept[name] = self._default(policy)
            elif "/" in name or len(name.encode()) > NAME_BYTES_MAX:
                self._kept[name] = ImportResult(
                    FAILED,
                    f"a policy name must not contain / and must be at most {NAME_BYTES_MAX} bytes long",
                )
            elif self._is_taken(name) and not self._overwrites:
                self._kept[name] = ImportResult(DIFFERS, "its text differs from the source's")
            elif cause := policy.refusal or self._misplaced(policy):
                self._withhold(name, cause)
            elif not self._overwrites and (holder := self._holders().get(name)):
                self._kept[name] = ImportResult(DIFFERS, f"{holder} here would gain its rights")
            else:
                wanted.append(name)
        checked: set[str] = set()
        while unchecked := sorted(self._kept.keys() - checked):  # withholding may keep further ones
            for name in unchecked:
                checked.add(name)
                self._withhold_restricted(name, wanted)

    def _withhold_restricted(self, name: str, wanted: Sequence[str]) -> None:
        """Withholds each `wanted` policy that the policy `name` restricts there, but would not here."""
        lost = self._lost(name)
        for other in wanted:
            if other in self._withheld or other in self._kept:
                continue
            pairs = product(lost, self._theirs[other].rules)
            path = next((lost_rule.path for lost_rule, rule in pairs if _restricts(lost_rule, rule)), None)
            if path:
                self._withhold(
                    other, f"the policy {name} restricts it at {path} in the source, but would not here"
                )

    def _withhold(self, name: str, cause: str) -> None:
        """Plans a stand-in for a policy.

        It plans nothing if that would replace a local policy, or take rights from a local holder of the name.
        """
        if self._is_taken(name) or (name not in self._texts and name in self._holders()):
            self._kept[name] = ImportResult(FAILED, f"{cause}; nothing was changed under this name")
        else:
            self._withheld[name] = cause

    def _lost(self, name: str) -> Sequence[AclRule]:
        """Returns the rules of a source policy that the local one of that name lacks, or has less strict."""
        local_rules = self._ours.get(name, ())
        lost = []
        for rule in self._theirs[name].rules:
            if name == DEFAULT and _is_stock(rule):
                continue
            if not any(local.path == rule.path and _is_as_strict(local, rule) for local in local_rules):
                lost.append(rule)
        return lost

    def _default(self, policy: SourcePolicy) -> ImportResult:
        """Reports how the source's policy `default` differs from the local one."""
        lost = self._lost(DEFAULT)
        there = {rule.path for rule in policy.rules}
        advice = "edit the local policy `default`"
        if any(rule.allows & DENY or _has_limits(rule) for rule in lost):
            return ImportResult(DIFFERS, f"it has restrictions that are missing here: {advice}")
        if lost:
            return ImportResult(LEFT_OUT, f"it has rules of its own, such as for {lost[0].path}: {advice}")
        local_grants = filter(_grants, self._ours.get(DEFAULT, ()))
        if more := [rule.path for rule in local_grants if rule.path not in there]:
            return ImportResult(
                LEFT_OUT, f"it has a rule for {more[0]} here, and none in the source: {advice}"
            )
        return ImportResult(UNCHANGED)

    def _misplaced(self, policy: SourcePolicy) -> str:
        """Returns why a policy is withheld if it grants a path with another meaning here; else ""."""
        for rule in filter(_grants, policy.rules):
            for mount, cause in self._unlike.items():
                if _overlap(rule.path, f"{mount}/*"):
                    return f"it has rights on {mount}/, which {cause}"
            if rule.path.startswith(self._only_here):
                return f"it has rights on {rule.path}, which means something else here"
        return ""

    # --- the outcome ---

    def steps(self) -> Sequence[PolicyStep]:
        """Returns the steps in writing order. Policies that deny come first, in case the import is
        interrupted.
        """
        steps = [self._step(name) for name in self._theirs]
        steps.sort(key=lambda step: not self._denies(step.name))
        return [step for step in steps if (step.name, step.result.outcome) != (DEFAULT, UNCHANGED)]

    @cached_property
    def foreign(self) -> Sequence[str]:
        """The names of the policies that are not the source's after the steps, and are no stand-ins."""
        only_local = [name for name in self._texts if name not in self._theirs]
        return sorted({*only_local, *self._kept} - {DEFAULT})

    def restricts_others(self, name: str) -> bool:
        """Whether a holder of the source's policies can lose a right by also holding the policy `name`."""
        others = [rule for other, policy in self._theirs.items() if other != name for rule in policy.rules]
        its_rules = self._theirs[name].rules if name in self._theirs else ()
        return any(_restricts(rule, other) for rule in its_rules for other in others)

    def _denies(self, name: str) -> bool:
        return name in self._withheld or not all(map(_grants, self._theirs[name].rules))

    def _step(self, name: str) -> PolicyStep:
        if name in self._kept:
            return PolicyStep(name, self._kept[name])
        if name in self._withheld:
            text = self._stand_in(name)
            result = ImportResult(FAILED, f"{self._withheld[name]}; a stand-in denies its paths")
            return PolicyStep(name, result, text if text != self._texts.get(name) else None)
        if self._is_same(name):
            return PolicyStep(name, ImportResult(UNCHANGED))
        if self._is_taken(name):
            return PolicyStep(
                name, ImportResult(OVERWRITTEN, "its text differs from the source's"), self._theirs[name].text
            )
        return PolicyStep(name, ImportResult(IMPORTED), self._theirs[name].text)

    def _stand_in(self, name: str) -> str:
        """Returns the text of a stand-in policy, which denies every path that the source policy `name`
        mentions.

        A path that is not known exactly is denied by its prefix. More specific rules of other policies would
        override that, so their paths are denied too.
        """
        other_rules: list[AclRule] = []
        for other, policy in self._theirs.items():
            if other != name and not policy.refusal:
                other_rules += policy.rules
        for other, local_rules in self._ours.items():
            if other != name:
                other_rules += local_rules
        granted_paths = [rule.path for rule in other_rules if _grants(rule)]
        denied = set()
        for rule in self._theirs[name].rules:
            if _is_exact(rule.path):
                denied.add(rule.path)
                continue
            prefix = _literal(rule.path) + "*"
            denied.add(prefix)
            for path in granted_paths:
                if not _is_outranked(path, prefix) and _overlap(path, prefix):
                    denied.add(path)
        body = "".join(_deny(path) for path in sorted(denied))
        return f"{_STAND_IN}{_checksum(body)}\n{body}"

    def exposing_policy(self, path: str) -> str:
        """Returns a policy whose local text would let somebody read `path` who cannot there; else ""."""
        for name in self._kept:
            if self._alone[name].gains_read(path):
                return name
            # A deny that is missing here matters only if some other local policy allows the read.
            lacks_deny = self._beside_reader[name].gains_read(path)
            if lacks_deny and any(acl.allows(SecretsOperation.READ, path) for acl in self._local_acls):
                return name
        return ""


def _rules_here(text: str) -> Sequence[AclRule]:
    try:
        return rules.read(text)
    except errors.InvalidArgument:  # release 0.2.0 has stored it
        return rules.read(rules.as_formerly_read(text))


def names_mount(text: str, mount: str) -> bool:
    """Whether the policy `text` has a rule whose path explicitly starts with `mount`."""
    return any(rule.path.startswith(f"{mount}/") for rule in _rules_here(text))


def reaches_by_wildcard(text: str, mount: str) -> bool:
    """Whether the policy `text` grants rights on `mount` through a wildcard, without naming it."""
    return any(
        _grants(rule) and not rule.path.startswith(f"{mount}/") and _overlap(rule.path, f"{mount}/*")
        for rule in _rules_here(text)
    )


# --- stand-ins ---


def _deny(path: str) -> str:
    return f'path {json.dumps(path, ensure_ascii=False)} {{ capabilities = ["deny"] }}\n'


def _checksum(body: str) -> str:
    return hashlib.sha256(body.encode()).hexdigest()[:16]


def _is_stand_in(text: str) -> bool:
    """Whether `text` is an unedited stand-in, according to its checksum. An edited one counts as an ordinary
    policy.
    """
    first, _, body = text.partition("\n")
    return first == _STAND_IN + _checksum(body)


def _named_paths(text: str) -> Sequence[tuple[str, hcl.Value]]:
    """Returns the paths and blocks of a policy whose rules are invalid. If it cannot be parsed, a template
    stands for all paths.
    """

    def inside(value: hcl.Value) -> Iterator[tuple[str, hcl.Value]]:
        for body in value if isinstance(value, list) else [value]:
            if isinstance(body, hcl.HclBody):
                yield from ((item.keys[0], item.value) for item in body.items)
            else:
                yield _ANY_PATH, None

    try:
        items = [item for item in hcl.parse(text).items if item.keys[0].lower() == "path"]
    except errors.InvalidArgument:
        return [(_ANY_PATH, None)]
    blocks: list[tuple[str, hcl.Value]] = []
    for item in items:
        if item.keys[1:]:  # path "a" { … }
            blocks.append((item.keys[1], item.value))
        else:  # "path": { "a": { … } }, as in JSON
            blocks += inside(item.value)
    return [(path.removeprefix("/"), block) for path, block in blocks]


def _says_deny(value: hcl.Value) -> bool:
    if isinstance(value, hcl.HclBody):
        return any(_says_deny(item.value) for item in value.items)
    return any(map(_says_deny, value)) if isinstance(value, list) else value == "deny"


# --- rules and their paths ---


def _grants(rule: AclRule) -> bool:
    return bool(rule.allows) and not rule.allows & DENY


def _has_limits(rule: AclRule) -> bool:
    """Whether a rule has more than a path and capabilities, such as `allowed_parameters`."""
    return rule != AclRule(path=rule.path, allows=rule.allows)


def _is_stock(rule: AclRule) -> bool:
    return _grants(rule) and not _has_limits(rule) and _STOCK.fullmatch(rule.path) is not None


def _is_as_strict(local: AclRule, rule: AclRule) -> bool:
    """Whether a local rule allows no more than the source's rule for the same path."""
    if local.allows & DENY or rule.allows & DENY:
        return bool(local.allows & DENY)
    if local.allows & ~rule.allows:
        return False
    return not _has_limits(rule) or replace(local, allows=rule.allows) == rule


def _restricts(rule: AclRule, other: AclRule) -> bool:
    """Whether a holder of the rule `other` can lose a right by also holding `rule`."""
    if not _grants(other):
        return False
    lacking = other.allows & ~rule.allows  # the capabilities that only `other` has
    is_strict = rule.allows & DENY or _has_limits(rule)
    # Plain rules for the same path add up.
    if not is_strict and (rule.path == other.path or not lacking):
        return False
    if not _overlap(rule.path, other.path):
        return False
    # A listing has two paths, with and without '/', so the less specific rule may count too.
    if lacking & CAPABILITIES["list"]:
        return True
    never_applies = _is_exact(rule.path) and _is_outranked(rule.path, other.path)
    return not never_applies


def _is_outranked(path: str, other: str) -> bool:
    """Whether `other` always takes precedence where both patterns match, because `path` has a wildcard
    further left.
    """
    first = _FIRST_WILDCARD.search(path)
    return first is not None and "{{" not in path[: first.start()] and first.start() < len(_literal(other))


def _is_exact(path: str) -> bool:
    """Whether `path` has no template and is valid in an aspenfs policy, with the same meaning."""
    try:
        return "{{" not in path and [rule.path for rule in rules.read(_deny(path))] == [path]
    except errors.InvalidArgument:
        return False


def _literal(path: str) -> str:
    """Returns the literal prefix of a rule's path, up to its first wildcard, template or unprintable
    character.
    """
    ends = (at for at, character in enumerate(path) if character in "{*+" or not character.isprintable())
    return path[: next(ends, len(path))]


def _overlap(one: str, other: str) -> bool:
    """Whether one request could match both patterns. A listing matches a directory's path with and without
    '/'.
    """
    start = _literal(one).rstrip("/")
    other_start = _literal(other).rstrip("/")
    if not start.startswith(other_start) and not other_start.startswith(start):
        return False
    pairs = product(_forms(one), _forms(other))
    return any(_meet(left.split("/"), right.split("/")) for left, right in pairs)


def _forms(path: str) -> set[str]:
    """Returns the patterns for what a rule's path may match: a/* gives a/* and a, the listing of a/."""
    if "{{" in path or "*" in path[:-1]:
        path = _literal(path) + "*"  # anything may follow the part that is certain
    if path.endswith(_BELOW):
        return {path, path.rpartition("/")[0]}
    return {path}


def _meet(one: Sequence[str], other: Sequence[str]) -> bool:
    """Whether some path matches two patterns, given as segments. + is any segment, and * any rest."""
    for left, right in zip(one, other, strict=False):
        has_plus = "+" in (left, right)
        if left.endswith("*") or right.endswith("*"):
            return has_plus or _glob_covers(left, right) or _glob_covers(right, left)
        if left != right and not has_plus:
            return False
    return len(one) == len(other)


def _glob_covers(glob: str, segment: str) -> bool:
    """Whether `glob` ends with *, and `segment` begins with the text before that."""
    return glob.endswith("*") and segment.removesuffix("*").startswith(glob[:-1])
