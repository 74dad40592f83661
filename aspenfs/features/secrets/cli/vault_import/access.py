"""Imports who may log in: auth methods with their roles, entities and groups, and the roles of SSH mounts.

Like policies, these must give nobody more rights than in the source. So an item is not written if a policy
that it names means something else here, and no role for logins is written while a restriction on an entity or
a group is missing. Ids and mount accessors differ between the two systems; `translate` maps them in texts.

`source` is an item as the source has it, and `local` its counterpart in this cluster. Each item ends in
`Importer.decide`, which writes it if it is `absent`, but only with --overwrite if it `differs`. A *hindrance*
is the result that a role gets in place of being written; `finish` finds the one that holds for all logins.
"""

import base64
import os
import re
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from functools import partial
from graphlib import TopologicalSorter
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core import routes
from aspenfs.features.access.core.identity.names import is_generated
from aspenfs.features.access.core.identity.rows import grant_name
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.schema import RouteMatch
from aspenfs.features.secrets.cli.vault_import.importer import (
    DEFAULT_TTL_S,
    DIFFERS,
    FAILED,
    IMPORTED,
    LEFT_OUT,
    ROLE_LISTS,
    UNCHANGED,
    Content,
    Importer,
    ImportResult,
    LocalSecrets,
    MountPaths,
    Origin,
)
from aspenfs.features.secrets.cli.vault_import.policies import PolicyPlan
from aspenfs.features.secrets.cli.vault_import.source import CONNECTIONS_MAX, Refused, SourceVault
from aspenfs.features.secrets.core.ssh import engine as ssh

# Runs the import of one item, and records its result under a kind and a path.
Attempt = Callable[[str, str, Callable[[], ImportResult]], ImportResult]
_UPDATE: Final = SecretsOperation.UPDATE
# Matches the accessor in {{identity.entity.aliases.ACCESSOR.name}}, and the id in {{identity.groups.ids.ID}}.
_IDS: Final = re.compile(r"(?<=identity\.entity\.aliases\.)[^.}\s]+|(?<=identity\.groups\.ids\.)[^.}\s]+")
# The settings of an auth method that nobody has tuned.
_UNTUNED: Final = {
    "default_lease_ttl": DEFAULT_TTL_S,
    "max_lease_ttl": DEFAULT_TTL_S,
    "token_type": "default-service",
}
_LOCKOUT: Final = ("counter_reset_duration", "disable", "duration", "threshold")
_GROUP: Final = ("policies", "metadata", "member_entity_ids", "member_group_ids")


class _Method(NamedTuple):
    """An auth method of the source that has a mount here. `path` begins with auth/."""

    path: str
    type: str


class AccessImport:
    """Imports the source's logins in two steps: `prepare` before the policies, and `finish` after them.

    `unlike` maps the paths of auth methods that have another meaning here to the reason. `copied` has the
    local paths of earlier imports, by those in the source.
    """

    def __init__(
        self,
        source_api: SourceVault,
        local_api: LocalSecrets,
        importer: Importer,
        attempt: Attempt,
        copied: Mapping[str, str] = {},
    ) -> None:
        self._copied = copied
        self._source_api = source_api
        self._local_api = local_api
        self._importer = importer
        self._attempt = attempt
        self.unlike: dict[str, str] = {}
        self._methods: list[_Method] = []
        self._ids: dict[str, str] = {}  # the local accessor or id for each of the source's
        self._differing_ids: dict[str, str] = {}  # the same for identities that differ, and stay as they are
        # By kind, the source's identities by id, and the local ones by name in lower case.
        self._source_identities: dict[str, Mapping[str, JSON]] = {"entity": {}, "group": {}}
        self._local_identities: dict[str, dict[str, JSON]] = {"entity": {}, "group": {}}
        self._plan: PolicyPlan | None = None
        self._unreadable_identities: ImportResult | None = None  # set if the source hides a kind of them

    def translate(self, text: str) -> str:
        """Returns a policy or a role's field with the local accessors and group ids in its templates."""
        return _IDS.sub(lambda match: self._ids.get(match[0], match[0]), text)

    # --- before the policies ---

    def prepare(self) -> None:
        """Makes the auth methods and groups, still empty, since templates name their accessors and ids."""
        try:
            methods = self._source_api.read("sys/auth") or {}
        except Refused:  # `left_behind` reports it
            return
        for name, method in sorted(methods.items()):
            if isinstance(method, dict) and method.get("type") in ROLE_LISTS:
                path = f"auth/{name.strip('/')}"
                self._attempt("methods", path, partial(self._method, path, method))
        for kind in ("entity", "group"):
            self._read_identities(kind)
        for group in self._source_identities["group"].values():
            self._make_group(group)

    def _read_identities(self, kind: str) -> None:
        """Reads the entities or groups of both sides. If the source hides them, no role is imported."""
        try:
            self._source_identities[kind] = _read_all(self._source_api, kind)
        except Refused as refused:
            result = ImportResult(LEFT_OUT, f"identity/{kind} cannot be read from the source: {refused}")
            self._unreadable_identities = self._attempt("identities", f"identity/{kind}", lambda: result)
        if self._source_identities[kind]:
            identities = _read_all(self._local_api, kind).values()
            self._local_identities[kind] = {identity["name"].lower(): identity for identity in identities}

    def _method(self, path: str, source: JSON) -> ImportResult:
        """Enables or tunes the local auth method at `path`, and notes its accessor."""
        kind = source["type"]
        name = path.removeprefix("auth/")
        local = self._local_api.read("sys/auth").get(f"{name}/")
        if local is not None and local["type"] != kind:
            self.unlike[path] = f"has the type {local['type']} here and {kind} in the source"
            return ImportResult(
                FAILED, f"it {self.unlike[path]}; move this cluster's method with sys/remount"
            )
        try:
            tuned = self._source_api.read(f"sys/mounts/{path}/tune") or {}
        except Refused as refused:
            return ImportResult(
                LEFT_OUT, f"it was not imported, since its tuning cannot be read from the source: {refused}"
            )
        self._importer.note_fields(path, "auth method", source, tuned)
        limits = {name: tuned[name] for name, usual in _UNTUNED.items() if tuned.get(name, usual) != usual}
        lockout = {
            f"lockout_{name}": value for name in _LOCKOUT if (value := tuned.get(f"user_lockout_{name}"))
        }
        config = {**limits, "user_lockout_config": lockout}
        if local is None:
            data = {"type": kind, "description": source.get("description") or "", "config": config}
            enable = partial(self._local_api, "update", f"sys/{path}", data)
            result = self._importer.decide("", enable, absent=True)
            origin = Origin(f"sys/{path}", f"sys/{path}", items=f"{path}/{ROLE_LISTS[kind]}/")
            result = result._replace(origin=origin)
            local = self._local_api.read("sys/auth").get(f"{name}/")
        else:
            local_tuning = self._local_api.read(f"sys/{path}/tune")
            # The lockout is written as lockout_NAME, but read as user_lockout_NAME.
            wanted = limits | {f"user_{name}": value for name, value in lockout.items()}
            differs = _differences(wanted, local_tuning)
            is_untuned = not _differences(_UNTUNED, local_tuning)  # then tuning it overwrites nothing
            write = partial(self._local_api, "update", f"sys/{path}/tune", config)
            result = self._importer.decide(differs, write, absent=bool(differs) and is_untuned)
        if result.outcome != DIFFERS:
            self._methods.append(_Method(path, kind))
            accessor = source.get("accessor", path)
            self._ids[accessor] = local["accessor"] if local else accessor  # a dry run has none
        return result

    def _make_group(self, group: JSON) -> None:
        """Makes an empty local group, marked `is_new`, unless one has that name. Notes its id."""
        name = group["name"].lower()
        try:
            if name not in self._local_identities["group"] and not self._importer.dry_run:
                created = self._local_api(
                    "update", "identity/group", {"name": group["name"], "type": group["type"]}
                )
                self._local_identities["group"][name] = {
                    **self._local_api.read(f"identity/group/id/{created['id']}"),
                    "is_new": True,
                }
        except errors.InvalidArgument, errors.UpgradeNeeded:
            return  # `_group` tries again, and reports it
        if name in self._local_identities["group"]:
            self._ids[group["id"]] = self._local_identities["group"][name]["id"]

    # --- after the policies ---

    def finish(self, plan: PolicyPlan, has_second_factor: bool) -> None:
        """Imports entities and groups, and only then the roles by which their people can log in.

        No role is written if logins would lack a restriction: one of an identity that is unreadable or was
        not imported, or a second factor. The roles report the last such hindrance.
        """
        self._plan = plan
        groups = self._source_identities["group"]
        hindrance = self._unreadable_identities
        if has_second_factor:
            hindrance = ImportResult(
                FAILED, "logins to the source may need a second factor, which cannot be copied"
            )
        owners = {  # the local entity that has each alias
            _key(alias): entity
            for entity in self._local_identities["entity"].values()
            for alias in entity["aliases"] or ()
        }
        for entity in self._source_identities["entity"].values():
            hindrance = self._identity("entity", entity, partial(self._entity, entity, owners)) or hindrance
        subgroups = {
            id_: groups.keys() & (group.get("member_group_ids") or ()) for id_, group in groups.items()
        }
        for id_ in TopologicalSorter(subgroups).static_order():  # each group comes after its members
            hindrance = self._identity("group", groups[id_], partial(self._group, groups[id_])) or hindrance
        for method in self._methods:
            self._roles_of(method, hindrance)

    def _identity(self, kind: str, source: JSON, take: Callable[[], ImportResult]) -> ImportResult | None:
        """Imports an entity or a group by `take`. Returns a hindrance if one that restricts logins fails."""
        path = f"identity/{kind}/name/{source['name']}"
        self._importer.note_fields(f"identity/{kind}", "identities", source)
        result = self._attempt("identities", path, take)
        if result.outcome not in (DIFFERS, FAILED):
            return None
        self._ids.pop(source["id"], None)
        if (local := self._local_identities[kind].get(source["name"].lower())) is not None:
            self._differing_ids[source["id"]] = local["id"]
        assert self._plan is not None
        if source.get("disabled") or any(map(self._plan.restricts_others, self._all_policies(source))):
            return ImportResult(
                FAILED, f"{path} restricts logins in the source, but would not here: fix it first"
            )
        return None

    def _all_policies(self, source: JSON) -> set[str]:
        """Returns the policies of an entity or a group of the source, with those of all groups above it."""
        groups = self._source_identities["group"]
        policies = set[str]()
        seen = set[str]()
        waiting = [source]
        while waiting:
            identity = waiting.pop()
            policies.update(identity.get("policies") or ())
            above = groups.keys() & (identity.get("group_ids") or identity.get("parent_group_ids") or ())
            waiting += [groups[key] for key in above - seen]
            seen |= above
        return policies

    def _check_policies(self, data: JSON) -> None:
        """Raises InvalidArgument if an item would grant a policy that is not the source's."""
        if self._plan is None:  # of an SSH role, which names none
            return
        names = [
            name
            for field in ("policies", "token_policies", "allowed_policies")
            for name in data.get(field) or ()
        ]
        patterns = data.get("allowed_policies_glob") or ()
        for name in self._plan.foreign:
            if name in names or any(fnmatchcase(name, pattern) for pattern in patterns):
                raise errors.InvalidArgument(
                    f"it would grant the policy {name}, which differs from the source's"
                )

    def _aliases(self, aliases: Iterable[JSON]) -> tuple[Mapping[tuple[str, str], JSON], str]:
        """Returns the aliases whose auth methods are here, ready to be written, and a note on the others."""
        writable = {}
        lost = []
        for alias in aliases:
            if (accessor := self._ids.get(alias["mount_accessor"])) is None:
                lost.append(str(alias.get("mount_path") or alias["mount_accessor"]))
                continue
            data = {"name": alias["name"], "mount_accessor": accessor}
            if alias.get("custom_metadata"):
                data["custom_metadata"] = alias["custom_metadata"]
            writable[_key(data)] = data
        note = f"its aliases at {', '.join(lost)}" if lost else ""
        return writable, note

    def _write_identity(self, kind: str, data: JSON, local: JSON | None, aliases: Mapping[Any, JSON]) -> None:
        """Writes an entity or a group, and makes its aliases equal to `aliases`."""
        path = f"identity/{kind}" + (f"/id/{local['id']}" if local else "")
        answer = self._local_api("update", path, data)
        local_id = (local or answer)["id"]
        local_aliases = _own_aliases(local or {})
        for name, alias in local_aliases.items():
            if name not in aliases or _differences(aliases[name], alias):
                self._local_api("delete", f"identity/{kind}-alias/id/{alias['id']}")
        for name, alias in aliases.items():
            if name not in local_aliases or _differences(alias, local_aliases[name]):
                self._local_api("update", f"identity/{kind}-alias", {**alias, "canonical_id": local_id})
        self._local_identities[kind][data["name"].lower()] = {"id": local_id}

    def _take_identity(
        self, kind: str, source: JSON, data: JSON, *, differs: str = "", is_unset: bool = False
    ) -> ImportResult:
        """Compares an entity or a group with the local one of its name, and writes `data` if it may.

        `differs` is a conflict that the caller has found, for a name that is new here. `is_unset` means that
        the local group is still empty, so that filling it overwrites nothing.
        """
        self._check_policies(data)
        local = self._local_identities[kind].get(source["name"].lower())
        aliases, lost = self._aliases(_own_aliases(source).values())
        local_aliases = _own_aliases(local or {})
        grants = _grants(local or {})
        data = {**data, "policies": [*data["policies"], *grants]}
        if local is not None and not is_unset:
            has_others = any(
                name not in aliases or _differences(aliases[name], local_aliases[name])
                for name in local_aliases
            )
            differs = _differences(data, local) or (
                "its aliases differ from the source's" if has_others else ""
            )
        lacks_aliases = bool(aliases.keys() - local_aliases.keys())
        absent = not differs and (local is None or is_unset or lacks_aliases)
        write = partial(self._write_identity, kind, {**data, "name": source["name"]}, local, aliases)
        result = self._importer.decide(differs, write, absent=absent)
        local_id = self._local_identities[kind].get(source["name"].lower(), source)[
            "id"
        ]  # a dry run has made none
        self._ids[source["id"]] = local_id
        origin = Origin(f"identity/{kind}/id/{source['id']}", f"identity/{kind}/id/{local_id}")
        existed_before = local and not local.get("is_new") and origin.there not in self._copied
        content = Content.PARTLY_LOCAL if grants or existed_before else Content.UNKNOWN
        return result._replace(left_behind=lost, origin=origin, content=content)

    def _is_linked(self, source: JSON, owner: JSON) -> bool:
        """Whether a local entity can stand for one that Vault has generated at a login, and gain no right.

        `owner` is the local entity that has this login already.
        """
        if not is_generated(source["name"]) or any(map(source.get, ("policies", "metadata", "disabled"))):
            return False
        # Its groups would give rights too, unless `owner` is its earlier copy, or has been merged with that.
        copy_id = self._copied.get(f"identity/entity/id/{source['id']}", "").rpartition("/")[2]
        return not source.get("group_ids") or copy_id in _all_ids(owner)

    def _has_lost_its_user(self, source: JSON) -> bool:
        """Whether all logins of an entity are users that the source has deleted. Vault keeps such aliases."""
        return bool(source.get("aliases")) and all(
            alias.get("mount_type") == "userpass"
            and not self._source_api.read(f"{alias['mount_path']}users/{alias['name']}")
            for alias in source["aliases"]
        )

    def _entity(self, source: JSON, owners: Mapping[Any, JSON]) -> ImportResult:
        name = source["name"].lower()
        local = self._local_identities["entity"].get(name, {})
        if local.get("disabled") and not local["aliases"] and self._has_lost_its_user(source):
            # The deletion has disabled the local entity, and that must last.
            self._differing_ids[source["id"]] = local["id"]
            return ImportResult(UNCHANGED)
        aliases, _ = self._aliases(source.get("aliases") or ())
        for key in aliases:
            if key in owners and owners[key]["name"].lower() != name:
                if len(source["aliases"]) == 1 and self._is_linked(source, owners[key]):
                    self._ids[source["id"]] = owners[key]["id"]
                    return ImportResult(UNCHANGED)
                raise errors.InvalidArgument(
                    f"one of its aliases belongs to the local entity {owners[key]['name']}: "
                    "delete that entity"
                )
        data = {
            "policies": source.get("policies") or [],
            "metadata": source.get("metadata") or {},
            "disabled": bool(source.get("disabled")),
        }
        user = "" if name in self._local_identities["entity"] else self._namesake(source)
        differs = f"{user} exists here, and would be the same person" if user else ""
        would_enable = self._importer.overwrites and local.get("disabled") and not data["disabled"]
        if not would_enable:
            return self._take_identity("entity", source, data, differs=differs)
        # Enabling it would revive the password and tokens of somebody who was locked out here.
        result = self._take_identity("entity", source, {**data, "disabled": True})
        note = f"it stays disabled here until you run `aspen identity enable {shlex.quote(local['name'])}`"
        left_behind = "; ".join(filter(None, [result.left_behind, note]))
        return result._replace(left_behind=left_behind, content=Content.PARTLY_LOCAL)

    def _namesake(self, entity: JSON) -> str:
        """Returns the path of a local user that has the name of an entity or of its alias; else ""."""
        paths = [f"auth/unix/users/{entity['name']}"] + [
            f"{alias['mount_path']}users/{alias['name']}"
            for alias in entity.get("aliases") or ()
            if _Method(alias.get("mount_path", "").rstrip("/"), "userpass") in self._methods
        ]
        return next(filter(self._find, paths), "")

    def _group(self, source: JSON) -> ImportResult:
        local = self._local_identities["group"].get(source["name"].lower()) or {}
        data = {
            "type": source["type"],
            "policies": source.get("policies") or [],
            "metadata": source.get("metadata") or {},
        }
        if source["type"] == "internal":  # an external group gets its members at their logins
            for field in ("member_entity_ids", "member_group_ids"):
                data[field] = self._local_members(source.get(field) or (), local.get(field) or ())
        has_content = any(local.get(name) for name in (*_GROUP, "alias"))
        is_bare = local.get("type") == source["type"] and not has_content
        is_unset = is_bare and bool(local.get("is_new") or _differences(data, local))
        return self._take_identity("group", source, data, is_unset=is_unset)

    def _local_members(self, source_ids: Iterable[str], present_ids: Sequence[str]) -> list[str]:
        """Returns the local ids of a group's members.

        An identity that differs here stays a member if it is among `present_ids`, but does not become one.
        """
        members = []
        for source_id in source_ids:
            if local_id := self._ids.get(source_id):
                members.append(local_id)
            elif (differing_id := self._differing_ids.get(source_id)) and differing_id in present_ids:
                members.append(differing_id)
        return members

    # --- roles ---

    def _roles_of(self, method: _Method, hindrance: ImportResult | None) -> None:
        """Imports the config of an auth method, if it has one, and then its roles or users."""
        path = method.path
        if method.type in ("jwt", "oidc", "cert"):
            result = self._attempt("settings", f"{path}/config", partial(self._config, method))
            if result.outcome in (DIFFERS, FAILED, LEFT_OUT):
                hindrance = ImportResult(result.outcome, f"{path}/config differs from the source's")
        self._each(f"{path}/{ROLE_LISTS[method.type]}", partial(self._role, method, hindrance))

    def _each(self, directory: str, take: Callable[[str], ImportResult]) -> None:
        try:
            names = self._source_api.names(directory)
        except Refused as refused:
            self._attempt("roles", directory, partial(ImportResult, LEFT_OUT, f"cannot be listed: {refused}"))
            return
        for name in names:
            self._attempt("roles", f"{directory}/{name}", partial(take, name))

    def _config(self, method: _Method) -> ImportResult:
        """Imports the config of a JWT, OIDC or certificate method. Its client secret cannot be read."""
        path = f"{method.path}/config"
        lost = ""
        try:
            config = self._source_api.read(path) or {}
            source = {name: value for name, value in config.items() if not name.endswith("_cache_size")}
            revoked = self._source_api.names(f"{method.path}/crls") if method.type == "cert" else ()
        except Refused as refused:
            return ImportResult(LEFT_OUT, f"the source refused: {refused}")
        if missing := [name for name in revoked if self._find(f"{method.path}/crls/{name}") is None]:
            return ImportResult(
                FAILED, f"Vault does not export its CRLs: write {method.path}/crls/{missing[0]}"
            )
        local = self._find(path)
        if local and not source and method.type != "cert":
            return ImportResult(FAILED, "it names an issuer here, and none in the source")
        local = local or {}
        client = source.pop("oidc_client_id", "")
        if client and not local.get("oidc_client_id"):
            lost = f"the client secret: write all fields again, with it and oidc_client_id={client}"
        data = _supported(routes.find(method.type, "config", _UPDATE), source)
        differs = _differences(data, local)
        is_unset = not any(local.get(name) for name in data) and any(data.values())
        write = partial(self._local_api, "update", path, data)
        return self._importer.decide(differs, write, absent=is_unset)._replace(left_behind=lost)

    def _find(self, path: str) -> JSON | None:
        return self._local_api.find(path) or None

    def _role(self, method: _Method, hindrance: ImportResult | None, name: str) -> ImportResult:
        below = f"{ROLE_LISTS[method.type]}/{name}"
        path = f"{method.path}/{below}"
        source = _without_older_names(self._source_api.object(path))
        local = self._find(path)
        initial = {}  # fields that only a new role gets
        lost = ""
        if method.type == "approle":
            source["role_id"] = self._source_api.object(f"{path}/role-id")["role_id"]
            local = local and {**local, **self._local_api.read(f"{path}/role-id")}
            if source.get("bind_secret_id"):
                lost = f"its secret IDs: write {path}/secret-id, or custom-secret-id"
        elif method.type == "userpass" and local is None:
            initial = {"password": base64.b64encode(os.urandom(33)).decode()}  # which nobody knows
            lost = f"its password: write {path}/password"
        self._check_policies(source)
        data = _supported(routes.find(method.type, below, _UPDATE), source)
        return self._write_role(path, data, local, hindrance, initial, lost)._replace(
            origin=Origin(path, path)
        )

    def _write_role(
        self,
        path: str,
        data: JSON,
        local: JSON | None,
        hindrance: ImportResult | None,
        initial: JSON,
        lost: str = "",
    ) -> ImportResult:
        """Writes a role or a user, unless there is a hindrance. `lost` names what a new one lacks."""
        differs = _differences(data, local) if local is not None else ""
        if hindrance is not None and (local is None or differs):
            return hindrance
        # A null would keep the local value, so the empty value of its type is sent, such as [] or "".
        present = local or {}
        emptied = {name: type(present[name])() for name in data if data[name] is None and present.get(name)}
        write = partial(self._local_api, "update", path, {**data, **emptied, **initial})
        result = self._importer.decide(differs, write, absent=local is None)
        return result._replace(left_behind=lost if result.outcome == IMPORTED else "")

    # --- SSH ---

    def ssh(self, mount: MountPaths) -> None:
        """Imports the roles of an SSH mount, unless that would let them sign with another authority."""
        hindrance: ImportResult | None = None

        def authority() -> ImportResult:
            nonlocal hindrance
            local = _authority(self._local_api.read, mount.here)
            if local and not self._importer.overwrites:
                # This is set first, so that it also holds if the source cannot be read.
                hindrance = ImportResult(DIFFERS, f"{mount.here}/ has a different CA here")
            if local == _authority(self._source_api.object, mount.there):
                hindrance = None
                return ImportResult(UNCHANGED)
            advice = (
                f"write {mount.here}/config/ca, either with your copy of the key or to "
                "create a new CA that hosts must trust"
            )
            return ImportResult(LEFT_OUT, "the authority's private key" + ("" if local else f": {advice}"))

        def role(name: str) -> ImportResult:
            source = dict(self._source_api.object(f"{mount.there}/roles/{name}"))
            if source.get("key_type") != "ca":
                return ImportResult(LEFT_OUT, "it is for one-time passwords: write a role with key_type=ca")
            source["algorithm_signer"] = source.get("algorithm_signer") or "default"
            for field in ("allowed_users", "allowed_domains", "default_user"):
                source[field] = self.translate(source.get(field) or "")
            extensions = source.get("default_extensions") or {}
            source["default_extensions"] = {key: self.translate(value) for key, value in extensions.items()}
            path = f"{mount.here}/roles/{name}"
            data = _supported(ssh.ROUTES.find(f"roles/{name}", _UPDATE), source)
            origin = Origin(f"{mount.there}/roles/{name}", path, mount.there, "ssh")
            return self._write_role(path, data, self._find(path), hindrance, {})._replace(origin=origin)

        self._attempt("keys", f"{mount.there}/config/ca", authority)
        self._each(f"{mount.there}/roles", role)


def _authority(read: Callable[[str], JSON], mount: str) -> Sequence[str]:
    """Returns the type and the body of an SSH mount's public key; nothing if it has none, or hides it."""
    try:
        return str(read(f"{mount}/config/ca")["public_key"]).split()[:2]
    except Refused, errors.InvalidArgument, errors.NotFound:
        return []


def _read_all(side: SourceVault | LocalSecrets, kind: str) -> Mapping[str, JSON]:
    keys = side.names(f"identity/{kind}/id")
    with ThreadPoolExecutor(CONNECTIONS_MAX) as pool:
        identities = pool.map(side.read, (f"identity/{kind}/id/{key}" for key in keys))
        return {identity["id"]: identity for identity in identities if identity}


def _all_ids(item: JSON) -> list[str]:
    """Returns the id of an entity or a group, and those of the entities that were merged into it."""
    return [item.get("id", ""), *(item.get("merged_entity_ids") or ())]


def _grants(item: JSON) -> list[str]:
    """Returns the policies from `aspen secrets allow` of a local entity or group, which an import keeps."""
    return [name for name in map(grant_name, _all_ids(item)) if name in (item.get("policies") or ())]


def _key(alias: JSON) -> tuple[str, str]:
    return alias["mount_accessor"], alias["name"].lower()


def _own_aliases(item: JSON) -> Mapping[tuple[str, str], JSON]:
    """Returns the aliases of an entity, or the single one of a group, by accessor and name."""
    return {_key(alias): alias for alias in item.get("aliases") or [item.get("alias")] if alias}


def _without_older_names(role: JSON) -> dict[str, Any]:
    """Returns a role without its name, and with a field such as `period` under its name `token_period`."""
    older = {name for name in role if f"token_{name}" in role}
    current = {name: value for name, value in role.items() if name not in older and name != "name"}
    for name in older:
        if role[name] and not role[f"token_{name}"]:
            current[f"token_{name}"] = role[name]
    return current


def _supported(route: RouteMatch | None, source: JSON) -> JSON:
    """Returns the fields that a local route takes.

    Raises InvalidArgument if the source has set another field, since that one may be a restriction.
    """
    if route is None:
        raise errors.InvalidArgument("this name is not valid in aspenfs")
    fields = route.route.fields(_UPDATE)
    if unknown := sorted(name for name, value in source.items() if value and name not in fields):
        raise errors.InvalidArgument(
            f"aspenfs does not support the field {unknown[0]}; write the other fields by hand"
        )
    return fields.check(source)[0]


def _differences(source: JSON, local: JSON) -> str:
    """Returns a sentence that names the fields of `source` with another value in `local`; else ""."""
    names = [name for name, value in source.items() if _comparable(value) != _comparable(local.get(name))]
    return f"these fields differ from the source's: {', '.join(names)}" if names else ""


def _comparable(value: Any) -> Any:
    """Returns a value without what the systems show differently: order, empty values, a host's netmask."""
    if isinstance(value, list):
        return sorted({re.sub(r"/(32|128)$", "", str(item).strip()) for item in value}) or None
    return (value.strip() if isinstance(value, str) else value) or None
