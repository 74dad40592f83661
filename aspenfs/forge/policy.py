"""Who may read and write a repository, and who may change which ref how.

People are named as on the hosts: `alice`, `@developers` for a group, a number, or `*` for everybody. root may
do everything but what a rule forbids to all (`fast_forward`).
"""

import fnmatch
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any, Final

import msgpack

from aspenfs import errors
from aspenfs.forge.ports import Who

RULES_MAX: Final = 100
PEOPLE_MAX: Final = 200


def allows(people: Iterable[str], who: Who) -> bool:
    return not who.uid or not who.names.isdisjoint(people)


@dataclass(frozen=True, slots=True)
class Rule:
    """For refs that `refs` matches, as a shell does: `who` may change them (empty: all who may write), and
    with `fast_forward` only so that nothing of their history is lost."""

    refs: str
    who: tuple[str, ...] = ()
    fast_forward: bool = False

    def matches(self, name: bytes) -> bool:
        return fnmatch.fnmatchcase(name.decode(errors="surrogateescape"), self.refs)


@dataclass(frozen=True, slots=True)
class Settings:
    name: str
    description: str = ""
    readers: tuple[str, ...] = ("*",)
    writers: tuple[str, ...] = ()
    rules: tuple[Rule, ...] = ()
    created_ns: int = 0
    fsck: str = "hashes"  # how strictly new objects are checked
    keep_unreachable_s: int = 14 * 24 * 3600
    deleted: bool = False  # its objects are being removed

    def may_write(self, who: Who) -> bool:
        return allows(self.writers, who)

    def may_read(self, who: Who) -> bool:
        return allows(self.readers, who) or self.may_write(who)

    def check_change(self, name: bytes, who: Who) -> bool:
        """Whether the change of a ref must be a fast-forward. NotPermitted."""
        if not self.may_write(who):
            raise errors.NotPermitted(f"{self.name}: {people(who)} may not write")
        must = False
        for rule in self.rules:
            if rule.matches(name):
                if rule.who and not allows(rule.who, who):
                    shown = name.decode(errors="replace")
                    raise errors.NotPermitted(f"{self.name}: {people(who)} may not change {shown}")
                must = must or rule.fast_forward
        return must


def pack_settings(settings: Settings) -> bytes:
    """As a row: a msgpack map."""
    value: bytes = msgpack.packb(asdict(settings))
    return value


def read_settings(value: bytes) -> Settings:
    """What a newer release has added is left out."""
    given = msgpack.unpackb(value)
    known = {one.name: given[one.name] for one in fields(Settings) if one.name in given}
    known.update({name: tuple(known[name]) for name in ("readers", "writers") if name in known})
    known["rules"] = tuple(
        Rule(rule["refs"], tuple(rule["who"]), rule["fast_forward"]) for rule in known.get("rules", ())
    )
    return Settings(**known)


def people(who: Who) -> str:
    """A user in a message."""
    names = sorted(
        name for name in who.names if name != "*" and not name.startswith("@") and not name.isdigit()
    )
    return names[0] if names else f"uid {who.uid}"


def read_rules(given: Sequence[Mapping[str, Any]]) -> tuple[Rule, ...]:
    """InvalidArgument names the field."""
    if len(given) > RULES_MAX:
        raise errors.InvalidArgument(f"rules: {RULES_MAX} at most")
    rules = []
    for number, rule in enumerate(given, 1):
        unknown = rule.keys() - {"refs", "who", "fast_forward"}
        if unknown:
            raise errors.InvalidArgument(f"rule {number}: no field is called {min(unknown)!r}")
        refs, fast_forward = rule.get("refs"), rule.get("fast_forward", False)
        if not isinstance(refs, str) or not refs:
            raise errors.InvalidArgument(f"rule {number}: refs: a pattern such as refs/heads/main")
        if not isinstance(fast_forward, bool):
            raise errors.InvalidArgument(f"rule {number}: fast_forward: true or false")
        rules.append(Rule(refs, read_people(f"rule {number}: who", rule.get("who", ())), fast_forward))
    return tuple(rules)


def read_people(where: str, given: Any) -> tuple[str, ...]:
    if not isinstance(given, (list, tuple)) or len(given) > PEOPLE_MAX:
        raise errors.InvalidArgument(f"{where}: a list of {PEOPLE_MAX} names at most")
    for name in given:
        if not isinstance(name, str) or not name.strip("@") or any(mark in name for mark in " \0\n/:,"):
            raise errors.InvalidArgument(f"{where}: {name!r} is no user, @group or *")
    return tuple(given)
