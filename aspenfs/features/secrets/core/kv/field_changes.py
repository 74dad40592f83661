"""Changes single fields of a secret, without undoing what others have written meanwhile.

A command or a page notes the fields that it has shown. It applies the person's changes to the newest version,
and writes the result with that version's number as `cas`. Untouched fields keep their types and their order.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from aspenfs import errors
from aspenfs.formats import exact_json

SecretFields = Mapping[str, Any]


@dataclass(frozen=True, slots=True, repr=False)
class FieldChanges:
    """The fields to set, and the names of those to remove. A nested value is replaced as a whole."""

    written: SecretFields
    removed: frozenset[str] = frozenset()

    @classmethod
    def between(cls, before: SecretFields, after: SecretFields) -> FieldChanges:
        written = {
            name: value
            for name, value in after.items()
            if name not in before or not exact_json.is_same(before[name], value)
        }
        return cls(written, frozenset(before.keys() - after.keys()))

    @property
    def names(self) -> frozenset[str]:
        return self.removed.union(self.written)

    def applied_to(self, fields: SecretFields) -> dict[str, Any]:
        return {name: value for name, value in {**fields, **self.written}.items() if name not in self.removed}

    def merged(self, shown: SecretFields, newest: SecretFields) -> dict[str, Any]:
        """Returns `newest` with these changes, which were made to `shown`.

        Raises Conflict if another writer has changed one of the same fields differently, and InvalidArgument
        if no field would be left.
        """
        result = self.applied_to(newest)
        if both := self.between(shown, newest).names & self.between(newest, result).names:
            raise errors.Conflict(f"somebody else has changed {listed(both)} meanwhile")
        if not result:
            raise errors.InvalidArgument(
                "cannot remove all fields of a secret; to delete it, use `aspen secrets rm`"
            )
        return result


def listed(names: Iterable[str]) -> str:
    """Returns names of fields for a message, with control characters escaped."""
    return ", ".join(map(repr, sorted(names)))
