"""What `aspen secrets import` does with each mount, secret and key: compares, and takes what is not here.

Everything is decided by what there is on both sides, so an import can end anywhere and be started again.
"""

import json
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.cli.client import Client
from aspenfs.cli.secrets_source import Refused, Source
from aspenfs.secrets import fields
from aspenfs.secrets.kv.rows import check_path
from aspenfs.secrets.request import JSON
from aspenfs.secrets.transit.backup import write_backup
from aspenfs.secrets.transit.exported import export_kind, read_export
from aspenfs.secrets.transit.keys import Key, Version

PART_BYTES_MAX: Final = 512 * 1024  # of values in one request here; a larger one comes alone
PART_VERSIONS_MAX: Final = 50
IMPORTED, OVERWRITTEN, UNCHANGED = "imported", "overwritten", "unchanged"
DIFFERS, LEFT_OUT, FAILED = "differs", "left out", "failed"
OUTCOMES: Final = (IMPORTED, OVERWRITTEN, UNCHANGED, DIFFERS, LEFT_OUT, FAILED)
_DEFAULT_TTL_S: Final = 2_764_800  # 768 h, which Vault shows for a mount without a limit of its own


class Result(NamedTuple):
    """`left_behind`: what has not come over of something that has."""

    outcome: str
    reason: str = ""
    left_behind: str = ""


class Place(NamedTuple):
    """The path of a mount there, and here."""

    there: str
    here: str


def kind_of(mount: Mapping[str, Any]) -> str:
    """The type of a mount as sys/mounts shows it; for KV, `kv-v1` or `kv-v2`."""
    if mount.get("type") not in ("kv", "generic"):
        return str(mount.get("type"))
    return "kv-v2" if str((mount.get("options") or {}).get("version")) == "2" else "kv-v1"


class Here:
    """The secrets of this host. Usable by several threads: each request has a connection to itself."""

    def __init__(self, connect: Callable[[], Client]) -> None:
        self._connect = connect
        self._idle: list[Client] = []

    def close(self) -> None:
        for client in self._idle:
            client.close()

    def __call__(self, operation: str, path: str, data: Mapping[str, Any] | None = None) -> Mapping[str, Any]:
        """`data` of the answer. AspenError."""
        try:
            client = self._idle.pop()
        except IndexError:
            client = self._connect()
        try:
            response = client.call(
                "secrets.request", operation=operation, path=path, data=dict(data or {})
            ).result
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
        """Their texts by name."""
        names = [name for name in self.names("sys/policies/acl") if name != "root"]
        return {name: self.read(f"sys/policies/acl/{name}")["policy"] for name in names}

    def holders(self) -> Mapping[str, str]:
        """For each name of a policy that is in use, one user, role or token that holds it."""
        found: dict[str, str] = {}
        for accessor in self.names("auth/token/accessors"):
            with suppress(errors.AccessDenied, errors.InvalidArgument, errors.NotFound):  # it has just ended
                token = self("update", "auth/token/lookup-accessor", {"accessor": accessor})
                found.update(dict.fromkeys(token["policies"], "a token"))
        lists = [("auth/token/roles", "allowed_policies"), ("auth/unix/users", "policies")]
        for path, method in self.read("sys/auth").items():
            if method["type"] == "approle":
                lists.append((f"auth/{path}role", "token_policies"))
        for path, field in lists:
            for name in self.names(path):
                found.update(
                    dict.fromkeys((self.find(f"{path}/{name}") or {}).get(field) or (), f"{path}/{name}")
                )
        return found


class Taking:
    """`overwrites`: what differs here, too. `looks_only`: nothing is written."""

    def __init__(self, there: Source, here: Here, *, overwrites: bool, looks_only: bool) -> None:
        self._there, self._here = there, here
        self.overwrites, self._looks_only = overwrites, looks_only
        self._mounts = here("read", "sys/mounts")
        self._unmade: set[str] = set()  # mounts that an import which only looks would have made

    def _decide(self, differs: str, write: Callable[[], object], *, absent: bool = False) -> Result:
        """The rule for all: what is absent is written, what differs only if that is wanted."""
        if not absent and not differs:
            return Result(UNCHANGED)
        if not absent and not self.overwrites:
            return Result(DIFFERS, differs)
        if not self._looks_only:
            write()
        return Result(IMPORTED if absent else OVERWRITTEN, differs)

    # --- mounts ---

    def obstacle(self, path: str, kind: str) -> str:
        """Why the path of a mount there means something else here; "" if it does not."""
        for taken, known in self._mounts.items():
            if taken == f"{path}/" and kind_of(known) != kind:
                return f"is of type {kind_of(known)} here and {kind} there"
            if taken != f"{path}/" and (taken.startswith(f"{path}/") or path.startswith(taken)):
                return f"overlaps the mount {taken} here"
        return ""

    def is_unused(self, path: str) -> bool:
        """Whether a mount of KV version 2 is there, with neither secrets nor settings."""
        return kind_of(self._mounts.get(f"{path}/", {})) == "kv-v2" and self._is_empty(path)

    def _is_empty(self, path: str) -> bool:
        has_settings = _settings(self._here.read(f"{path}/config")) != _settings({})
        return not has_settings and not self._here.names(f"{path}/metadata", limit=1)

    def mount(self, path: str, theirs: Mapping[str, Any], *, replaces: bool = False) -> Result:
        """`replaces`: an unused mount of that path gives way."""
        kind, config = kind_of(theirs), theirs.get("config") or {}
        if not replaces and (obstacle := self.obstacle(path, kind)):
            return Result(FAILED, f"it {obstacle}; --rename {path}=NAME imports it under another name")
        if not replaces and f"{path}/" in self._mounts:
            return Result(UNCHANGED)
        limits = {name: fields.duration_s(config, name) for name in ("default_lease_ttl", "max_lease_ttl")}
        data = {
            "type": kind,
            "description": str(theirs.get("description") or ""),
            "config": {name: limit for name, limit in limits.items() if limit not in (0, _DEFAULT_TTL_S)},
        }
        if self._looks_only:
            self._unmade.add(path)
        elif replaces:
            self._replace(path, data)
        else:
            self._here("update", f"sys/mounts/{path}", data)
        shown = {"type": "kv", "options": {"version": kind[-1]}} if kind.startswith("kv-") else {"type": kind}
        self._mounts = {**self._mounts, f"{path}/": shown}
        return Result(IMPORTED)

    def _replace(self, path: str, data: Mapping[str, Any]) -> None:
        """Moves the former mount aside first, so that a secret written meanwhile is not removed with it."""
        aside = f"{path}-before-import"
        self._here("update", "sys/remount", {"from": path, "to": aside})
        try:
            if not self._is_empty(aside):
                raise errors.Conflict("a secret was written to it here meanwhile")
            self._here("update", f"sys/mounts/{path}", data)
        except errors.AspenError:
            self._here("update", "sys/remount", {"from": aside, "to": path})
            raise
        self._here("delete", f"sys/mounts/{aside}")

    def _is_new(self, mount: Place) -> bool:
        return mount.here in self._unmade

    def settings(self, mount: Place) -> Result:
        """Of a mount of KV version 2."""
        return self._configure(mount, "config", _settings, self._there.object(f"{mount.there}/config"))

    def transit_settings(self, mount: Place) -> Result:
        """Older Vaults have none. The keys are imported even if the token may not read them."""
        try:
            theirs = self._there.read(f"{mount.there}/config/keys") or {}
        except Refused as refused:
            return Result(LEFT_OUT, f"config/keys with disable_upsert; there: {refused}")
        return self._configure(mount, "config/keys", _transit_settings, theirs)

    def _configure(self, mount: Place, path: str, known: Callable[[JSON], JSON], found: JSON) -> Result:
        """`known`: the settings in an answer, with defaults for those that it lacks."""
        theirs, target = known(found), f"{mount.here}/{path}"
        ours = known({} if self._is_new(mount) else self._here("read", target))
        differs = "its settings are others here" if ours != theirs else ""
        is_unset = bool(differs) and ours == known({})
        return self._decide(differs, lambda: self._here("update", target, theirs), absent=is_unset)

    # --- secrets ---

    def has(self, mount: Place, path: str) -> bool:
        """Whether something can be read at a path of the API here."""
        return not self._is_new(mount) and self._here.find(path) is not None

    def secret(self, mount: Place, path: str) -> Result:
        """With all its versions."""
        metadata = self._there.object(f"{mount.there}/metadata/{check_path(path)}")
        deleted = _deleted(metadata)
        lost = f"the values of its deleted versions: {', '.join(deleted)}" if deleted else ""
        if self._is_new(mount):
            return Result(IMPORTED, left_behind=lost)
        request = {"metadata": metadata, "overwrite": self.overwrites, "dry_run": self._looks_only}
        send = partial(self._here, "update", f"{mount.here}/import/{path}")
        answer = send(request)
        differs, changed = "; ".join(answer["differs"]), answer["changed"]
        if differs and not self.overwrites:
            return Result(DIFFERS, differs)
        missing = answer["missing"]
        if not self._looks_only:
            for part in self._parts(mount.there, path, missing):
                changed |= send({**request, "data": part})["changed"]
        if differs:
            return Result(OVERWRITTEN, differs, lost)
        return Result(IMPORTED if changed or missing else UNCHANGED, left_behind=lost)

    def _parts(self, mount: str, path: str, numbers: Sequence[int]) -> Iterator[Mapping[str, Any]]:
        """The values of versions, as many together as one request takes."""
        part: dict[str, Any] = {}
        size = 0
        for number in numbers:
            data = self._there.object(f"{mount}/data/{path}", version=number)["data"]
            if data is None:
                raise Refused(404, f"version {number} was deleted there meanwhile: import it again")
            more = len(json.dumps(data))
            if part and (size + more > PART_BYTES_MAX or len(part) == PART_VERSIONS_MAX):
                yield part
                part, size = {}, 0
            part[str(number)] = data
            size += more
        if part:
            yield part

    def plain_secret(self, mount: Place, path: str) -> Result:
        """Of KV version 1."""
        data, target = self._there.object(f"{mount.there}/{check_path(path)}"), f"{mount.here}/{path}"
        found = None if self._is_new(mount) else self._here.find(target)
        differs = "its value is another one here" if found is not None and found != data else ""
        return self._decide(differs, lambda: self._here("update", target, data), absent=found is None)

    # --- policies and keys ---

    def policy(self, name: str, text: str) -> None:
        if not self._looks_only:
            self._here("update", f"sys/policies/acl/{name}", {"policy": text})

    def key(self, mount: Place, name: str) -> Result:
        """Of transit, with all versions that may still decrypt."""
        shown = self._there.object(f"{mount.there}/keys/{name}")
        if not shown.get("exportable"):
            return Result(LEFT_OUT, "it may not be exported")
        key, versions = read_export(*_export(self._there.object, mount.there, shown), time.time_ns())
        ours = None if self._is_new(mount) else self._here.find(f"{mount.here}/keys/{name}")
        differs, is_older = "", False
        if ours is not None and not ours["exportable"]:
            differs = "it may not be exported here"
        elif ours is not None:
            own_key, own = read_export(*_export(self._here.read, mount.here, ours), time.time_ns())
            secrets, own_secrets = _secrets(versions), _secrets(own)
            if own_secrets != secrets:
                differs = "it has other versions here"
                is_older = (
                    own_key.latest_version < key.latest_version and own_secrets.items() <= secrets.items()
                )
            elif _comparable(own_key) != _comparable(key):
                differs = "its settings are others here"

        def restore() -> None:
            data = {"backup": write_backup(key, versions), "force": ours is not None}
            self._here("update", f"{mount.here}/restore/{name}", data)

        return self._decide(differs, restore, absent=ours is None or is_older)


def _settings(data: Mapping[str, Any]) -> Mapping[str, Any]:
    return {
        "max_versions": fields.integer(data, "max_versions"),
        "cas_required": fields.boolean(data, "cas_required"),
        "delete_version_after": fields.duration_s(data, "delete_version_after"),
    }


def _transit_settings(data: JSON) -> JSON:
    return {"disable_upsert": fields.boolean(data, "disable_upsert")}


def _deleted(metadata: Mapping[str, Any]) -> Sequence[str]:
    """The numbers of the versions that can be undeleted there, but not read."""
    return [
        str(number)
        for number, version in (metadata.get("versions") or {}).items()
        if 0 < fields.time_ns(version, "deletion_time") <= time.time_ns() and not version.get("destroyed")
    ]


def _secrets(versions: Mapping[int, Version]) -> Mapping[int, tuple[bytes, bytes]]:
    return {number: (version.secret, version.hmac_key) for number, version in versions.items()}


def _comparable(key: Key) -> Key:
    """Without what a restore may change."""
    return replace(key, rotated_ns=0, key_size=0)


def _export(
    read: Callable[[str], Mapping[str, Any]], mount: str, shown: Mapping[str, Any]
) -> tuple[Mapping[str, Any], Mapping[str, Any], Mapping[str, Any]]:
    name = shown["name"]
    secrets = read(f"{mount}/export/{export_kind(shown)}/{name}")["keys"]
    return shown, secrets, read(f"{mount}/export/hmac-key/{name}")["keys"]
