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
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.access.core.policies import hcl, rules
from aspenfs.access.core.policies.policy import Acl, AclPolicy
from aspenfs.access.core.policies.policy_store import NAME_BYTES_MAX
from aspenfs.access.core.policies.rules import CAPABILITIES, DENY, AclRule
from aspenfs.access.core.request import SecretsOperation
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
_ANY_PATH: Final = "{{any}}"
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
    def read(cls, text: str) -> "SourcePolicy":
        text = rules.as_formerly_read(text)  # as in Vault, a comment does not end at a bare CR
        try:
            parsed = rules.read(text)
        except errors.InvalidArgument as error:
            return cls(text, [AclRule(path=path, allows=DENY) for path, _ in _named_paths(text)], str(error))
        if any(rule.allows & DENY and "{{" in rule.path for rule in parsed):
            return cls(text, parsed, "it denies by a template whose value may be missing here")
        optional = [rule for rule in parsed if "{{" in rule.path and not rules.resolve(rule.path, "name")]
        if any(
            _restricts(template, rule) for template in optional for rule in parsed if "{{" not in rule.path
        ):
            return cls(text, parsed, "it narrows a rule by a template whose value may be missing here")
        return cls(text, parsed)

    def at_most(self) -> Sequence[AclRule]:
        """Returns an upper bound of the policy's rights: its rules, or for a refused policy, read on
        everything but its denied paths.
        """
        if not self.refusal:
            return self.rules
        denied = [path for path, block in _named_paths(self.text) if _says_deny(block)]
        paths = [path if _is_exact(path) else _literal(path) + "*" for path in denied]
        return [*_READS_ALL.rules, *(AclRule(path=path, allows=DENY) for path in paths)]

    @classmethod
    def unread(cls, refusal: str) -> "SourcePolicy":
        return cls("", [AclRule(path=_ANY_PATH, allows=DENY)], refusal)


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
        self._pairs = [
            [
                (Acl([AclPolicy("", source_rules), *more]), Acl([AclPolicy("", local_rules), *more]))
                for more in ([], [_READS_ALL])
            ]
            for source_rules, local_rules in (
                (theirs[name].at_most(), self._ours.get(name, ())) for name in self._kept
            )
        ]
        self._each_here = (
            [Acl([AclPolicy("", local_rules)]) for local_rules in self._ours.values()] if self._pairs else []
        )

    def _is_same(self, name: str) -> bool:
        return self._texts.get(name) == self._theirs[name].text

    def _is_taken(self, name: str) -> bool:
        return name in self._texts and not _is_stand_in(self._texts[name])

    # --- deciding ---

    def _decide(self) -> None:
        pending = {name: policy for name, policy in self._theirs.items() if not self._is_same(name)}
        wanted: list[str] = []
        for name, policy in pending.items():
            if name == DEFAULT:  # everybody here holds it, so it is never written
                self._kept[name] = self._default(policy)
            elif "/" in name or len(name.encode()) > NAME_BYTES_MAX:
                self._kept[name] = ImportResult(
                    FAILED, f"a name here has no / and {NAME_BYTES_MAX} bytes at most"
                )
            elif self._is_taken(name) and not self._overwrites:
                self._kept[name] = ImportResult(DIFFERS, "its text is another one here")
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
        lost = self._lost(name)
        for other in wanted:
            if other in self._withheld or other in self._kept:
                continue
            granted = self._theirs[other].rules
            if path := next(
                (lost_rule.path for lost_rule in lost for rule in granted if _restricts(lost_rule, rule)),
                None,
            ):
                self._withhold(other, f"the policy {name} restricts it at {path} there, but would not here")

    def _withhold(self, name: str, cause: str) -> None:
        """Plans a stand-in for a policy, unless that would replace a local policy or take rights from a local
        holder of the name.
        """
        if self._is_taken(name) or (name not in self._texts and name in self._holders()):
            self._kept[name] = ImportResult(FAILED, f"{cause}; nothing was changed under this name")
        else:
            self._withheld[name] = cause

    def _lost(self, name: str) -> Sequence[AclRule]:
        """Returns the rules of a source policy for which the local policy of that name has no equally strict
        rule.
        """
        local_rules = self._ours.get(name, ())
        return [
            rule
            for rule in self._theirs[name].rules
            if not (name == DEFAULT and _is_stock(rule))
            and not any(mine.path == rule.path and _is_as_strict(mine, rule) for mine in local_rules)
        ]

    def _default(self, policy: SourcePolicy) -> ImportResult:
        lost = self._lost(DEFAULT)
        there = {rule.path for rule in policy.rules}
        advice = "edit the policy `default` here"
        if any(rule.allows & DENY or _has_limits(rule) for rule in lost):
            return ImportResult(DIFFERS, f"it has restrictions that are missing here: {advice}")
        if lost:
            return ImportResult(LEFT_OUT, f"it has rules of its own, such as for {lost[0].path}: {advice}")
        if more := [
            rule.path for rule in self._ours.get(DEFAULT, ()) if _grants(rule) and rule.path not in there
        ]:
            return ImportResult(LEFT_OUT, f"it has a rule for {more[0]} here, and none there: {advice}")
        return ImportResult(UNCHANGED)

    def _misplaced(self, policy: SourcePolicy) -> str:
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
                name, ImportResult(OVERWRITTEN, "its text is another one here"), self._theirs[name].text
            )
        return PolicyStep(name, ImportResult(IMPORTED), self._theirs[name].text)

    def _stand_in(self, name: str) -> str:
        """Returns the text of a stand-in policy, which denies every path that the source policy `name`
        mentions.

        A path that is not known exactly is denied by its prefix. More specific rules of other policies would
        override that, so their paths are denied too.
        """
        others = [
            policy.rules for other, policy in self._theirs.items() if other != name and not policy.refusal
        ]
        others += [local_rules for other, local_rules in self._ours.items() if other != name]
        denied = set()
        for rule in self._theirs[name].rules:
            if _is_exact(rule.path):
                denied.add(rule.path)
                continue
            prefix = _literal(rule.path) + "*"
            denied.add(prefix)
            denied.update(
                other.path
                for other_rules in others
                for other in other_rules
                if _grants(other) and not _is_outranked(other.path, prefix) and _overlap(other.path, prefix)
            )
        body = "".join(_deny(path) for path in sorted(denied))
        return f"{_STAND_IN}{_checksum(body)}\n{body}"

    def exposing_policy(self, path: str) -> str:
        """Returns the name of a policy whose local text would allow reading `path` although the source's text
        does not; else "".
        """

        def gains(there: Acl, here: Acl) -> bool:
            return here.allows(SecretsOperation.READ, path) and not there.allows(SecretsOperation.READ, path)

        for name, (alone, with_others) in zip(self._kept, self._pairs, strict=True):
            if gains(*alone) or (
                gains(*with_others)
                and any(acl.allows(SecretsOperation.READ, path) for acl in self._each_here)
            ):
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
    per_item = [[(item.keys[1], item.value)] if item.keys[1:] else inside(item.value) for item in items]
    return [(path.removeprefix("/"), block) for blocks in per_item for path, block in blocks]


def _says_deny(value: hcl.Value) -> bool:
    if isinstance(value, hcl.HclBody):
        return any(_says_deny(item.value) for item in value.items)
    return any(map(_says_deny, value)) if isinstance(value, list) else value == "deny"


# --- rules and their paths ---


def _grants(rule: AclRule) -> bool:
    return bool(rule.allows) and not rule.allows & DENY


def _has_limits(rule: AclRule) -> bool:
    return rule != AclRule(path=rule.path, allows=rule.allows)


def _is_stock(rule: AclRule) -> bool:
    return _grants(rule) and not _has_limits(rule) and _STOCK.fullmatch(rule.path) is not None


def _is_as_strict(mine: AclRule, rule: AclRule) -> bool:
    if mine.allows & DENY or rule.allows & DENY:
        return bool(mine.allows & DENY)
    return not mine.allows & ~rule.allows and (
        not _has_limits(rule) or replace(mine, allows=rule.allows) == rule
    )


def _restricts(rule: AclRule, other: AclRule) -> bool:
    """Whether a holder of the rule `other` can lose a right by also holding `rule`."""
    if not _grants(other):
        return False
    is_strict = rule.allows & DENY or _has_limits(rule)
    if not is_strict and (rule.path == other.path or not other.allows & ~rule.allows):
        return False
    # A listing has two paths, with and without '/', so the less specific rule may count too.
    takes_listing = other.allows & ~rule.allows & CAPABILITIES["list"]
    if not _overlap(rule.path, other.path):
        return False
    return bool(takes_listing) or not (_is_exact(rule.path) and _is_outranked(rule.path, other.path))


def _is_outranked(path: str, other: str) -> bool:
    """Whether `other` always takes precedence where both patterns match, because `path` has a wildcard
    further left.
    """
    first = re.search(r"(?<![^/])\+(?![^/])|\*$", path)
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
    return any(_meet(a.split("/"), b.split("/")) for a in _forms(one) for b in _forms(other))


def _forms(path: str) -> set[str]:
    if "{{" in path or "*" in path[:-1]:
        path = _literal(path) + "*"
    return {path, path.rpartition("/")[0] if path.endswith(_BELOW) else path}


def _meet(one: Sequence[str], other: Sequence[str]) -> bool:
    for a, b in zip(one, other, strict=False):
        if a.endswith("*") or b.endswith("*"):
            begins = any(
                x.endswith("*") and y.removesuffix("*").startswith(x[:-1]) for x, y in ((a, b), (b, a))
            )
            return begins or "+" in (a, b)
        if a != b and "+" not in (a, b):
            return False
    return len(one) == len(other)
