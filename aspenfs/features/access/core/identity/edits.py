"""The changes that administrators make to entities, groups and their aliases, with Vault's rules."""

import shlex
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.decision import Subject, decide
from aspenfs.features.access.core.identity import end_dates
from aspenfs.features.access.core.identity.index import TOKEN
from aspenfs.features.access.core.identity.names import (
    ENTITY,
    GROUP,
    NAME_BYTES_MAX,
    UNIX,
    check_mergeable,
    checked_name,
)
from aspenfs.features.access.core.identity.people import ALIAS_CHARS_MAX
from aspenfs.features.access.core.identity.reused_names import inheriting
from aspenfs.features.access.core.identity.rows import (
    IdentityAlias,
    IdentityEdit,
    IdentityRows,
    IdentitySubject,
    alias_name,
)
from aspenfs.features.access.core.identity.ssh_keys import KEYS_MAX
from aspenfs.features.access.core.identity.unix.unix_ids import AWAITED, GROUPS_AT_ONCE
from aspenfs.features.access.core.logins import names
from aspenfs.features.access.core.request import DONE, JSON, SecretsOperation, SecretsResponse

MERGED_MAX: Final = 32  # so that all rows of an entity fit into one commit
METADATA_MAX: Final = 64
TEXT_MAX: Final = 512  # characters of a key or value of metadata
_LISTS: Final = ("policies", "aliases", "allow", "disallow", "secrets")  # and the fields with ids


class IdentityEditor:
    """Makes one request's changes in `draft`. Its methods raise InvalidArgument for what is not allowed.

    `accessors` are those of the mounted auth methods.
    """

    def __init__(self, rows: IdentityRows, draft: IdentityEdit, accessors: Collection[str]) -> None:
        self._rows = rows
        self._index = rows.index
        self._draft = draft
        self._accessors = accessors

    async def _existing(self, kind: str, id_: str) -> IdentitySubject:
        subject = await self._draft.get(kind, id_)
        if subject is None:
            raise errors.InvalidArgument(f"invalid {kind} ID {id_[:60]!r}")
        return subject

    # --- entities and groups ---

    async def write(self, kind: str, data: JSON) -> SecretsResponse:
        """Changes the entity or group with the given id, or else name; creates one if there is none."""
        name = fields.text(data, "name", "")
        namesake = self._index.named(kind, name[: NAME_BYTES_MAX + 1])
        id_ = fields.text(data, "id", "")
        former = await self._existing(kind, id_ or namesake) if id_ or namesake else None
        subject = former or self._rows.new(kind)
        if namesake not in ("", subject.id):
            raise errors.InvalidArgument(f"{kind} name is already in use")
        changes: dict[str, Any] = {}
        is_addressed_by_name = former and not id_  # the name may then differ in case, and is no new one
        if name and name != subject.name and not is_addressed_by_name:
            changes["name"] = checked_name(kind, name)
        if data.get("policies") is not None:
            changes["policies"] = tuple(names.policies(fields.texts(data, "policies"), default=False))
            if {"root", names.INTERNAL_POLICY} & set(changes["policies"]):
                raise errors.InvalidArgument(f"policies cannot contain root or {names.INTERNAL_POLICY}")
        if data.get("metadata") is not None:
            changes["metadata"] = _metadata(data, "metadata")
        subject = replace(
            subject, **changes, is_disabled=fields.boolean(data, "disabled", subject.is_disabled)
        )
        created = {"id": subject.id, "name": subject.name}
        if kind == GROUP:
            dropped_ids = await self._write_group(subject, former is None, data)
            if former is None:
                return SecretsResponse(data=created)
            former_name = former.name if former.name != subject.name else ""
            return SecretsResponse(dropped_ids=dropped_ids, former_name=former_name)
        self._draft.put(self._with_end_date(subject, data))
        return SecretsResponse(status=200) if former else SecretsResponse(data={**created, "aliases": None})

    def _with_end_date(self, entity: IdentitySubject, data: JSON) -> IdentitySubject:
        now_ns = self._rows.clock.time_ns()
        entity = replace(entity, until_s=end_dates.requested_s(data, now_ns, entity.until_s))
        enables = not fields.boolean(data, "disabled", True)
        if enables and entity.has_ended(now_ns):
            raise errors.InvalidArgument(
                f"the access of {entity.name} ended on {end_dates.in_words(entity.until_s)}: first move or "
                f"remove that date, on their page or with `aspen identity until {shlex.quote(entity.name)} "
                "WHEN`"
            )
        return entity

    async def _write_group(self, group: IdentitySubject, is_new: bool, data: JSON) -> list[str]:
        """Returns the ids of the members that the group loses."""
        group_type = fields.text(data, "type", "") or ("external" if group.is_external else "internal")
        if group_type not in ("internal", "external"):
            raise errors.InvalidArgument(f"invalid group type {group_type[:40]!r}")
        if not is_new and group.is_external != (group_type == "external"):
            raise errors.InvalidArgument("group type cannot be changed")
        self._draft.put(replace(group, is_external=group_type == "external"))
        entities, groups = (fields.texts(data, f"member_{kind}_ids") for kind in (ENTITY, GROUP))
        if group_type == "external":
            if entities or groups:
                raise errors.InvalidArgument("members can't be set manually for external groups")
            return []
        itself_and_above = {group.id, *await self._rows.with_parents(group.groups)}
        if cycle := itself_and_above & set(groups):
            raise errors.InvalidArgument(f"cyclic relationship detected for member group ID {min(cycle)!r}")
        dropped_ids = []
        for kind, wanted in ((ENTITY, entities), (GROUP, groups)):
            if data.get(f"member_{kind}_ids") is not None:
                dropped_ids += sorted({*self._index.below(f"{kind}-members", group.id)} - {*wanted})
                await self._draft.set_members(kind, group.id, wanted)
        return dropped_ids

    async def delete(self, kind: str, ids: Sequence[str]) -> SecretsResponse:
        dropped_ids = list[str]()
        for id_ in ids:
            if subject := await self._draft.get(kind, id_):
                if kind == GROUP:
                    dropped_ids += self._index.below("entity-members", id_)
                    dropped_ids += self._index.below("group-members", id_)
                    await self._empty(subject)
                self._draft.remove(subject)
        return SecretsResponse(dropped_ids=dropped_ids)

    async def _empty(self, group: IdentitySubject) -> None:
        """Removes all members from a group. A login that joins it meanwhile makes the attempt fail."""
        self._draft.exclude_logins()
        for kind in (ENTITY, GROUP):
            await self._draft.set_members(kind, group.id, ())

    async def merge(self, data: JSON) -> SecretsResponse:
        """Moves the aliases, groups, tokens and SSH keys of some entities to another, and deletes them.

        The heir records their ids in `merged`, by which their tokens find it. Of their policies it gets only
        those of `aspen secrets allow`, and it gets none of their metadata.
        """
        heir = await self._existing(ENTITY, fields.text(data, "to_entity_id"))
        sources = [
            await self._existing(ENTITY, id_) for id_ in sorted({*fields.texts(data, "from_entity_ids")})
        ]
        _check_merge(heir, sources)
        everyone = [heir, *sources]
        aliases = _merged_aliases(everyone, fields.texts(data, "conflicting_alias_ids_to_keep"))
        groups = await self._merged_groups(everyone, aliases)
        merged = (*heir.merged, *(id_ for source in sources for id_ in (source.id, *source.merged)))
        if len(merged) > MERGED_MAX:
            raise errors.InvalidArgument(f"cannot merge more than {MERGED_MAX} entities into one")
        heir = replace(heir, ssh_keys=tuple(key for entity in everyone for key in entity.ssh_keys))
        if len(heir.ssh_keys) > KEYS_MAX:
            raise errors.InvalidArgument(
                f"an entity cannot have more than {KEYS_MAX} SSH keys: remove some first"
            )
        if grants := [name for source in sources for name in source.grants]:
            heir = replace(heir, policies=tuple(sorted({*heir.policies, *grants})))
        for source in sources:
            self._draft.remove(source)
        self._draft.put(replace(heir, aliases=tuple(aliases), groups=tuple(sorted(groups)), merged=merged))
        return DONE

    async def _merged_groups(
        self, everyone: Sequence[IdentitySubject], aliases: Sequence[IdentityAlias]
    ) -> set[str]:
        """Returns the entities' groups, without the memberships that came from an alias outside `aliases`."""
        groups: set[str] = set()
        for entity in everyone:
            for lost in (alias for alias in entity.aliases if alias not in aliases):
                entity = replace(entity, groups=await self._draft.groups_apart_from(entity, lost.accessor))
            groups.update(entity.groups)
        return groups

    # --- the commands of `aspen identity`, which give aliases as ACCESSOR:NAME ---

    async def link(self, data: JSON, by: Subject) -> SecretsResponse:
        """Gives `aliases` to the entity `name`, and merges the generated entities that have them into it."""
        name = fields.text(data, "name")
        if not (id_ := self._index.named(ENTITY, name[: NAME_BYTES_MAX + 1])):
            id_ = await self._write_named(ENTITY, **_permitted(by, ENTITY, {"name": name}))
        warnings = []
        for alias in dict.fromkeys(fields.texts(data, "aliases")):
            accessor, _, name = alias.partition(":")
            self._check_alias(ENTITY, accessor, name)
            linked = await self._rows.by_alias(ENTITY, accessor, name)
            wanted = {"canonical_id": id_, "mount_accessor": accessor, "name": name}
            if linked is None:
                await self.write_alias(ENTITY, _permitted(by, "entity-alias", wanted))
            elif linked.id == id_ and accessor == UNIX:
                _permitted(by, "entity-alias", wanted)
                warnings += self._record_again(name)
            elif linked.id != id_ and (holder := await self._draft.get(ENTITY, linked.id)):
                merge = _permitted(by, "entity/merge", {"to_entity_id": id_, "from_entity_ids": [holder.id]})
                has_settings = bool({*holder.policies} - {*holder.grants} or holder.metadata)
                check_mergeable(name, holder.id, holder.name, has_settings)
                await self.merge(merge)
        await self._inherit(ENTITY, id_, data, by)
        return SecretsResponse(data={"id": id_}, warnings=warnings)

    def _record_again(self, linked: str) -> list[str]:
        """Records this host's numbers for a linked account and its groups. Returns what that replaces."""
        unix_ids = self._rows.unix_ids
        if (ids := unix_ids.on_host(linked)) is None:
            return []
        replaced = []
        if (former := unix_ids.recorded_user(linked)) != ids.user:
            self._draft.record_user(linked, ids.user)
            if former is not None and former != AWAITED:
                replaced.append(
                    f"the link is now to {ids.user.name} with uid {ids.user.number}, in place of "
                    f"{former.name} with uid {former.number}"
                )
        differing = [group for group in ids.groups if group != unix_ids.recorded_group(group.name)]
        for group in differing[:GROUPS_AT_ONCE]:  # the status goes on naming any others
            self._draft.record_group(group)
            if former := unix_ids.recorded_group(group.name):
                replaced.append(
                    f"the group {group.name} now has gid {group.number} for all logins, in place of "
                    f"{former.number}"
                )
        return replaced

    async def edit_group(self, data: JSON, by: Subject) -> SecretsResponse:
        """Adds and removes members of the group `name`, or sets its `alias`; and replaces its `policies`."""
        name = fields.text(data, "name")
        alias = fields.text(data, "alias", "")
        added = fields.texts(data, "add_ids")
        removed = fields.texts(data, "remove_ids")
        existing_id = self._index.named(GROUP, name[: NAME_BYTES_MAX + 1])
        if removed and not added and not existing_id:
            raise errors.InvalidArgument(f"there is no group {name[:60]!r}, so nobody was removed")
        group_type = ""
        if added or removed:
            group_type = "internal"
        elif alias:
            group_type = "external"
        # The caller needs the right to make the same change by a write of the whole group, as in Vault.
        whole = {"name": name, "type": group_type or None, "policies": data.get("policies")}
        if added or removed:
            members = self._index.below("entity-members", existing_id) if existing_id else ()
            whole["member_entity_ids"] = sorted({*members, *added} - {*removed})
        _permitted(by, GROUP, {field: value for field, value in whole.items() if value is not None})
        if existing_id and data.get("policies") is not None:  # only `disallow` ends a grant
            grants = (await self._existing(GROUP, existing_id)).grants
            data = {**data, "policies": [*fields.texts(data, "policies"), *grants]}
        id_ = await self._write_named(GROUP, name, type=group_type, policies=data.get("policies"))
        for member_id in (*added, *removed):
            member = await self._existing(ENTITY, member_id)
            groups = {*member.groups} - {id_} if member_id in removed else {*member.groups, id_}
            self._draft.put(replace(member, groups=tuple(sorted(groups))))
        if alias:
            accessor, _, claimed = alias.partition(":")
            wanted = {"canonical_id": id_, "mount_accessor": accessor, "name": claimed}
            former = (await self._existing(GROUP, id_)).aliases
            wanted["id"] = former[0].id if former else ""
            await self.write_alias(GROUP, _permitted(by, "group-alias", wanted))
        await self._inherit(GROUP, id_, data, by)
        return SecretsResponse(data={"id": id_})

    async def _inherit(self, kind: str, id_: str, data: JSON, by: Subject) -> None:
        """With the field `inherit`, lets a subject take over the paths of earlier owners of its name."""
        if fields.boolean(data, "inherit", False):
            metadata = inheriting(await self._existing(kind, id_), self._rows.former_names)
            await self.write(kind, _permitted(by, kind, {"id": id_, "metadata": metadata}))

    async def _write_named(self, kind: str, name: str, **data: Any) -> str:
        """Changes or creates the entity or group `name`, and returns its id."""
        if not name:
            raise errors.InvalidArgument("name: must not be empty")
        created = (await self.write(kind, {"name": name, **data})).data
        return str(created["id"]) if created else self._index.named(kind, name)

    # --- aliases ---

    async def _alias(self, kind: str, id_: str) -> tuple[IdentitySubject, IdentityAlias] | None:
        """Returns the owner of the alias with this id, and that alias; or None."""
        owner = await self._draft.get(kind, self._index.one(f"{kind}-alias-id", id_[:NAME_BYTES_MAX]))
        return next(((owner, alias) for alias in owner.aliases if alias.id == id_), None) if owner else None

    async def write_alias(self, kind: str, data: JSON) -> SecretsResponse:
        """Changes the alias with the given id, or else name and mount; creates one if there is none.

        It builds a new alias, lets that replace the stored one, and gives it to its owner. The owner is the
        one that the request names, or else the present one, or else a new entity or external group.
        """
        accessor, name, known = await self._addressed_alias(kind, data)
        alias = await self._rows.new_alias(accessor, name)
        owner_id = fields.text(data, "canonical_id", "") or fields.text(data, "entity_id", "")
        if known is not None:
            former_owner, old_alias = known
            owner_id = owner_id or former_owner.id
            alias = await self._supersede(
                former_owner, old_alias, alias, changes_owner=owner_id != former_owner.id
            )
        is_new_login = known is None or (known[1].accessor, known[1].name) != (accessor, name)
        if is_new_login and (kind, accessor) == (ENTITY, UNIX):
            ids = self._rows.unix_ids.on_host(name)
            self._draft.record_user(name, ids.user if ids else AWAITED)
        if data.get("custom_metadata") is not None:
            alias = replace(alias, custom_metadata=_metadata(data, "custom_metadata"))
        new_owner = replace(self._rows.new(kind), is_external=kind == GROUP)
        owner = await self._existing(kind, owner_id) if owner_id else new_owner
        _check_alias_owner(kind, owner, alias)
        self._draft.put(replace(owner, aliases=(*owner.aliases_outside(accessor), alias)))
        return SecretsResponse(data={"id": alias.id, "canonical_id": owner.id}, alias_owner=owner.id)

    async def _addressed_alias(
        self, kind: str, data: JSON
    ) -> tuple[str, str, tuple[IdentitySubject, IdentityAlias] | None]:
        """Returns the accessor and name to write, and the alias to change with its owner, if there is one."""
        id_ = fields.text(data, "id", "")
        known = await self._alias(kind, id_) if id_ else None
        if id_ and known is None:
            raise errors.InvalidArgument("invalid alias ID provided")
        name = fields.text(data, "name", "")
        accessor = fields.text(data, "mount_accessor", "")
        if known:
            _, stored = known
            name = name or stored.name
            accessor = accessor or stored.accessor
        name = alias_name(accessor, name)
        self._check_alias(kind, accessor, name)
        holder = await self._rows.by_alias(kind, accessor, name)
        held_alias = holder.alias_in(accessor) if holder is not None else None
        if held_alias and held_alias.id != id_:
            # Name and mount select a stored alias only for an entity, and only if no id selects another.
            if known is not None or kind == GROUP:
                raise errors.InvalidArgument("combination of mount and alias name is already in use")
            known = await self._alias(kind, held_alias.id)
        return accessor, name, known

    async def _supersede(
        self, former: IdentitySubject, old: IdentityAlias, alias: IdentityAlias, *, changes_owner: bool
    ) -> IdentityAlias:
        """Returns `alias` with what it keeps of `old`, whose owner is `former`.

        If the login or the owner changes, `former` loses `old` and the memberships that came from it.
        """
        is_same_login = (old.accessor, old.name) == (alias.accessor, alias.name)
        alias = replace(alias, id=old.id, created_ns=old.created_ns, custom_metadata=old.custom_metadata)
        alias = replace(alias, metadata=old.metadata if is_same_login else {})
        if is_same_login and former.groups != await self._draft.groups_apart_from(former, alias.accessor):
            # The memberships that logins have given expire from this time, so an edit must not renew it.
            alias = replace(alias, updated_ns=old.updated_ns)
        if not is_same_login or changes_owner:
            await self._detach(former, old)
        return alias

    def _check_alias(self, kind: str, accessor: str, name: str) -> None:
        is_in_clear = accessor in (UNIX, TOKEN)
        bytes_max = NAME_BYTES_MAX if is_in_clear else ALIAS_CHARS_MAX
        if not 0 < len(name.encode(errors="replace")) <= bytes_max:
            raise errors.InvalidArgument(f"name: the alias name must be 1 to {bytes_max} bytes long")
        if accessor not in self._accessors:
            raise errors.InvalidArgument(
                f"invalid mount accessor {accessor[:60]!r}: read sys/auth for the accessors"
            )
        if kind == ENTITY and is_in_clear and name.lower() in ("root", "0"):
            raise errors.InvalidArgument("name: root cannot have an identity, so that nobody can lock it out")

    async def delete_alias(self, kind: str, id_: str) -> SecretsResponse:
        if known := await self._alias(kind, id_):
            owner, alias = known
            await self._detach(owner, alias)
            return SecretsResponse(alias_owner=owner.id)
        return DONE

    async def forget_mount(self, accessor: str) -> None:
        """Deletes the aliases of an auth method, and the memberships that its logins have given."""
        for kind in (GROUP, ENTITY):
            for key in self._index.below(f"{kind}-alias", accessor):
                owner = await self._draft.get(kind, self._index.one(f"{kind}-alias", accessor, key))
                if owner is not None and (alias := owner.alias_in(accessor)):
                    await self._detach(owner, alias)

    async def _detach(self, owner: IdentitySubject, alias: IdentityAlias) -> None:
        """Removes an alias, with the memberships in external groups that came from it."""
        if owner.kind == GROUP:
            await self._empty(owner)
        else:
            owner = replace(owner, groups=await self._draft.groups_apart_from(owner, alias.accessor))
        self._draft.put(replace(owner, aliases=owner.aliases_outside(alias.accessor)))


def _check_merge(heir: IdentitySubject, sources: Sequence[IdentitySubject]) -> None:
    if not sources or any(source.id == heir.id for source in sources):
        raise errors.InvalidArgument("from_entity_ids: must name entities other than to_entity_id")
    if not heir.is_disabled and any(source.is_disabled for source in sources):
        raise errors.InvalidArgument("the merge would enable a disabled entity: enable it first")
    for source in sources:
        heir_ends_in_time = 0 < heir.until_s <= source.until_s
        if source.until_s and not heir_ends_in_time:
            raise errors.InvalidArgument(
                f"the merge would remove the end date of {source.name}: remove it, or give it to {heir.name}"
            )


def _merged_aliases(everyone: Sequence[IdentitySubject], kept_ids: Collection[str]) -> list[IdentityAlias]:
    """Returns one alias for each auth method. If the entities have several, `kept_ids` must have one's id."""
    aliases: list[IdentityAlias] = []
    for accessor in sorted({alias.accessor for entity in everyone for alias in entity.aliases}):
        rivals = [alias for entity in everyone if (alias := entity.alias_in(accessor))]
        chosen = rivals if len(rivals) == 1 else [alias for alias in rivals if alias.id in kept_ids]
        if len(chosen) != 1:
            raise errors.InvalidArgument(
                f"conflicting aliases of {accessor}: name one of "
                f"{', '.join(alias.id for alias in rivals)} in conflicting_alias_ids_to_keep"
            )
        aliases += chosen
    return aliases


def _check_alias_owner(kind: str, owner: IdentitySubject, alias: IdentityAlias) -> None:
    """An entity may have one alias in each auth method, and an external group only one alias."""
    if kind == GROUP and not owner.is_external:
        raise errors.InvalidArgument("alias can't be set on an internal group")
    for other in owner.aliases:
        is_rival = kind == GROUP or other.accessor == alias.accessor
        if is_rival and other.id != alias.id:
            raise errors.InvalidArgument(f"this {kind} already has the alias {other.id}: delete it first")


def _permitted(by: Subject, route: str, data: JSON) -> JSON:
    """Returns `data` if `by` may write it to a route of identity/. Raises AccessDenied."""
    decide(by, SecretsOperation.UPDATE, f"identity/{route}", data=data).require()
    return data


def check_fields(data: JSON) -> None:
    """Raises InvalidArgument for a field of the wrong type, also if the request would not get to it."""
    for name in (name for name, value in data.items() if value is not None):
        if name.endswith("metadata"):
            _metadata(data, name)
        elif name in ("disabled", "inherit", "write", "only_add", "with_namesake", "same_person"):
            fields.boolean(data, name)
        elif name in _LISTS or "_ids" in name:
            fields.texts(data, name)
        else:
            fields.text(data, name)


def _metadata(data: JSON, name: str) -> dict[str, str]:
    """Returns a field that is an object, or `KEY=VALUE` once or in a list, as Vault's command sends it."""
    value = data[name] or {}
    pairs = [value] if isinstance(value, str) else value
    if isinstance(pairs, list) and all(isinstance(pair, str) and "=" in pair for pair in pairs):
        value = dict(pair.split("=", 1) for pair in pairs)
    if not isinstance(value, Mapping):
        raise errors.InvalidArgument(f"{name}: must be an object, or KEY=VALUE")
    metadata = {key: fields.text(value, key, "") for key in value}
    do_all_fit = all(0 < len(key) <= TEXT_MAX and len(text) <= TEXT_MAX for key, text in metadata.items())
    if len(metadata) > METADATA_MAX or not do_all_fit:
        raise errors.InvalidArgument(
            f"{name}: at most {METADATA_MAX} keys are allowed, with up to {TEXT_MAX} characters in each key "
            "and value"
        )
    return metadata
