"""The syntax of names in certificates: host names, wildcards, IDNs as A-labels, and glob patterns.

Which names a role permits is decided in `role_checks.py`.
"""

import re
from typing import Final

import idna

from aspenfs import errors

HOSTNAME_CHARS_MAX: Final = 253  # RFC 1035 §2.3.4, without the final dot
_LABEL: Final = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?")
# RFC 6125 §6.4.3: one wildcard, in the leftmost label, alone or with a part of the label.
_WILD_LABEL: Final = re.compile(r"(?:[A-Za-z0-9][A-Za-z0-9-]{0,61})?\*(?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?")


def ascii_name(name: str) -> str:
    """Converts an internationalized name to A-labels (RFC 5891). Raises InvalidArgument if it is not a valid
    IDN.
    """
    if name.isascii():
        return name
    wildcard, rest = ("*.", name[2:]) if name.startswith("*.") else ("", name)
    try:
        if len(rest) > HOSTNAME_CHARS_MAX:
            raise idna.IDNAError("too long")
        return wildcard + idna.encode(rest, uts46=True, std3_rules=True).decode()
    except idna.IDNAError as error:
        raise errors.InvalidArgument(f"{for_message(name)} is not a host name: {error}") from None


def is_hostname(name: str) -> bool:
    """Returns whether `name` is a valid host name without a wildcard. One trailing dot is allowed."""
    bare = name.removesuffix(".")
    return len(bare) <= HOSTNAME_CHARS_MAX and all(_LABEL.fullmatch(label) for label in bare.split("."))


def is_wildcard(name: str) -> bool:
    """Returns whether `name` is a valid wildcard name, such as `*.example.com` or `b*z.example.com`."""
    first, _, rest = name.partition(".")
    return _WILD_LABEL.fullmatch(first) is not None and len(first) <= 63 and is_hostname(rest)


def is_dns_name(name: str) -> bool:
    return is_hostname(name) or is_wildcard(name)


def glob(pattern: str, text: str) -> bool:
    """Whether `text` fits `pattern`, in which `*` stands for any characters and nothing else is special."""
    first, *middle = pattern.split("*")
    if not middle:
        return pattern == text
    last = middle.pop()
    if not text.startswith(first) or not text.endswith(last) or len(text) < len(first) + len(last):
        return False
    at = len(first)
    end = len(text) - len(last)
    for part in middle:
        at = text.find(part, at, end)
        if at < 0:
            return False
        at += len(part)
    return True


def for_message(text: str) -> str:
    """Makes `text` fit for an error message: escapes unprintable characters and cuts it to 120 characters."""
    quoted = ascii(text) if not text.isprintable() else text
    return quoted if len(quoted) <= 120 else quoted[:119] + "…"
