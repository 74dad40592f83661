"""Turns the parsed text of a policy (`hcl.py`) into rules, one for each `path` block.

Unknown keywords are refused: if one were ignored, a rule might allow more than its author intended.
"""

import json
import re
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.policies import hcl
from aspenfs.features.access.core.policies.hcl import HclBody, HclItem, Value, refuse

CAPABILITIES: Final = {
    word: 1 << bit
    for bit, word in enumerate(("create", "read", "update", "patch", "delete", "list", "sudo", "deny"))
}
DENY: Final = CAPABILITIES["deny"]
SUDO: Final = CAPABILITIES["sudo"]
_LEGACY: Final = {  # `policy = "write"`, from before there were capabilities
    "deny": ("deny",),
    "read": ("read", "list"),
    "write": ("create", "read", "update", "delete", "list"),
    "sudo": ("create", "read", "update", "delete", "list", "sudo"),
}
_TEMPLATE: Final = re.compile(r"\{\{\s*(.*?)\s*\}\}", re.DOTALL)
_BARE_CR: Final = re.compile(r"\r(?!\n)")
_NAME = "identity.entity.name"
_ID = "identity.entity.id"
WITHHELD: Final = "withheld:"  # before a template, among a caller's values (`identity/reused_names.py`)
_KNOWN: Final = re.compile(
    r"identity\.(entity|entity\.aliases\.[^.]+|groups\.(ids|names)\..+?)\.(id|name|metadata\..+)"
    r"|identity\.entity\.aliases\.[^.]+\.custom_metadata\..+"
)
_NO_VALUES: Final[Mapping[str, str]] = {}

# By a parameter's name in lower case: its values as `shown` gives them, or () for any value.
Parameters = Mapping[str, Sequence[str]]


@dataclass(frozen=True, slots=True, kw_only=True)
class AclRule:
    """The permissions that one policy gives on one path pattern.

    `path` ends with '*' if it is a prefix, and a segment '+' matches any one segment. `allows` holds bits of
    CAPABILITIES; it is exactly DENY if the rule denies. A rule that `is_additive` hides no other rule, and
    holds nowhere under a `deny`.
    """

    path: str
    allows: int
    allowed: Parameters = field(default_factory=dict)
    denied: Parameters = field(default_factory=dict)
    required: Sequence[str] = ()
    wrapping_min_s: int = 0
    wrapping_max_s: int = 0
    is_additive: bool = False

    @property
    def has_conditions(self) -> bool:
        return bool(
            self.required or self.denied or self.allowed or self.wrapping_min_s or self.wrapping_max_s
        )


def read(text: str) -> list[AclRule]:
    """Parses the text of a policy into its rules. Raises InvalidArgument, which names the line."""
    return [_rule(path, body, line) for path, body, line in _paths(hcl.parse(text))]


def decoded(policy: str) -> str:
    """Returns the text of a policy, decoding it if it was sent in base64.

    A plain policy cannot be mistaken for that, since base64 has no braces.
    """
    with suppress(ValueError):
        return fields.from_base64(policy).decode() or policy
    return policy


def as_formerly_read(text: str) -> str:
    """Returns a policy as release 0.2.0 reads it, where a comment does not end at a bare CR."""
    return _BARE_CR.sub(" ", text)


def shown(value: object) -> str:
    """Returns a parameter's value as text for comparison. As for engines, 1 equals "1", and true "true"."""
    return value if isinstance(value, str) else json.dumps(value, sort_keys=True, default=str)


def unknown_templates(text: str) -> Sequence[str]:
    return [template for template in _TEMPLATE.findall(text) if not _KNOWN.fullmatch(template)]


def value_of(template: str, entity: str, values: Mapping[str, str]) -> str:
    """Returns a template's value for a caller with the name `entity` and `Person.values`; "" if it has none.

    Without an entity, the name is also the id.
    """
    is_name = template == _NAME or (template == _ID and _ID not in values)
    if WITHHELD + (_NAME if is_name else template) in values:
        return ""
    return entity if is_name else values.get(template, "")


def resolve(path: str, entity: str, values: Mapping[str, str] = _NO_VALUES) -> str | None:
    """Returns `path` with a caller's values substituted for its templates.

    Returns None if a value is missing, or would be more than literal text within one segment.
    """
    if "{{" not in path:
        return path
    replacements = {template: value_of(template, entity, values) for template in _TEMPLATE.findall(path)}
    if any(value in ("", "+", ".", "..") or "/" in value or "*" in value for value in replacements.values()):
        return None
    return _TEMPLATE.sub(lambda match: replacements[match[1]], path)


def paths_for(rule: AclRule, entity: str, values: Mapping[str, str]) -> Sequence[str]:
    """Returns the paths to which a rule applies for a caller: one, or none if a template has no value.

    Nobody escapes a `deny` by choosing a value that `resolve` refuses: it then applies for every value.
    """
    if rule.allows & DENY:
        values = {template: text for template, text in values.items() if not template.startswith(WITHHELD)}
    if (path := resolve(rule.path, entity, values)) is not None:
        return (path,)
    templates = _TEMPLATE.findall(rule.path)
    if not rule.allows & DENY or not all(value_of(template, entity, values) for template in templates):
        return ()
    # For a/{{name}}/b that is a/+/b, and also a/*, since the value may have several segments.
    # NUL marks the places of the templates. Their segments become `+`, or `*` at the end of a prefix.
    parts = _TEMPLATE.sub("\0", rule.path).split("/")
    widened = "/".join(("*" if part[-1] == "*" else "+") if "\0" in part else part for part in parts)
    return widened, rule.path.partition("{{")[0] + "*"


def _paths(document: HclBody) -> Iterator[tuple[str, HclBody, int]]:
    for item in document.items:
        match item:
            case HclItem(("path", path), HclBody() as body, line):
                yield path, body, line
            case HclItem(("path",), value, line):  # JSON
                for body in _bodies(value, line, "path"):
                    for inner in body.items:
                        for rule in _bodies(inner.value, inner.line, inner.keys[0]):
                            yield inner.keys[0], rule, inner.line
            case HclItem(("name",), str(), _):
                pass  # a policy is named by the path that it is written to
            case HclItem(keys, _, line):
                refuse(line, f'{keys[0]} is unknown; a policy consists of path "…" {{ … }}')


def _bodies(value: Value, line: int, name: str) -> list[HclBody]:
    values = value if isinstance(value, list) else [value]
    bodies = [body for body in values if isinstance(body, HclBody)]
    if len(bodies) != len(values):
        refuse(line, f'{name} needs a block, as in path "secret/*" {{ capabilities = ["read"] }}')
    return bodies


def _rule(path: str, body: HclBody, line: int) -> AclRule:
    said: dict[str, HclItem] = {}  # the block's settings, by keyword
    for item in body.items:
        word = item.keys[0]
        if word not in _WORDS:
            refuse(item.line, f"{word} is unknown; expected one of {', '.join(_WORDS)}")
        if len(item.keys) > 1:
            refuse(item.line, f"unexpected {item.keys[1]} after {word}")
        if word in said:
            refuse(item.line, f"{word} appears twice")
        said[word] = item
    shortest, longest = (_seconds(said.get(f"{end}_wrapping_ttl")) for end in ("min", "max"))
    if longest and longest < shortest:
        refuse(line, "max_wrapping_ttl is less than min_wrapping_ttl")
    return AclRule(
        path=_checked_path(path, line),
        allows=_allows(said),
        allowed=_parameters(said.get("allowed_parameters")),
        denied=_parameters(said.get("denied_parameters")),
        required=tuple(word.lower() for word in _texts(said.get("required_parameters"))),
        wrapping_min_s=shortest,
        wrapping_max_s=longest,
        is_additive=_is_additive(said),
    )


def _is_additive(said: Mapping[str, HclItem]) -> bool:
    item = said.get("additive")
    if item is None:
        return False
    if item.value is not True:
        refuse(item.line, "additive can only be true; leave it out otherwise")
    if _allows(said) & DENY:
        refuse(item.line, "an additive rule cannot deny")
    return True


_WORDS: Final = (
    "capabilities", "policy", "allowed_parameters", "denied_parameters", "required_parameters",
    "min_wrapping_ttl", "max_wrapping_ttl", "comment", "additive",
)  # fmt: skip


def _checked_path(path: str, line: int) -> str:
    path = path.removeprefix("/")
    for character in path:
        if unicodedata.category(character) in ("Cc", "Cf", "Zl", "Zp") or character == "\xa0":
            refuse(line, f"the path has an invisible character, U+{ord(character):04X}")
    for template in _TEMPLATE.findall(path):
        if not _KNOWN.fullmatch(template):
            refuse(
                line,
                f"{{{{{template}}}}} is unknown; the supported templates are {_NAME}, {_ID} and those for "
                "metadata, aliases and groups",
            )
    if "{{" in _TEMPLATE.sub("", path):
        refuse(line, "a template opens with {{ but has no closing }}")
    if not path:
        refuse(line, "the path is empty")
    if "*" in path[:-1]:
        refuse(line, f"{path}: * is only allowed at the end; + matches one segment")
    if path.endswith("+*"):
        refuse(line, f"{path}: +* is not allowed; write +/*")
    return path


def _allows(said: Mapping[str, HclItem]) -> int:
    words = [(word, said["capabilities"].line) for word in _texts(said.get("capabilities"))]
    if (legacy := said.get("policy")) is not None:
        if not isinstance(legacy.value, str) or legacy.value not in _LEGACY:
            refuse(
                legacy.line, f"policy must be one of {', '.join(_LEGACY)}; newer policies have capabilities"
            )
        words += [(word, legacy.line) for word in _LEGACY[legacy.value]]
    allows = 0
    for word, line in words:
        if word not in CAPABILITIES:
            refuse(line, f"{word} is not a capability; expected one of {', '.join(CAPABILITIES)}")
        allows |= CAPABILITIES[word]
    return DENY if allows & DENY else allows


def _texts(item: HclItem | None) -> list[str]:
    if item is None:
        return []
    values = item.value if isinstance(item.value, list) else [item.value]
    texts = [value for value in values if isinstance(value, str)]
    if len(texts) != len(values):
        refuse(item.line, f'{item.keys[0]} must be a list of strings, such as ["read"]')
    return texts


def _parameters(item: HclItem | None) -> Parameters:
    if item is None:
        return {}
    parameters: dict[str, tuple[str, ...]] = {}
    for body in _bodies(item.value, item.line, item.keys[0]):
        for name in body.items:
            if not isinstance(name.value, list):
                refuse(name.line, f"{name.keys[0]} must be a list of values; [] matches any")
            parameters[name.keys[0].lower()] = tuple(shown(_plain(value)) for value in name.value)
    return parameters


def _plain(value: Value) -> object:
    """Converts a parsed HCL value to plain dicts, lists and scalars."""
    if isinstance(value, HclBody):
        return {item.keys[0]: _plain(item.value) for item in value.items}
    return [_plain(item) for item in value] if isinstance(value, list) else value


def _seconds(item: HclItem | None) -> int:
    if item is None:
        return 0
    try:
        return fields.duration_s({item.keys[0]: item.value}, item.keys[0])
    except errors.InvalidArgument as error:
        refuse(item.line, str(error))
