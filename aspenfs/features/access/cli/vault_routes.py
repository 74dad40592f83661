"""Edits an entity or a group in several requests, for a caller whose policy allows only Vault's routes."""

from collections.abc import Mapping, Sequence
from typing import Any

from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import Failure, failures
from aspenfs.features.access.cli.requests import ask
from aspenfs.features.access.core.identity.names import check_mergeable


def link(settings: GlobalOptions, name: str, aliases: Sequence[str]) -> str:
    """Gives the aliases ACCESSOR:NAME to the entity `name`, and returns its id."""

    def holder_of(accessor: str, alias: str) -> Mapping[str, Any]:
        return _write(settings, "lookup/entity", alias_mount_accessor=accessor, alias_name=alias)

    entity = _write(settings, "lookup/entity", name=name)
    wanted = [alias.split(":", 1) for alias in aliases]
    for accessor, alias in wanted:
        if (holder := holder_of(accessor, alias)) and holder["id"] != entity.get("id"):
            with failures():
                check_mergeable(
                    alias, holder["id"], holder["name"], bool(holder["policies"] or holder["metadata"])
                )
    id_: str = (entity or _write(settings, "entity", name=name))["id"]
    for accessor, alias in wanted:
        if not (holder := holder_of(accessor, alias)):
            _write(settings, "entity-alias", canonical_id=id_, mount_accessor=accessor, name=alias)
        elif holder["id"] != id_:
            _write(settings, "entity/merge", to_entity_id=id_, from_entity_ids=[holder["id"]])
    return id_


def edit_group(
    settings: GlobalOptions,
    name: str,
    add_ids: Sequence[str],
    remove_ids: Sequence[str],
    alias: str | None,
    policies: str | None,
) -> str:
    """Changes or creates the group `name`, and returns its id."""
    known = _write(settings, "lookup/group", name=name)
    if remove_ids and not add_ids and not known:
        raise Failure(f"there is no group {name!r}, so nobody was removed")
    changes: dict[str, Any] = {} if policies is None else {"policies": policies}
    if add_ids or remove_ids:
        members = {*known.get("member_entity_ids", ()), *add_ids} - {*remove_ids}
        changes |= {"type": "internal", "member_entity_ids": sorted(members)}
    elif alias:
        changes["type"] = "external"
    id_: str = (_write(settings, "group", name=name, **changes) or known)["id"]
    if alias:
        accessor, claimed = alias.split(":", 1)
        former = known.get("alias", {}).get("id", "")
        _write(settings, "group-alias", canonical_id=id_, mount_accessor=accessor, name=claimed, id=former)
    return id_


def _write(settings: GlobalOptions, path: str, **data: Any) -> Mapping[str, Any]:
    return ask(settings, "update", f"identity/{path}", data)["data"] or {}
