"""Finds what is here and not in the source, such as a user who was deleted there after an earlier import."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from aspenfs import errors
from aspenfs.features.secrets.cli.vault_import.importer import LocalSecrets
from aspenfs.features.secrets.cli.vault_import.source import Refused, SourceVault


class ListedSource(SourceVault):
    """Passes requests on to a source, and keeps each of its listings."""

    def __init__(self, source: SourceVault) -> None:
        self._source = source
        self._listings = dict[str, Sequence[str]]()

    def read(self, path: str, **query: Any) -> Any:
        return self._source.read(path, **query)

    def names(self, path: str) -> Sequence[str]:
        names = self._listings[path.rstrip("/")] = self._source.names(path)
        return names

    def only_here(self, here: LocalSecrets, renames: Mapping[str, str]) -> Iterator[str]:
        """Yields the local paths in the listed directories that the source lacks."""
        for path, names in sorted(self._listings.items()):
            if path.startswith("sys/") and path != "sys/policies/acl":
                continue
            with suppress(Refused, errors.InvalidArgument, errors.NotSupported):
                if path in ("identity/entity/id", "identity/group/id"):  # ids are new here
                    path = path.removesuffix("id") + "name"
                    names = self._source.names(path)
                if old := next((old for old in renames if f"{path}/".startswith(f"{old}/")), None):
                    path = renames[old] + path.removeprefix(old)
                yield from (f"{path}/{name}" for name in sorted({*here.names(path)} - {*names}))
