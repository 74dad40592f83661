"""Parses and formats the fields of AppRoles and token roles, including their deprecated names."""

from collections.abc import Mapping
from dataclasses import MISSING, replace
from dataclasses import fields as fields_of
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.logins import addresses, names
from aspenfs.features.access.core.request import JSON

_READERS: Final[Mapping[type, Any]] = {bool: fields.boolean, int: fields.duration_s, str: fields.text}


def changed[Role: Any](role: Role, data: JSON, older: Mapping[str, str]) -> Role:
    """Returns a copy of `role` updated with the fields in `data`; a null keeps the old value.

    `role` is a dataclass whose fields have Vault's names, and defaults.

    `older` maps deprecated field names to the current ones. Raises InvalidArgument if both names of a field
    are given with different values.
    """
    changes: dict[str, Any] = {}
    for field in fields_of(role):
        default = "" if field.default is MISSING else field.default
        spellings = [field.name, *(name for name, newer in older.items() if newer == field.name)]
        sent_names = [name for name in spellings if data.get(name) is not None and name != "name"]
        values = [_value({field.name: data[name]}, field.name, default) for name in sent_names]
        meant = [value for value in values if value]  # clients send the name that they do not use as 0 or []
        if any(value != meant[0] for value in meant):
            raise errors.InvalidArgument(
                f"{sent_names[-1]}: conflicts with {field.name}, of which it is the former name"
            )
        if values:
            changes[field.name] = (meant or values)[0]
    return replace(role, **changes)


def _value(given: JSON, name: str, default: object) -> Any:
    if name == "token_type":  # hvac sends "" for the default
        return fields.text(given, name, "") or default
    if name.endswith("cidrs"):
        return addresses.ranges(given, name)
    if name.startswith("disallowed") or name.endswith("glob"):  # here `root` does not replace the others
        return sorted({text.lower() for text in fields.texts(given, name)} - {""})
    if name.endswith("policies"):
        return names.policies(fields.texts(given, name), default=False)
    if not name.endswith("num_uses"):
        return _READERS.get(type(default), fields.texts)(given, name)
    uses = fields.integer(given, name)
    if uses < 0:
        raise errors.InvalidArgument(f"{name} cannot be negative")
    return uses


def shown(values: Mapping[str, Any], older: Mapping[str, str]) -> dict[str, Any]:
    """Returns a role's fields with their deprecated names added, for clients that still read those."""
    return dict(values) | {name: values[newer] for name, newer in older.items()}
