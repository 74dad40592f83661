"""identity/: reads, lists and looks up entities, groups and aliases in Vault's shapes.

The changes are in `edits.py`.
"""

import shlex
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.decision import Subject
from aspenfs.features.access.core.identity import last_administrator, provider_emails
from aspenfs.features.access.core.identity.edits import IdentityEditor, check_fields
from aspenfs.features.access.core.identity.login_owners import LoginOwners
from aspenfs.features.access.core.identity.names import ENTITY, GROUP, NAME_BYTES_MAX
from aspenfs.features.access.core.identity.reused_names import withheld_values
from aspenfs.features.access.core.identity.rows import (
    IdentityAlias,
    IdentityEdit,
    IdentityRows,
    IdentitySubject,
)
from aspenfs.features.access.core.identity.unix.unix_namesakes import UnixNamesakes
from aspenfs.features.access.core.logins import names
from aspenfs.features.access.core.mounts import EngineMount, MountTable
from aspenfs.features.access.core.policies.policy_store import PolicyStore
from aspenfs.features.access.core.request import (
    DONE,
    JSON,
    CallerIdentity,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.schema import Handler

_NAMESPACE: Final = {"namespace_id": "root"}
_BRIEF: Final = ("id", "name", "mount_accessor", "mount_path", "mount_type")  # of an alias, in listings


class IdentityEngine:
    """The engine of identity/."""

    def __init__(
        self,
        rows: IdentityRows,
        mounts: MountTable,
        namesakes: UnixNamesakes,
        owners: LoginOwners | None = None,
        policies: PolicyStore | None = None,
        grants: Handler | None = None,
    ) -> None:
        self._namesakes = namesakes
        self._grants = grants
        self._owners = owners
        self._policies = policies
        self._rows = rows
        self._index = rows.index
        self._mounts = mounts

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        """Dispatches a request by its path, FIRST/KEY/VALUE, and its operation.

        FIRST is `entity` or `group`, either with `-alias`, or else `grants` or `lookup`. KEY is the field by
        which VALUE selects, as in entity/name/ann, or an action, as in entity/merge. In a lookup it is the
        kind. A request that is no listing, read, deletion or action writes an entity, a group or an alias.
        """
        first, key, value = [*request.path.rstrip("/").split("/"), "", ""][:3]
        kind = first.removesuffix("-alias")
        is_alias = first.endswith("-alias")
        data = request.data
        caller = request.caller
        check_fields(data)
        if first == "grants" and self._grants:
            return await self._grants(request)
        if first == "lookup":
            return await self._lookup(key, data)
        if request.operation is SecretsOperation.LIST:
            return await (self._list_aliases(kind) if is_alias else self._list(kind, key))
        if request.operation is SecretsOperation.READ:
            return SecretsResponse(data=await self._read(kind, "alias_id" if is_alias else key, value))
        if request.operation is SecretsOperation.DELETE:
            if is_alias:
                return await self._edit(caller, lambda editor: editor.delete_alias(kind, value))
            return await self._edit(caller, lambda editor: editor.delete(kind, [self._id(kind, key, value)]))
        if key == "edit":
            return await self._edit_at_once(caller, kind, data)
        if key == "merge":
            return await self._edit(caller, lambda editor: editor.merge(data))
        if key == "batch-delete":
            if not (ids := fields.texts(data, "entity_ids")):
                raise errors.InvalidArgument("missing entity ids to delete")
            return await self._edit(caller, lambda editor: editor.delete(ENTITY, ids))
        # The selector in the path counts as a field: entity/name/ann writes the entity with name=ann.
        return await self._write(caller, first, {**data, key: value} if key else data, value)

    async def _edit_at_once(self, caller: CallerIdentity, kind: str, data: JSON) -> SecretsResponse:
        """Serves KIND/edit, which makes several changes. The caller needs the right to each of them."""
        assert self._policies is not None
        by = Subject(caller, await self._policies.acl(caller))
        if kind == ENTITY:
            return await self._naming(caller, kind, data, lambda editor: editor.link(data, by))
        return await self._naming(caller, kind, data, lambda editor: editor.edit_group(data, by))

    async def _write(self, caller: CallerIdentity, first: str, data: JSON, value: str) -> SecretsResponse:
        """Writes an entity, a group or an alias. `first` and `value` are those of the path."""
        kind = first.removesuffix("-alias")
        if self._owners and first == ENTITY and ":" in value:
            # The entity approle:ROLE can be written before the first login of that role has created it.
            await self._owners.add_role_entity(value[:NAME_BYTES_MAX])
        if first.endswith("-alias"):
            return await self._edit(caller, lambda editor: editor.write_alias(kind, data))
        return await self._naming(caller, kind, data, lambda editor: editor.write(kind, data))

    async def _naming(
        self,
        caller: CallerIdentity,
        kind: str,
        data: JSON,
        edit: Callable[[IdentityEditor], Awaitable[SecretsResponse]],
    ) -> SecretsResponse:
        """Runs `edit` like `_edit`, and warns if it has given a name that had another owner before."""
        name = fields.text(data, "name", "")
        was_free = not self._id(kind, "name", name)
        response = await self._edit(caller, edit, is_same_person=fields.boolean(data, "same_person", False))
        named = await self._rows.get(kind, self._id(kind, "name", name)) if was_free else None
        if named is None or name not in withheld_values(named, self._rows.former_names).values():
            return response
        warning = (
            f"another {kind} was called {name!r} before, so paths that policies build from the name grant "
            f"nothing: move what was left there, and run "
            f"`aspen identity inherit {shlex.quote(named.listed_name)}`"
        )
        if not await self._has_paths_by_name(kind):
            return response
        return replace(response, warnings=[*response.warnings, warning])

    async def _has_paths_by_name(self, kind: str) -> bool:
        """Whether any policy builds a path from the name of an entity, or of a group."""
        template = "identity.entity.name" if kind == ENTITY else "identity.groups."
        if (policies := self._policies) is None:
            return False
        paths = [rule.path for name in policies.names() for rule in await policies.rules_of(name)]
        return any(template in path and ".name" in path for path in paths)

    async def exists(self, path: str) -> bool:
        return True

    async def tidy(self, now_ns: int) -> None:
        """Deletes the aliases of removed auth methods, and the addresses of deleted aliases."""
        used = {accessor for kind in (ENTITY, GROUP) for accessor in self._index.below(f"{kind}-alias")}
        await self._mounts.table()  # brings the table that `_methods` reads up to date
        for accessor in sorted(used - self._methods().keys()):
            await self._forget(accessor)
        await provider_emails.tidy(self._rows)

    async def _forget(self, accessor: str) -> None:
        await self._rows.change(lambda draft: IdentityEditor(self._rows, draft, ()).forget_mount(accessor))

    async def _edit(
        self,
        caller: CallerIdentity,
        edit: Callable[[IdentityEditor], Awaitable[SecretsResponse]],
        *,
        is_same_person: bool = False,
    ) -> SecretsResponse:
        """Runs `edit` and commits it, again after a conflict.

        `last_administrator.py` may refuse it, and so may `unix_namesakes.py` unless the caller has confirmed
        that a person and their Unix namesake are the same.
        """

        async def attempt(draft: IdentityEdit) -> tuple[SecretsResponse, IdentityEdit]:
            response = await edit(IdentityEditor(self._rows, draft, self._methods()))
            await last_administrator.check_remains(self._rows, draft, caller)
            if not is_same_person:
                await self._namesakes.check_gains_nothing(draft)
            return response, draft

        response, committed = await self._rows.change(attempt)
        return replace(response, warnings=[*response.warnings, *await self._namesakes.kept_roles(committed)])

    def _methods(self) -> Mapping[str, EngineMount]:
        return {mount.accessor: mount for mount in self._mounts.known if mount.path.startswith("auth/")}

    # --- finding ---

    def _id(self, kind: str, key: str, value: str) -> str:
        """Returns the id of the entity or group whose "id", "name" or "alias_id" is `value`."""
        value = value[: NAME_BYTES_MAX + 1]
        if key == "alias_id":
            return self._index.one(f"{kind}-alias-id", value)
        return self._index.named(kind, value) if key == "name" else value

    async def _read(self, kind: str, key: str, value: str) -> JSON:
        subject = await self._rows.get(kind, self._id(kind, key, value))
        if subject is None:
            raise errors.NotFound
        if key != "alias_id":
            return await self._show(subject)
        for alias in subject.aliases:
            if alias.id == value:
                return self._show_alias(subject, alias) | _NAMESPACE
        raise errors.NotFound

    async def _lookup(self, kind: str, data: JSON) -> SecretsResponse:
        criteria = {key: text for key in data if (text := fields.text(data, key, ""))}
        if criteria.keys() == {"alias_name", "alias_mount_accessor"}:
            accessor = criteria["alias_mount_accessor"]
            name = criteria["alias_name"]
            is_known = accessor in self._methods()
            subject = await self._rows.by_alias(kind, accessor, name) if is_known else None
        elif len(criteria) == 1 and criteria.keys() <= {"id", "name", "alias_id"}:
            subject = await self._rows.get(kind, self._id(kind, *criteria.popitem()))
        else:
            raise errors.InvalidArgument(
                "specify one of id, name and alias_id, or both alias_name and alias_mount_accessor"
            )
        return SecretsResponse(data=await self._show(subject)) if subject is not None else DONE

    async def _all(self, kind: str) -> list[IdentitySubject]:
        return [subject for id_ in self._index.below(kind) if (subject := await self._rows.get(kind, id_))]

    async def _list(self, kind: str, key: str) -> SecretsResponse:
        if key == "name":
            return names.listed(sorted(self._index.name_of(id_) for id_ in self._index.below(kind)))
        info: dict[str, JSON] = {}
        for subject in await self._all(kind):
            shown = [self._show_alias(subject, alias) for alias in subject.aliases]
            aliases = [{name: alias[name] for name in _BRIEF} for alias in shown]
            if kind == ENTITY:
                kind_fields: JSON = {
                    "aliases": aliases,
                    "disabled": subject.is_disabled,
                    **_until(subject),
                    **await self._emails(subject),
                }
            else:
                kind_fields = {
                    "num_member_entities": len(self._index.below("entity-members", subject.id)),
                    "num_parent_groups": len(subject.groups),
                    **({"alias": aliases[0]} if aliases else {}),
                }
            info[subject.id] = {"name": subject.name, **kind_fields}
        return _with_info(info)

    async def _list_aliases(self, kind: str) -> SecretsResponse:
        # The id is left out, since it is the key of each entry.
        wanted = (*_BRIEF[1:], "canonical_id", "custom_metadata", "local", "metadata")
        shown = [
            self._show_alias(subject, alias) for subject in await self._all(kind) for alias in subject.aliases
        ]
        return _with_info({alias["id"]: {name: alias[name] for name in wanted} for alias in shown})

    # --- answers ---

    async def _show(self, subject: IdentitySubject) -> JSON:
        common = {
            "id": subject.id,
            "name": subject.name,
            "metadata": subject.metadata or None,
            **_times(subject),
            **_NAMESPACE,
            "policies": list(subject.policies),
        }
        if subject.kind == GROUP:
            return common | self._group_fields(subject)
        return common | await self._entity_fields(subject)

    def _group_fields(self, group: IdentitySubject) -> dict[str, Any]:
        alias = self._show_alias(group, group.aliases[0], is_whole=False) if group.aliases else {}
        return {
            "type": "external" if group.is_external else "internal",
            "alias": alias,
            "member_entity_ids": self._index.below("entity-members", group.id),
            "member_group_ids": self._index.below("group-members", group.id) or None,
            "parent_group_ids": list(group.groups) or None,
            "modify_index": group.version,
        }

    async def _entity_fields(self, entity: IdentitySubject) -> dict[str, Any]:
        aliases = [self._show_alias(entity, alias) for alias in entity.aliases]
        groups = sorted(await self._rows.with_parents(entity.groups))
        shown: dict[str, Any] = {
            "aliases": aliases,
            "disabled": entity.is_disabled,
            "merged_entity_ids": list(entity.merged) or None,
            "group_ids": groups,
            "direct_group_ids": [id_ for id_ in groups if id_ in entity.groups],
            "inherited_group_ids": [id_ for id_ in groups if id_ not in entity.groups],
        }
        if entity.ssh_keys:
            shown["num_ssh_keys"] = len(entity.ssh_keys)  # which Vault lacks
        return {**shown, **_until(entity), **await self._emails(entity)}

    async def _emails(self, entity: IdentitySubject) -> JSON:
        """Returns the field `provider_emails`, which Vault lacks, if a provider has sent an address."""
        emails = [
            {"email": email.address, "verified": email.is_verified, "mount_accessor": alias.accessor}
            for alias in entity.aliases
            if (email := await provider_emails.read(self._rows, alias))
        ]
        return {"provider_emails": emails} if emails else {}

    def _show_alias(
        self, owner: IdentitySubject, alias: IdentityAlias, *, is_whole: bool = True
    ) -> dict[str, Any]:
        mount = self._methods().get(alias.accessor)
        only_of_whole = {"custom_metadata": alias.custom_metadata or None, "local": False} if is_whole else {}
        return {
            "id": alias.id,
            "canonical_id": owner.id,
            "name": alias.name,
            "mount_accessor": alias.accessor,
            "mount_path": f"{mount.path}/" if mount else "",
            "mount_type": mount.type if mount else "",
            "metadata": alias.metadata or None,
            **only_of_whole,
            "merged_from_canonical_ids": None,
            **_times(alias),
        }


def _until(entity: IdentitySubject) -> JSON:
    """Returns the field `until`, which Vault lacks, if the entity has an end date."""
    return {"until": fields.show_time(entity.until_s * 10**9)} if entity.until_s else {}


def _times(row: IdentitySubject | IdentityAlias) -> dict[str, Any]:
    return {
        "creation_time": fields.show_time(row.created_ns),
        "last_update_time": fields.show_time(row.updated_ns),
    }


def _with_info(info: Mapping[str, JSON]) -> SecretsResponse:
    if not info:
        raise errors.NotFound
    return SecretsResponse(data={"keys": sorted(info), "key_info": info})
