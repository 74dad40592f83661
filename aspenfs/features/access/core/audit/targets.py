"""Recognizes the audit records of what was done to a person or a group, whoever has done it.

A record names its target in its details, or in its path. Members have no key for the hashes of paths, so the
member that searches lists those paths for them.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from aspenfs.features.access.core.audit.repeats import READS

# The details of an act that name people and @groups.
_OF_ACTS: Final = (
    *("of", "owner", "user", "who", "readers", "reporters", "contributors", "writers", "admins"),
    *("publishers", "consumers", "reviewers"),
)
_ACTS_ON_NAME: Final = ("identity.", "forge.token")  # whose detail `name` is a person's, and no repository's
# The details of a request of Vault's API that have the ids or names of entities and groups.
_OF_REQUESTS: Final = (
    *("id", "add_ids", "remove_ids", "member_entity_ids", "member_group_ids"),
    *("entity_ids", "from_entity_ids", "to_entity_id", "account"),
)
GROUP_PATHS: Final = ("identity/group", "identity/group/edit")  # whose detail `name` lacks its @


class Target(NamedTuple):
    """A person or a group. The default matches no record.

    `names` has its ids, names and logins in lower case; a group's name begins with @. `paths` are those whose
    change concerns it, and `group_paths` is GROUP_PATHS, both as records spell them.
    """

    names: Sequence[str] = ()
    paths: Sequence[str] = ()
    group_paths: Sequence[str] = ()

    @property
    def words(self) -> list[str]:
        """The texts of which the line of each of its records has at least one."""
        return [*(name.removeprefix("@") for name in self.names), *self.paths]

    def is_changed_by(self, record: Mapping[str, Any]) -> bool:
        """Whether a record is that of a change of this target, or of an attempt at one."""
        if not self.names or record["operation"] in READS:
            return False
        if record["path"] in self.paths:
            return True
        return any(text.lower() in self.names for text in self._named_in(record))

    def _named_in(self, record: Mapping[str, Any]) -> Iterator[str]:
        details = record.get("details", {})
        act = record.get("act", "")
        yield from _texts_at(details, _OF_ACTS if act else _OF_REQUESTS)
        if not act or act.startswith(_ACTS_ON_NAME):
            sign = "@" if record["path"] in self.group_paths else ""
            yield from (sign + name for name in _texts_at(details, ["name"]))


def _texts_at(value: object, fields: Sequence[str], is_wanted: bool = False) -> Iterator[str]:
    """Yields the texts in these fields at any depth, as in the `rules` of a repository."""
    if isinstance(value, dict):
        for field, inner in value.items():
            yield from _texts_at(inner, fields, field in fields)
    elif isinstance(value, list):
        for element in value:
            yield from _texts_at(element, fields, is_wanted)
    elif is_wanted and isinstance(value, str):
        yield value
