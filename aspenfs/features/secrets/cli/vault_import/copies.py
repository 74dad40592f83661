"""Remembers what the import has copied from one source, and finds or removes what that has deleted since.

The records are sealed rows of the cluster, below sys/imports/, so the next import may run on any member.
"""

import hashlib
import json
import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from typing import Final, NamedTuple

from aspenfs.features.secrets.cli.vault_import.importer import (
    DELETED,
    IMPORTED,
    LEFT_OUT,
    OVERWRITTEN,
    REMOVED,
    UNCHANGED,
    Content,
    Importer,
    ImportResult,
    LocalSecrets,
    Origin,
)
from aspenfs.features.secrets.cli.vault_import.source import Refused, SourceVault

_ROWS: Final = 128  # for each source; one holds some 4,000 records
# The order of removal, in which no step changes an item of a later one.
_KINDS: Final = ("identities", "roles", "secrets", "keys", "policies", "methods", "mounts")
# Auth methods and mounts cannot be read one by one. They are entries of these tables.
_TABLES: Final = {"methods": "sys/auth", "mounts": "sys/mounts"}


class Copy(NamedTuple):
    """The record of one imported item. `kind` and `path` are as in the report.

    `digest` is that of the local item after the import. It is empty if the item is more than a copy, and then
    --prune spares it.
    """

    kind: str
    path: str
    digest: str
    origin: Origin


class Copies:
    """The records of the source `name`. Raises NotFound if the daemon is too old to keep any."""

    def __init__(self, name: str, there: SourceVault, here: LocalSecrets, importer: Importer) -> None:
        self._source = there
        self._destination = here
        self._importer = importer
        self._listed = cache(lambda folder: {*there.names(folder)})
        self._holders = cache(here.holders)
        self._folder = f"sys/imports/{_digest(name)}"
        self._copies: dict[str, Copy] = {}  # by local path
        self._unsaved: set[int] = set()  # the rows whose records have changed
        self._removed: set[str] = set()  # the local paths that this run has removed, or would remove
        for row in here("list", self._folder)["keys"]:
            for kind, path, digest, origin in json.loads(here.read(f"{self._folder}/{row}")["copies"]):
                self._copies[Origin(*origin).here] = Copy(kind, path, digest, Origin(*origin))

    def local_paths(self) -> dict[str, str]:
        """Returns where each item was copied to, by its path in the source."""
        return {copy.origin.there: here for here, copy in self._copies.items()}

    def note(self, kind: str, path: str, result: ImportResult) -> None:
        """Records an item that both sides have now. One that was here before it came gets no digest."""
        origin = result.origin
        outcome = result.outcome
        if origin is None or self._importer.dry_run or outcome not in (IMPORTED, OVERWRITTEN, UNCHANGED):
            return
        former = self._copies.get(origin.here)
        is_copy = result.content is Content.MERE_COPY
        if result.content is Content.UNKNOWN:
            is_copy = bool(former.digest) if former else outcome == IMPORTED
        digest = self._state(origin.here) if is_copy else ""
        copy = Copy(kind, path, digest, origin)
        if copy != former:
            self._copies[origin.here] = copy
            self._unsaved.add(_row(origin.here))

    def close(self) -> None:
        """Stores the changed records."""
        if self._importer.dry_run:
            return
        rows: dict[int, list[Copy]] = {row: [] for row in self._unsaved}
        for here, copy in self._copies.items():
            if (row := _row(here)) in rows:
                rows[row].append(copy)
        for row, copies in rows.items():
            self._destination("update", f"{self._folder}/{row}", {"copies": json.dumps(copies)})

    def unlisted(self, mounts: Mapping[str, str], *, is_whole: bool) -> Iterator[Copy]:
        """Yields the copies that the source does not list. `mounts` has the types of those being imported."""
        groups_first = sorted(self._copies.values(), key=lambda copy: ("/group/" not in copy.path, copy.path))
        for copy in sorted(groups_first, key=lambda copy: _KINDS.index(copy.kind)):
            origin = copy.origin
            # A mount of another type does not count, as after an upgrade of KV, which changes all paths.
            is_in_this_run = mounts[origin.mount] == origin.type if origin.mount in mounts else is_whole
            if is_in_this_run and not self._is_listed(copy):
                yield copy

    def _is_listed(self, copy: Copy) -> bool:
        """Whether the source lists the original of a copy. A listing that is refused counts as empty."""
        there = copy.origin.there
        with suppress(Refused):
            if table := _TABLES.get(copy.kind):
                return _name_in(table, there) in self._source.object(table)
            folder, _, name = there.rpartition("/")
            return name in self._listed(f"{folder}/")
        return False

    def settle(self, copy: Copy) -> ImportResult:
        """Reports or removes an unlisted copy. It is UNCHANGED if both sides have it, or neither does."""
        here = copy.origin.here
        if state := self._state(here):
            try:
                if table := _TABLES.get(copy.kind):
                    self._source.object(table)  # it raises if the lack of a right has hidden the entry
                elif self._source.read(copy.origin.there) is not None:
                    return ImportResult(UNCHANGED)
            except Refused as refused:
                return ImportResult(
                    LEFT_OUT, f"its copy stays, since it cannot be read from the source: {refused}"
                )
            if obstacle := self._obstacle(copy, state):
                return ImportResult(DELETED, f"the source has deleted it; {obstacle}")
            if not self._importer.dry_run:
                if copy.kind == "keys":
                    self._destination("update", f"{here}/config", {"deletion_allowed": True})
                self._destination("delete", here)
            self._removed.add(here)
        del self._copies[here]
        self._unsaved.add(_row(here))
        return ImportResult(REMOVED, "the source has deleted it") if state else ImportResult(UNCHANGED)

    def _obstacle(self, copy: Copy, state: str) -> str:
        """Returns why a copy stays, or ""."""
        here = copy.origin.here
        by_hand = f"so only `aspen secrets delete {shlex.quote(here)}` removes it"
        if state != copy.digest:
            return f"it {'was' if copy.digest else 'may have been created or'} changed here, {by_hand}"
        if copy.kind == "identities" and self._has_local_ties(here):
            return f"it has SSH keys or groups that were added here, {by_hand}"
        if copy.kind in _TABLES and self._has_settings(here):
            return f"its settings may have been changed here, {by_hand}"
        if copy.kind == "keys" and not (self._importer.prunes and self._importer.destroys_keys):
            return "--prune with --destroy-keys removes it, and its ciphertexts are then unreadable"
        if not self._importer.prunes:
            return "--prune removes it here"
        if copy.kind in _TABLES and (not copy.origin.items or self._has_items(copy.origin.items)):
            return f"it may hold more than imported copies, {by_hand}"
        denies = copy.kind == "policies" and '"deny"' in self._destination.read(here)["policy"]
        if denies and (holder := self._holders().get(copy.path)) and holder not in self._removed:
            return f"it restricts {holder} here, {by_hand}"
        return ""

    def _has_local_ties(self, path: str) -> bool:
        """Whether an entity or a group has SSH keys, or belongs with a group that no import has made."""
        identity = self._destination.read(path)
        known = self._copies.keys() | self._removed
        ids = (
            id_ for kind in ("direct", "parent", "member") for id_ in identity.get(f"{kind}_group_ids") or ()
        )
        return "num_ssh_keys" in identity or any(f"identity/group/id/{id_}" not in known for id_ in ids)

    def _has_settings(self, path: str) -> bool:
        mount = path.removeprefix("sys/").removeprefix("mounts/")
        config = self._destination.find(f"{mount}/config") or {}
        return any(value and value != "0s" for value in config.values())

    def _has_items(self, folder: str) -> bool:
        paths = (folder + name for name in self._destination.names(folder))
        return any(
            self._has_items(path) if path.endswith("/") else path not in self._removed for path in paths
        )

    def _state(self, path: str) -> str:
        """Returns a digest of a local item, without what logins change; "" if it does not exist."""
        if table := next((base for base in _TABLES.values() if path.startswith(f"{base}/")), None):
            state = self._destination.read(table).get(_name_in(table, path))
        elif (state := self._destination.find(path)) and path.startswith("identity/"):
            aliases = filter(None, state.get("aliases") or [state.get("alias")])
            state = {
                "aliases": sorted(alias["id"] for alias in aliases),
                "members": state.get("type") == "internal" and state["member_entity_ids"],
                **{name: state.get(name) for name in ("name", "policies", "metadata", "disabled")},
            }
        return "" if state is None else _digest(json.dumps(state, sort_keys=True))


def _name_in(table: str, path: str) -> str:
    """Returns the name of an entry in one of `_TABLES`: app/ for sys/mounts/app."""
    return f"{path.removeprefix(table)[1:]}/"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:24]


def _row(path: str) -> int:
    return int(_digest(path), 16) % _ROWS
