"""Selects the values of a file that SOPS encrypts, by the keys on their path or by the comments before them.

The regular expressions are written for Go (RE2). They come from the file, so each match is limited to
`_MATCH_S`.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final

import regex

from aspenfs import errors

DEFAULT_SUFFIX: Final = "_unencrypted"
RULES: Final = (
    "unencrypted_suffix",
    "encrypted_suffix",
    "unencrypted_regex",
    "encrypted_regex",
    "unencrypted_comment_regex",
    "encrypted_comment_regex",
)
_PATTERN_CHARS_MAX: Final = 4096
_MATCH_S: Final = 0.05


@dataclass(frozen=True, slots=True)
class EncryptionRule:
    """One of `RULES` with its suffix or regex. With `mac_only_encrypted`, the MAC omits the unencrypted
    values.
    """

    rule: str = "unencrypted_suffix"
    pattern: str = DEFAULT_SUFFIX
    mac_only_encrypted: bool = False

    @classmethod
    def of(cls, data: Mapping[str, Any]) -> EncryptionRule:
        """Parses the rule in a file's metadata or in a creation rule. Raises InvalidArgument if there are
        several.
        """
        chosen = [(name, data[name]) for name in RULES if data.get(name)]
        if len(chosen) > 1:
            raise errors.InvalidArgument(f"{chosen[0][0]} and {chosen[1][0]} cannot be combined")
        rule, pattern = chosen[0] if chosen else (RULES[0], DEFAULT_SUFFIX)
        if not isinstance(pattern, str) or len(pattern) > _PATTERN_CHARS_MAX:
            raise errors.InvalidArgument(
                f"{rule}: must be a string of at most {_PATTERN_CHARS_MAX} characters"
            )
        if rule.endswith("regex"):
            _compiled(rule, pattern)
        return cls(rule, pattern, data.get("mac_only_encrypted") in (True, "true"))

    def metadata(self) -> dict[str, Any]:
        """Returns the rule as the fields that are written to the `sops` section."""
        return {self.rule: self.pattern} | ({"mac_only_encrypted": True} if self.mac_only_encrypted else {})

    def encrypts(self, keys: Sequence[str], above: Iterable[str], comment: str | None = None) -> bool:
        """Returns whether to encrypt the value at the path `keys`, to which the comments `above` apply.

        To decide about a comment, pass its text as `comment`. A comment is not encrypted merely because it
        matches `encrypted_comment_regex` itself.
        """
        match self.rule:
            case "unencrypted_suffix":
                return not any(key.endswith(self.pattern) for key in keys)
            case "encrypted_suffix":
                return any(key.endswith(self.pattern) for key in keys)
            case "unencrypted_regex":
                return not self._matches(keys)
            case "encrypted_regex":
                return self._matches(keys)
            case "unencrypted_comment_regex":
                return not self._matches(above if comment is None else [*above, comment])
        return self._matches(above)

    def _matches(self, texts: Iterable[str]) -> bool:
        return any(matches(self.rule, self.pattern, text) for text in texts)


@lru_cache(maxsize=64)
def _compiled(rule: str, pattern: str) -> Any:
    try:
        return regex.compile(pattern)
    except (regex.error, RecursionError) as error:
        raise errors.InvalidArgument(f"{rule}: invalid regular expression: {error}") from None


@lru_cache(maxsize=4096)
def matches(rule: str, pattern: str, text: str) -> bool:
    """Returns whether `pattern` matches anywhere in `text`. `rule` names the setting in error messages."""
    try:
        return _compiled(rule, pattern).search(text, timeout=_MATCH_S) is not None
    except TimeoutError:
        raise errors.InvalidArgument(
            f"{rule}: the regular expression takes too long to match (limit {_MATCH_S * 1000:.0f} ms)"
        ) from None
