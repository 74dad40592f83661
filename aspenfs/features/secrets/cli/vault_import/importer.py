"""Imports single mounts, secrets and transit keys: compares both sides, and copies what is missing locally.

Every decision depends only on the current state of both sides, so an import can stop anywhere and be
restarted. *There* and *theirs* mean the source, and *here* and *ours* mean this cluster.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.features.access.cli.requests import request_by_socket
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import JSON
from aspenfs.features.secrets.cli.vault_import.source import Refused, SourceVault
from aspenfs.features.secrets.core.kv.rows import check_path
from aspenfs.features.secrets.core.transit.backup import write_backup
from aspenfs.features.secrets.core.transit.keys import KeyVersion, TransitKey
from aspenfs.features.secrets.core.transit.vault_export import export_kind, read_export
from aspenfs.formats import exact_json

PART_BYTES_MAX: Final = 512 * 1024  # of values in one request here; a larger one comes alone
PART_VERSIONS_MAX: Final = 50
IMPORTED = "imported"
OVERWRITTEN = "overwritten"
UNCHANGED = "unchanged"
DIFFERS = "differs"
LEFT_OUT = "left out"
FAILED = "failed"
DELETED = "deleted"  # the source has deleted it, and its copy is still here
REMOVED = "removed"  # the source has deleted it, and --prune has removed its copy
OUTCOMES: Final = (IMPORTED, OVERWRITTEN, REMOVED, UNCHANGED, DIFFERS, DELETED, LEFT_OUT, FAILED)
DEFAULT_TTL_S: Final = 2_764_800  # 768 h, which Vault shows for a mount without a limit of its own
# The types of auth methods that are imported, with the directories of their roles.
ROLE_LISTS: Final = {
    "approle": "role",
    "cert": "certs",
    "jwt": "role",
    "oidc": "role",
    "token": "roles",
    "userpass": "users",
}
# The fields of answers that are imported, or follow from those. Any other one that is set is reported.
_MOUNT: Final = (
    "type description config options version path accessor uuid running_plugin_version running_sha256 "
    "deprecation_status default_lease_ttl max_lease_ttl"
)
_KNOWN: Final = {
    "mount": _MOUNT,
    "auth method": f"{_MOUNT} token_type user_lockout_config user_lockout_counter_reset_duration "
    "user_lockout_disable user_lockout_duration user_lockout_threshold",
    "settings": "max_versions cas_required delete_version_after disable_upsert",
    "secrets": "max_versions cas_required delete_version_after custom_metadata versions current_version "
    "oldest_version created_time updated_time deletion_time destroyed",
    "keys": "name type keys key_size latest_version min_available_version min_decryption_version derived kdf "
    "min_encryption_version convergent_encryption convergent_encryption_version exportable deletion_allowed "
    "allow_plaintext_backup auto_rotate_period supports_encryption supports_decryption supports_signing "
    "supports_derivation",
    "identities": "id name type policies metadata disabled alias aliases namespace_id modify_index group_ids "
    "direct_group_ids inherited_group_ids parent_group_ids member_entity_ids member_group_ids "
    "creation_time last_update_time",
}


class Origin(NamedTuple):
    """Where an item comes from: its API paths on both sides, and its mount and type of engine in the source.

    For a mount or an auth method, `items` is the local path that lists its contents.
    """

    there: str
    here: str
    mount: str = ""
    type: str = ""
    items: str = ""


class Content(Enum):
    """Where the content of a local item is from. --prune removes only a mere copy."""

    MERE_COPY = auto()  # all of it came from the source
    PARTLY_LOCAL = auto()
    UNKNOWN = auto()  # the item does not show it, so the record of earlier imports decides


class ImportResult(NamedTuple):
    """The outcome of importing one item. `left_behind` describes any part that could not be imported."""

    outcome: str
    reason: str = ""
    left_behind: str = ""
    origin: Origin | None = None
    content: Content = Content.UNKNOWN


class MountPaths(NamedTuple):
    """The path of a mount in the source (`there`) and in the local secrets (`here`)."""

    there: str
    here: str


class _KeyDifference(NamedTuple):
    """How a local transit key differs from the source's."""

    text: str = ""  # empty if they are equal
    is_older: bool = False  # each local version is one of the source's, which has newer ones too
    destroys: bool = False  # replacing it may lose key material


def kind_of(mount: Mapping[str, Any]) -> str:
    """Returns the type of a mount in a sys/mounts listing; for KV, `kv-v1` or `kv-v2`."""
    if mount.get("type") not in ("kv", "generic"):
        return str(mount.get("type"))
    return "kv-v2" if str((mount.get("options") or {}).get("version")) == "2" else "kv-v1"


class LocalSecrets:
    """A thread-safe client of the local daemon's secrets. Each concurrent request has its own connection."""

    def __init__(self, connect: Callable[[], ControlClient]) -> None:
        self._connect = connect
        self._idle: list[ControlClient] = []

    def close(self) -> None:
        for client in self._idle:
            client.close()

    def __call__(self, operation: str, path: str, data: Mapping[str, Any] | None = None) -> Mapping[str, Any]:
        """Sends a request and returns the `data` of its response. Raises AspenError if it fails."""
        try:
            client = self._idle.pop()
        except IndexError:
            client = self._connect()
        try:
            response = request_by_socket(client.call, operation, path, dict(data or {}))
        finally:
            self._idle.append(client)
        if response["errors"]:
            raise errors.InvalidArgument("; ".join(response["errors"]))
        return response["data"] or {}

    def read(self, path: str) -> Mapping[str, Any]:
        return self("read", path)

    def find(self, path: str) -> Mapping[str, Any] | None:
        try:
            return self("read", path)
        except errors.NotFound:
            return None

    def names(self, path: str, **data: Any) -> Sequence[str]:
        try:
            return list(self("list", path, data).get("keys") or ())
        except errors.NotFound:
            return []

    def policies(self) -> Mapping[str, str]:
        """Returns the texts of all local policies except `root`, by name."""
        names = [name for name in self.names("sys/policies/acl") if name != "root"]
        return {name: self.read(f"sys/policies/acl/{name}")["policy"] for name in names}

    def holders(self) -> Mapping[str, str]:
        """Returns, for each policy name in use, one user, role, entity, group or token that holds it."""
        holders: dict[str, str] = {}
        for accessor in self.names("auth/token/accessors"):
            with suppress(errors.AccessDenied, errors.InvalidArgument, errors.NotFound):  # it has just ended
                token = self("update", "auth/token/lookup-accessor", {"accessor": accessor})
                holders.update(dict.fromkeys(token["policies"], "a token"))
        lists = [("auth/token/roles", "allowed_policies"), ("auth/unix/users", "policies")]
        for path, method in self.read("sys/auth").items():
            if method["type"] in ROLE_LISTS.keys() - {"token"}:
                lists.append((f"auth/{path}{ROLE_LISTS[method['type']]}", "token_policies"))
        lists += [("identity/entity/id", "policies"), ("identity/group/id", "policies")]
        for path, field in lists:
            for name in self.names(path):
                holder = f"{path}/{name}"
                policies = (self.find(holder) or {}).get(field) or ()
                holders.update(dict.fromkeys(policies, holder))
        return holders


class Importer:
    """Copies items from the source to the local secrets.

    With `overwrites`, local items that differ are replaced. With `dry_run`, nothing is written. Versions of
    a secret are equal if their numbers and times are; with `compares_values`, their values must be equal too.
    Only with `destroys_keys` does it replace a local transit key that has key material which the source does
    not give out.

    `prunes` is the flag --prune. This class only carries it: `Copies` reads it, and then removes the local
    copies of items that the source has deleted.
    """

    def __init__(
        self,
        there: SourceVault,
        here: LocalSecrets,
        *,
        overwrites: bool,
        dry_run: bool,
        compares_values: bool = False,
        prunes: bool = False,
        destroys_keys: bool = False,
    ) -> None:
        self.prunes = prunes
        self.destroys_keys = destroys_keys
        self._source = there
        self._destination = here
        self.overwrites = overwrites
        self.dry_run = dry_run
        self._compares_values = compares_values
        self._mounts = here("read", "sys/mounts")  # the local ones, by "PATH/"; `mount` adds to it
        self._unmade: set[str] = set()  # mounts that a dry run would have created
        self.other_fields: dict[tuple[str, str], set[str]] = {}  # by path and kind

    def note_fields(self, path: str, kind: str, *answers: JSON) -> None:
        """Adds the fields of these answers that are set, and not imported, to `other_fields`."""
        set_fields = {name for answer in answers for name in answer if answer[name]}
        if names := set_fields.difference(_KNOWN[kind].split()):
            self.other_fields.setdefault((path, kind), set()).update(names)

    def decide(self, differs: str, write: Callable[[], object], *, absent: bool = False) -> ImportResult:
        """Calls `write` if the item is absent, or if it differs and `overwrites` is set.

        `differs` says how the local item differs, or is empty. Callers also pass `absent` for an item that
        exists but has nothing to lose, such as settings that are all defaults. Returns the outcome.
        """
        if not absent and not differs:
            return ImportResult(UNCHANGED)
        if not absent and not self.overwrites:
            return ImportResult(DIFFERS, differs)
        if not self.dry_run:
            write()
        return ImportResult(IMPORTED if absent else OVERWRITTEN, differs)

    # --- mounts ---

    def obstacle(self, path: str, kind: str) -> str:
        """Returns why the local mounts leave no room for a mount of this `kind` at `path`; else ""."""
        for local_path, local_mount in self._mounts.items():
            if local_path == f"{path}/":
                if kind_of(local_mount) != kind:
                    return f"has the type {kind_of(local_mount)} here and {kind} in the source"
            elif local_path.startswith(f"{path}/") or path.startswith(local_path):
                return f"overlaps the mount {local_path} here"
        return ""

    def is_unused(self, path: str) -> bool:
        """Whether `path` is a local KV version 2 mount with neither secrets nor settings."""
        return kind_of(self._mounts.get(f"{path}/", {})) == "kv-v2" and self._is_empty(path)

    def _is_empty(self, path: str) -> bool:
        has_settings = _settings(self._destination.read(f"{path}/config")) != _settings({})
        return not has_settings and not self._destination.names(f"{path}/metadata", limit=1)

    def mount(self, path: str, theirs: Mapping[str, Any], *, replaces: bool = False) -> ImportResult:
        """Creates a local mount at `path` like the source's mount, whose entry in sys/mounts is `theirs`.

        An existing mount of the same kind is never tuned: the result only names the settings that differ.
        With `replaces`, the unused mount at `path` is replaced instead.
        """
        kind = kind_of(theirs)
        config = theirs.get("config") or {}
        if not replaces and (obstacle := self.obstacle(path, kind)):
            return ImportResult(FAILED, f"it {obstacle}; --rename {path}=NAME imports it under another name")
        self.note_fields(path, "mount", theirs, config, theirs.get("options") or {})
        limits = {name: fields.duration_s(config, name) for name in ("default_lease_ttl", "max_lease_ttl")}
        request: dict[str, Any] = {
            "type": kind,
            "description": str(theirs.get("description") or ""),
            "config": {name: limit for name, limit in limits.items() if limit not in (0, DEFAULT_TTL_S)},
        }
        if not replaces and (existing := self._mounts.get(f"{path}/")):
            existing_settings = {**existing, **(existing.get("config") or {})}
            source_settings = {"description": request["description"], **request["config"]}
            differing = [
                name
                for name, value in source_settings.items()
                if value and value != existing_settings.get(name)
            ]
            note = f"its {', '.join(differing)}: write sys/mounts/{path}/tune" if differing else ""
            return ImportResult(UNCHANGED, left_behind=note)
        if self.dry_run:
            self._unmade.add(path)
        elif replaces:
            self._replace(path, request)
        else:
            self._destination("update", f"sys/mounts/{path}", request)
        # Later calls must see the new mount, also in a dry run. They need only what `kind_of` reads.
        listing_entry = (
            {"type": "kv", "options": {"version": kind[-1]}} if kind.startswith("kv-") else {"type": kind}
        )
        self._mounts = {**self._mounts, f"{path}/": listing_entry}
        return ImportResult(IMPORTED)

    def _replace(self, path: str, data: Mapping[str, Any]) -> None:
        """Replaces an unused mount. It is moved aside first, so that a secret written meanwhile is not
        deleted with it.
        """
        aside = f"{path}-before-import"
        self._destination("update", "sys/remount", {"from": path, "to": aside})
        try:
            if not self._is_empty(aside):
                raise errors.Conflict("a secret was written to the local mount meanwhile")
            self._destination("update", f"sys/mounts/{path}", data)
        except errors.AspenError:
            self._destination("update", "sys/remount", {"from": aside, "to": path})
            raise
        self._destination("delete", f"sys/mounts/{aside}")

    def _is_new(self, mount: MountPaths) -> bool:
        """Whether a local mount does not exist because this is a dry run, so that nothing is read there."""
        return mount.here in self._unmade

    def settings(self, mount: MountPaths) -> ImportResult:
        """Imports the settings of a KV version 2 mount."""
        return self._configure(mount, "config", _settings, self._source.object(f"{mount.there}/config"))

    def transit_settings(self, mount: MountPaths) -> ImportResult:
        """Imports the settings of a transit mount. Older Vaults have none; if they are unreadable, they are
        left out.
        """
        try:
            theirs = self._source.read(f"{mount.there}/config/keys") or {}
        except Refused as refused:
            return ImportResult(LEFT_OUT, f"config/keys with disable_upsert; the source refused: {refused}")
        return self._configure(mount, "config/keys", _transit_settings, theirs)

    def _configure(
        self, mount: MountPaths, path: str, supported: Callable[[JSON], JSON], answer: JSON
    ) -> ImportResult:
        """Imports the settings in the source's `answer` to `path` in the mount.

        `supported` extracts those that aspenfs has, and fills in defaults.
        """
        self.note_fields(mount.here, "settings", answer)
        theirs = supported(answer)
        target = f"{mount.here}/{path}"
        ours = supported({} if self._is_new(mount) else self._destination("read", target))
        differs = "its settings differ from the source's" if ours != theirs else ""
        is_default = bool(differs) and ours == supported({})
        return self.decide(differs, lambda: self._destination("update", target, theirs), absent=is_default)

    # --- secrets ---

    def has(self, mount: MountPaths, path: str) -> bool:
        """Whether the local API path `path` can be read."""
        return not self._is_new(mount) and self._destination.find(path) is not None

    def secret(self, mount: MountPaths, path: str) -> ImportResult:
        """Imports a KV version 2 secret with all its versions.

        1. The source's metadata is sent alone. The daemon answers how the local secret conflicts with it
           (`differs`), and which values it lacks (`missing`).
        2. A conflict ends the import, unless `overwrites` is set.
        3. The missing values are read from the source, and sent in parts.
        4. The outcome is OVERWRITTEN after a conflict, IMPORTED if anything was missing or written, and else
           UNCHANGED. With `compares_values`, a version that has another value here makes it DIFFERS.

        The daemon's `origins` map each version here to the source's number, or to 0 for a version that was
        written here.
        """
        metadata = self._source.object(f"{mount.there}/metadata/{check_path(path)}")
        self.note_fields(mount.here, "secrets", metadata, *(metadata.get("versions") or {}).values())
        deleted = _deleted(metadata)
        left_behind = f"the values of its deleted versions: {', '.join(deleted)}" if deleted else ""
        if self._is_new(mount):  # a dry run has not created the mount, so the daemon cannot compare
            return ImportResult(IMPORTED, left_behind=left_behind)
        # With "keep", versions that exist only here stay as earlier versions, even with "overwrite".
        request = {"metadata": metadata, "overwrite": self.overwrites, "keep": True, "dry_run": self.dry_run}
        send = partial(self._destination, "update", f"{mount.here}/import/{path}")
        answer = send(request)
        differs = "; ".join(answer["differs"])
        changed = answer["changed"]
        if differs and not self.overwrites:
            return ImportResult(DIFFERS, differs)
        missing = answer["missing"]
        if not self.dry_run:
            for part in self._parts(mount.there, path, missing):
                changed |= send({**request, "data": part})["changed"]
        source_numbers = [int(number) for number in metadata.get("versions") or ()]
        origins = dict(answer.get("origins") or {number: number for number in source_numbers})
        left_behind = "; ".join(filter(None, [left_behind, _note_on_displaced(source_numbers, origins)]))
        # It is a mere copy if no version has the origin 0.
        content = Content.MERE_COPY if all(origins.values()) else Content.PARTLY_LOCAL
        result = ImportResult(UNCHANGED, left_behind=left_behind, content=content)
        if differs:
            return result._replace(outcome=OVERWRITTEN, reason=differs + _note_on_local_value(origins))
        if self._compares_values and not missing:
            number = self._other_value(mount, path, metadata, origins)
            if number:
                advice = f"delete {mount.here}/metadata/{path} here, and repeat the command"
                return ImportResult(DIFFERS, f"version {number} has a different value: {advice}", left_behind)
        return result._replace(outcome=IMPORTED) if changed or missing else result

    def _other_value(self, mount: MountPaths, path: str, metadata: JSON, origins: Mapping[int, int]) -> str:
        """Returns the number of a readable version whose value differs between the two sides, or ""."""
        deleted = _deleted(metadata)
        local_numbers = {origin: number for number, origin in origins.items()}
        for number, version in (metadata.get("versions") or {}).items():
            if version.get("destroyed") or str(number) in deleted:
                continue
            if local_number := local_numbers.get(int(number)):
                theirs = self._source.object(f"{mount.there}/data/{path}", version=number)
                ours = self._destination("read", f"{mount.here}/data/{path}", {"version": local_number})
                if not exact_json.is_same(ours["data"], theirs["data"]):
                    return str(number)
        return ""

    def _parts(self, mount: str, path: str, numbers: Sequence[int]) -> Iterator[Mapping[str, Any]]:
        """Reads the values of versions from the source, and yields them in batches that fit into
        one request.
        """
        part: dict[str, Any] = {}
        part_bytes = 0
        for number in numbers:
            data = self._source.object(f"{mount}/data/{path}", version=number)["data"]
            if data is None:
                raise Refused(404, f"version {number} was deleted in the source meanwhile: import it again")
            value_bytes = len(exact_json.dumps(data))
            if part and (part_bytes + value_bytes > PART_BYTES_MAX or len(part) == PART_VERSIONS_MAX):
                yield part
                part = {}
                part_bytes = 0
            part[str(number)] = data
            part_bytes += value_bytes
        if part:
            yield part

    def plain_secret(self, mount: MountPaths, path: str) -> ImportResult:
        """Imports a KV version 1 secret."""
        data = self._source.object(f"{mount.there}/{check_path(path)}")
        target = f"{mount.here}/{path}"
        local = None if self._is_new(mount) else self._destination.find(target)
        differs = ""
        if local is not None and not exact_json.is_same(local, data):
            differs = "its value differs from the source's, and KV version 1 keeps no earlier value"
        return self.decide(differs, lambda: self._destination("update", target, data), absent=local is None)

    # --- policies and keys ---

    def policy(self, name: str, text: str) -> None:
        if not self.dry_run:
            self._destination("update", f"sys/policies/acl/{name}", {"policy": text})

    def key(self, mount: MountPaths, name: str) -> ImportResult:
        """Imports an exportable transit key with all its versions that may still decrypt.

        A local key that the source has merely rotated since is updated without `overwrites`. One whose
        replacement may lose key material needs `destroys_keys`.
        """
        their_key = self._source.object(f"{mount.there}/keys/{name}")
        if not their_key.get("exportable"):
            return ImportResult(LEFT_OUT, "it is not exportable")
        key, versions = read_export(*_export(self._source.object, mount.there, their_key), time.time_ns())
        our_key = None if self._is_new(mount) else self._destination.find(f"{mount.here}/keys/{name}")
        self.note_fields(mount.here, "keys", their_key)
        # The source exports no version below its min_decryption_version, although it may still have some.
        has_unexported = min(versions) > max(1, fields.integer(their_key, "min_available_version"))
        left_behind = (
            f"its versions below {min(versions)}; lower min_decryption_version in the source"
            if has_unexported
            else ""
        )
        # Without a local key, nothing differs.
        differs, is_older, destroys = _KeyDifference()
        if our_key is not None:
            differs, is_older, destroys = self._compare_keys(mount, our_key, key, versions)
        if differs and destroys and not self.destroys_keys:
            if self.overwrites:
                differs += "; only --destroy-keys replaces it, which makes its own ciphertexts unreadable"
            return ImportResult(DIFFERS, differs, left_behind)

        def restore() -> None:
            data = {"backup": write_backup(key, versions), "force": our_key is not None}
            self._destination("update", f"{mount.here}/restore/{name}", data)

        # A local key that only lacks the latest rotations is no conflict, so it counts as absent.
        return self.decide(differs, restore, absent=our_key is None or is_older)._replace(
            left_behind=left_behind
        )

    def _compare_keys(
        self, mount: MountPaths, ours: JSON, key: TransitKey, versions: Mapping[int, KeyVersion]
    ) -> _KeyDifference:
        """Compares a local transit key, whose settings are `ours`, with the source's `key` and `versions`."""
        if not ours["exportable"]:
            return _KeyDifference("the local key is not exportable", destroys=True)
        exported = _export(self._destination.read, mount.here, ours)
        local_key, local_versions = read_export(*exported, time.time_ns())
        secrets = _secrets(versions)
        local_secrets = _secrets(local_versions)
        is_subset = local_secrets.items() <= secrets.items()
        # These versions exist, but are not exported, since they may not decrypt at present.
        hidden = range(max(1, fields.integer(ours, "min_available_version")), min(local_versions))
        destroys = not (is_subset and set(hidden) <= secrets.keys())
        if local_secrets != secrets:
            is_older = is_subset and local_key.latest_version < key.latest_version
            return _KeyDifference("its versions differ from the source's", is_older, destroys)
        if _comparable(local_key) != _comparable(key):
            return _KeyDifference("its settings differ from the source's", destroys=destroys)
        return _KeyDifference()


def _note_on_displaced(numbers: Sequence[int], origins: Mapping[int, int]) -> str:
    """Names the source's versions that are not imported because local versions have their numbers."""
    displaced = sorted(set(numbers) - set(origins.values()))
    if not displaced:
        return ""
    return f"its earlier versions whose numbers are taken here: {', '.join(map(str, displaced))}"


def _note_on_local_value(origins: Mapping[int, int]) -> str:
    """Says under which number the newest version that was written here stays, if there is one."""
    number = max((number for number, origin in origins.items() if not origin), default=0)
    return f"; the local value is kept as version {number}" if number else ""


def _settings(data: Mapping[str, Any]) -> Mapping[str, Any]:
    return {
        "max_versions": fields.integer(data, "max_versions"),
        "cas_required": fields.boolean(data, "cas_required"),
        "delete_version_after": fields.duration_s(data, "delete_version_after"),
    }


def _transit_settings(data: JSON) -> JSON:
    return {"disable_upsert": fields.boolean(data, "disable_upsert")}


def _deleted(metadata: Mapping[str, Any]) -> Sequence[str]:
    """Returns the source's versions that are deleted but not destroyed. Their values cannot be read."""
    numbers = []
    for number, version in (metadata.get("versions") or {}).items():
        is_deleted = 0 < fields.time_ns(version, "deletion_time") <= time.time_ns()
        if is_deleted and not version.get("destroyed"):
            numbers.append(str(number))
    return numbers


def _secrets(versions: Mapping[int, KeyVersion]) -> Mapping[int, tuple[bytes, bytes]]:
    return {number: (version.secret, version.hmac_key) for number, version in versions.items()}


def _comparable(key: TransitKey) -> TransitKey:
    """Returns a transit key without the fields that a restore may change, for comparison."""
    return replace(key, rotated_ns=0, key_size=0)


def _export(
    read: Callable[[str], Mapping[str, Any]], mount: str, shown: Mapping[str, Any]
) -> tuple[Mapping[str, Any], Mapping[str, Any], Mapping[str, Any]]:
    """Reads what `read_export` needs: a key's settings, its secrets by version, and its HMAC keys."""
    name = shown["name"]
    secrets = read(f"{mount}/export/{export_kind(shown)}/{name}")["keys"]
    return shown, secrets, read(f"{mount}/export/hmac-key/{name}")["keys"]
