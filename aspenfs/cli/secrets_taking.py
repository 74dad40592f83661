"""What `aspen secrets import` does with each secret, key and policy: compares, and takes what is not here.

Everything is decided by what there is on both sides, so an import can end anywhere and be started again.
"""

import json
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.cli.client import Client
from aspenfs.cli.secrets_source import Refused, Source
from aspenfs.secrets import fields
from aspenfs.secrets.transit.backup import write_backup
from aspenfs.secrets.transit.exported import export_kind, read_export
from aspenfs.secrets.transit.keys import Key, Version

PART_BYTES_MAX: Final = 512 * 1024  # of values in one request here; a larger one comes alone
PART_VERSIONS_MAX: Final = 50
IMPORTED, OVERWRITTEN, UNCHANGED = "imported", "overwritten", "unchanged"
DIFFERS, LEFT_OUT, FAILED = "differs", "left out", "failed"
OUTCOMES: Final = (IMPORTED, OVERWRITTEN, UNCHANGED, DIFFERS, LEFT_OUT, FAILED)


class Result(NamedTuple):
    outcome: str
    reason: str = ""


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


class Taking:
    """`overwrites`: what differs here, too. `looks_only`: nothing is written."""

    def __init__(self, there: Source, here: Here, *, overwrites: bool, looks_only: bool) -> None:
        self._there, self._here = there, here
        self._overwrites, self._looks_only = overwrites, looks_only
        self._mounts = here("read", "sys/mounts")

    def _decide(self, differs: str, write: Callable[[], object], *, absent: bool = False) -> Result:
        """The rule for all: what is absent is written, what differs only if that is wanted."""
        if not absent and not differs:
            return Result(UNCHANGED)
        if not absent and not self._overwrites:
            return Result(DIFFERS, differs)
        if not self._looks_only:
            write()
        return Result(IMPORTED if absent else OVERWRITTEN, differs)

    # --- mounts ---

    def mount(self, path: str, kind: str, description: str) -> Result:
        known = self._mounts.get(f"{path}/")
        if known is not None and known["type"] != kind:
            return Result(FAILED, f"it is of type {known['type']} here")
        data = {"type": kind, "description": description}
        return self._decide(
            "", lambda: self._here("update", f"sys/mounts/{path}", data), absent=known is None
        )

    def _is_new(self, mount: str) -> bool:
        """Nobody has made it here: an import that only looks does not."""
        return self._looks_only and f"{mount}/" not in self._mounts

    def settings(self, mount: str) -> Result:
        """Of a mount of KV version 2."""
        theirs = _settings(self._there.object(f"{mount}/config"))
        ours = _settings({} if self._is_new(mount) else self._here("read", f"{mount}/config"))
        differs = "its settings are others here" if ours != theirs else ""
        return self._decide(differs, lambda: self._here("update", f"{mount}/config", theirs),
                            absent=bool(differs) and ours == _settings({}))  # fmt: skip

    # --- secrets ---

    def secret(self, mount: str, path: str) -> Result:
        """With all its versions."""
        metadata = self._there.object(f"{mount}/metadata/{path}")
        if self._is_new(mount):
            return Result(IMPORTED)
        request = {"metadata": metadata, "overwrite": self._overwrites, "dry_run": self._looks_only}
        answer = self._here("update", f"{mount}/import/{path}", request)
        differs, changed = "; ".join(answer["differs"]), answer["changed"]
        if differs and not self._overwrites:
            return Result(DIFFERS, differs)
        missing = answer["missing"]
        if not self._looks_only:
            for part in self._parts(mount, path, missing):
                changed |= self._here("update", f"{mount}/import/{path}", {**request, "data": part})[
                    "changed"
                ]
        if differs:
            return Result(OVERWRITTEN, differs)
        return Result(IMPORTED if changed or missing else UNCHANGED)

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

    def plain_secret(self, mount: str, path: str) -> Result:
        """Of KV version 1: it becomes version 1, and one that differs gets a new version."""
        data = self._there.object(f"{mount}/{path}")
        found = None if self._is_new(mount) else self._here.find(f"{mount}/data/{path}")
        differs = "its value is another one here" if found is not None and found["data"] != data else ""
        cas = found["metadata"]["version"] if found is not None else 0
        return self._decide(
            differs,
            lambda: self._here("update", f"{mount}/data/{path}", {"data": data, "options": {"cas": cas}}),
            absent=found is None,
        )

    # --- policies and keys ---

    def policy(self, name: str) -> Result:
        path = f"sys/policies/acl/{name}"
        text = self._there.object(path).get("policy")
        ours = self._here.find(path)
        differs = "its text is another one here" if ours is not None and ours["policy"] != text else ""
        return self._decide(
            differs, lambda: self._here("update", path, {"policy": text}), absent=ours is None
        )

    def key(self, mount: str, name: str) -> Result:
        """Of transit, with all versions that may still decrypt."""
        shown = self._there.object(f"{mount}/keys/{name}")
        if not shown.get("exportable"):
            return Result(LEFT_OUT, "it may not be exported")
        key, versions = read_export(*_export(self._there.object, mount, shown), time.time_ns())
        ours = None if self._is_new(mount) else self._here.find(f"{mount}/keys/{name}")
        differs, is_older = "", False
        if ours is not None and not ours["exportable"]:
            differs = "it may not be exported here"
        elif ours is not None:
            own_key, own = read_export(*_export(self._here.read, mount, ours), time.time_ns())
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
            self._here("update", f"{mount}/restore/{name}", data)

        return self._decide(differs, restore, absent=ours is None or is_older)


def _settings(data: Mapping[str, Any]) -> Mapping[str, Any]:
    return {
        "max_versions": fields.integer(data, "max_versions"),
        "cas_required": fields.boolean(data, "cas_required"),
        "delete_version_after": fields.duration_s(data, "delete_version_after"),
    }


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
