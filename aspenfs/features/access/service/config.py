"""The seal, policies, login methods, engines, roles and identities, for `aspen config`.

They are read by audited requests of Vault's API, at paths that never return a secret. Each setting is named
by its path, so `aspen secrets write` changes it.
"""

import os
import shlex
from collections.abc import Mapping, Sequence
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.access.core.identity.names import is_generated
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, CallerCredentials
from aspenfs.monitoring.setting import CLUSTER, DEFAULT, Setting, settings_of

# By the type of a mount. A path that ends with a slash stands for all that it lists.
PATHS: Final[Mapping[str, Sequence[str]]] = {
    "approle": ("role/",),
    "cert": ("config", "certs/", "crls/"),
    "jwt": ("config", "role/"),
    "oidc": ("config", "role/"),
    "token": ("roles/",),
    "unix": ("users/",),
    "userpass": ("users/", "second-factor"),
    "keys": (),
    "kv": ("config",),
    "pki": (
        "roles/",
        *(f"config/{name}" for name in ("auto-tidy", "cluster", "crl", "issuers", "keys", "urls")),
    ),
    "ssh": ("roles/",),
    "transit": ("config/keys",),
}
_OF_TRANSIT_KEYS: Final = (
    "allow_plaintext_backup", "auto_rotate_period", "deletion_allowed", "exportable",
    "min_decryption_version", "min_encryption_version",
)  # fmt: skip


async def cluster_settings(core: AccessCore) -> list[Setting]:
    """Returns the settings, or only a hint if the secrets are not initialized. Raises Sealed."""
    if core.seal.config is None:
        return [Setting("seal.shares", None, DEFAULT, "aspen secrets init --output FILE")]
    reader = _Reader(core)
    await reader.add_system()
    await reader.add_mounts("sys/mounts", "")
    await reader.add_mounts("sys/auth", "auth/")
    await reader.add_identities()
    return reader.found


class _Reader:
    def __init__(self, core: AccessCore) -> None:
        self._core = core
        self.found: list[Setting] = []

    async def add_system(self) -> None:
        seal = self._core.seal.status()
        openers = await self._list("sys/openers")
        self.found += settings_of(
            "seal", {"shares": seal["n"], "threshold": seal["t"]}, "aspen secrets rekey --output FILE"
        )
        self.found.append(Setting("seal.openers", openers, CLUSTER, "aspen secrets opener add NAME FILE"))
        for name in await self._list("sys/policies/acl"):
            if text := (await self._read(f"sys/policies/acl/{name}")).get("policy"):
                command = f"aspen secrets policy put {shlex.quote(name)} FILE"
                self.found.append(Setting(f"policy.{name}", text, CLUSTER, command))
        for name, device in (await self._read("sys/audit")).items():
            if device["local"]:  # each host's own trail, which is always on
                continue
            path = f"sys/audit/{name.rstrip('/')}"
            values = {field: device[field] for field in ("type", "options")}
            command = f"aspen secrets delete {shlex.quote(path)}, and write it anew"
            self.found += settings_of(f"secrets.{path}", values, command)

    async def add_mounts(self, table: str, prefix: str) -> None:
        for place, mount in (await self._read(table)).items():
            kind, options = mount["type"], mount.get("options") or {}
            if kind in ("system", "identity"):
                continue
            name = f"secrets.{table}/{place.rstrip('/')}.type"
            self.found.append(Setting(name, kind, CLUSTER, "fixed when it is enabled"))
            self._add(f"{table}/{place}tune", await self._read(f"{table}/{place}tune"))
            if kind == "kv" and options.get("version") != "2":  # its `config` would be somebody's secret
                continue
            for path in (prefix + place + below for below in PATHS.get(kind, ())):
                for name in await self._list(path) if path.endswith("/") else [""]:
                    self._add(path + name, await self._read(path + name), is_whole=kind != "kv")
            for key in await self._list(f"{place}keys") if kind == "transit" else ():
                values = await self._read(path := f"{place}keys/{key}")
                self._add(
                    f"{path}/config", {field: values[field] for field in values.keys() & _OF_TRANSIT_KEYS}
                )
            for issuer in await self._list(f"{place}issuers") if kind == "pki" else ():
                values = await self._read(path := f"{place}issuer/{issuer}")
                fields = values.keys() - {"certificate", "ca_chain"}
                self._add(path, {field: values[field] for field in fields}, is_whole=True)

    async def add_identities(self) -> None:
        """Leaves out what logins make: plain entities, and the members of external groups."""
        entities, groups = [await self._by_id(kind) for kind in ("entity", "group")]
        names = {id_: subject["name"] for id_, subject in (entities | groups).items()}
        for entity in entities.values():
            name = entity["name"]
            logins = sorted(map(_login, entity["aliases"]))
            values = {field: entity[field] for field in ("policies", "disabled", "metadata")}
            if any(values.values()) or len(logins) > 1 or not is_generated(name):
                self._add(path := f"identity/entity/name/{name}", values)
                command = f"aspen identity link {shlex.quote(name)} METHOD:NAME"
                self.found.append(Setting(f"secrets.{path}.logins", logins, CLUSTER, command))
        for group in groups.values():
            ids = group["member_entity_ids"] if group["type"] == "internal" else ()
            values = {
                "policies": group["policies"],
                "alias": _login(group["alias"]) if group["alias"] else None,
                "members": sorted(names.get(id_, id_) for id_ in (*ids, *(group["member_group_ids"] or ()))),
            }
            path = f"identity/group/name/{group['name']}"
            command = f"aspen identity group {shlex.quote(group['name'])} OPTIONS"
            self.found += settings_of(f"secrets.{path}", values, command)
            self._add(path, {"metadata": group["metadata"]})

    def _add(self, path: str, values: JSON, *, is_whole: bool = False) -> None:
        """Adds a setting for each field of `path`.

        `is_whole` means that a write may reset the fields that it does not give, as in Vault.
        """
        for field in values.keys() - {"name"}:
            command = f"aspen secrets write {shlex.quote(path)} {field}=VALUE"
            if is_whole:
                command += " OTHER_FIELDS..."
            self.found.append(Setting(f"secrets.{path}.{field}", values[field], CLUSTER, command))

    async def _by_id(self, kind: str) -> dict[str, JSON]:
        path = f"identity/{kind}/id/"
        return {id_: subject for id_ in await self._list(path) if (subject := await self._read(path + id_))}

    async def _list(self, path: str) -> list[str]:
        return sorted((await self._read(path, SecretsOperation.LIST)).get("keys", ()))

    async def _read(self, path: str, operation: SecretsOperation = SecretsOperation.READ) -> JSON:
        await trio.lowlevel.checkpoint()
        caller = CallerCredentials(uid=os.geteuid(), gid=os.getegid())
        try:
            return (await self._core.request(caller, operation, path, {})).data or {}
        except errors.NotFound:
            return {}


def _login(alias: JSON) -> str:
    return f"{alias['mount_path'].removeprefix('auth/').rstrip('/')}:{alias['name']}"
