"""Finds the name in the words that commands print for a caller or a credential, such as "uid 1000 on n1"."""

import re
from collections.abc import Mapping
from typing import Any, Final

ANONYMOUS: Final = "anonymous"
OTHER_USERS: Final = "any other local user"
LOGIN: Final = "login auth/"  # before the path of a user or role
_FROM: Final = r"(?: from [\d.:a-f/, ]+)?"
# The pattern of each kind of label, with the template of the name in it.
_LABELS: Final = {
    r"(?:login )?uid[ :](\d+)(?: (?:on |from |\().*)?": r"\1",
    r"gid (\d+)(?: on .*)?": r"@\1",
    r"(\S+) \(local\)": r"@unix:\1",
    r"its uid(?: on .*)?": OTHER_USERS,
    r"no credential": ANONYMOUS,
    rf"{LOGIN}(.+?)/(?:(?:users|role|certs)/([^/ ]+))?{_FROM}": r"\1:\2",
    r"(?:(?:batch )?token|SSH key) (\S+)(?: .*)?": r"\1",
    r"the (?:deleted )?entity .* \((.+)\)": r"\1",
    r"entity[ :](.+)": r"\1",
}


def bare_name(label: str) -> str:
    """Returns the name in a label. Any other text is returned as it is."""
    for pattern, name in _LABELS.items():
        if match := re.fullmatch(pattern, label):
            return match.expand(name)
    return label


def without_origin(name: str) -> str:
    """Drops what reports print after a name: " <ADDRESS>", " (login uid N)" and " from IP".

    A name that a provider has chosen can end like that too.
    """
    return re.sub(rf"(?: <[^<> ]+>)?(?: \(login uid \d+\))?{_FROM}$", "", name)


def people_labels(report: Mapping[str, Any]) -> dict[str, str]:
    """Returns what to show for each generated name in a report: its login, and any verified address."""
    labels = dict(report.get("known_as", {}))
    for name, address in report.get("addresses", {}).items():
        if name in labels:
            labels[name] += f" <{address}>"
    return labels


def alias_labels(entity: Mapping[str, Any]) -> list[str]:
    """Returns an entity's aliases as METHOD:NAME. That of an AppRole is its role ID, which is not shown."""
    return [
        alias["mount_path"].removeprefix("auth/").rstrip("/")
        + ("" if alias["mount_type"] == "approle" else f":{alias['name']}")
        for alias in entity["aliases"]
    ]
