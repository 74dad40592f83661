"""Keeps the paths that policies build from a name away from its next owner.

A template whose value is a name that had another owner is *withheld*: it grants nothing, and still denies. An
administrator ends that with the key `inherits:NAME` in the metadata of the entity or group.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from aspenfs.features.access.core.identity.former_names import FormerNames
from aspenfs.features.access.core.identity.names import GROUP
from aspenfs.features.access.core.identity.rows import IdentitySubject
from aspenfs.features.access.core.policies.rules import WITHHELD
from aspenfs.features.access.core.request import Person

_INHERITS: Final = "inherits:"
INHERITED: Final = f"identity.entity.metadata.{_INHERITS}"  # and a name: that key among `Person.values`
_NAME: Final = "identity.entity.name"


def withheld_values(one: IdentitySubject, names: FormerNames) -> dict[str, str]:
    """Returns what `Person.values` needs to withhold the reused names of an entity or group."""
    if one.kind == GROUP:
        places = f"ids.{one.id}", f"names.{one.name}"
        templates = [(f"identity.groups.{place}.name", one.name, one.listed_name) for place in places]
    else:
        templates = [(_NAME, one.name, one.listed_name)]
        templates += [
            (f"identity.entity.aliases.{alias.accessor}.name", alias.name, alias.reusable_name)
            for alias in one.aliases
        ]
    withheld = {}
    for template, name, listed in templates:  # `listed` is the name's spelling among former names
        is_inherited = one.metadata.get(_INHERITS + name.lower()) == "true"
        if listed and not is_inherited and names.had_other_owner(listed, one.id):
            withheld[WITHHELD + template] = name
    return withheld


def inheriting(one: IdentitySubject, names: FormerNames) -> dict[str, str]:
    """Returns the metadata with which nothing is withheld from an entity or group."""
    return {
        **one.metadata,
        **{_INHERITS + name.lower(): "true" for name in withheld_values(one, names).values()},
    }


def withholding(person: Person, name: str, linked: Iterable[tuple[str, str]], names: FormerNames) -> Person:
    """Returns `person` for a caller whose token or rule gives it `name`. `linked` are its entity's values."""
    if (INHERITED + name.lower(), "true") in linked or not names.had_other_owner(name.lower(), person.id):
        return person
    return replace(person, values=person.values | {(WITHHELD + _NAME, name)})
