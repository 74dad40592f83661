"""The routes below identity/, which are part of the table in `core/routes.py`."""

from typing import Final

from aspenfs.features.access.core.schema import NONE, ApiRoute, Fields

_ENTITY: Final = Fields("id name metadata policies disabled until", external_id="", scim_client_id="")
_GROUP: Final = Fields("id name metadata policies type member_entity_ids member_group_ids", scim_client_id="")
_GROUP_ALIAS: Final = Fields("id name mount_accessor canonical_id")
_ENTITY_ALIAS: Final = _GROUP_ALIAS | Fields("entity_id custom_metadata", external_id="", issuer="")
_LOOKUP: Final = Fields("id name alias_id alias_name alias_mount_accessor")
# `force` overrides conflicts between MFA secrets, of which there are none.
_MERGE: Final = Fields("from_entity_ids to_entity_id conflicting_alias_ids_to_keep", force=(True, False))


def _routes(kind: str, accepted: Fields, *keys: str) -> list[ApiRoute]:
    """Returns identity/KIND, and for each key such as `id`, identity/KIND/id and identity/KIND/id/{id}."""
    routes = [ApiRoute(f"identity/{kind}", update=accepted)]
    for key in keys:
        others = Fields(" ".join(accepted.taken - {key}), **accepted.unsupported)
        routes += [
            ApiRoute(f"identity/{kind}/{key}", list=NONE),
            ApiRoute(f"identity/{kind}/{key}/{{{key}}}", read=NONE, update=others, delete=NONE),
        ]
    return routes


ROUTES: Final = (
    *_routes("entity", _ENTITY, "id", "name"),
    *_routes("entity-alias", _ENTITY_ALIAS, "id"),
    *_routes("group", _GROUP, "id", "name"),
    *_routes("group-alias", _GROUP_ALIAS, "id"),
    ApiRoute("identity/entity/batch-delete", update=Fields("entity_ids")),
    ApiRoute("identity/entity/merge", update=_MERGE),
    # Vault lacks these three. They do the work of several routes, and need the rights for those.
    ApiRoute(
        "identity/entity/edit",
        update=Fields("name aliases inherit same_person"),
        admitted_as="identity/lookup/entity",
    ),
    ApiRoute(
        "identity/group/edit",
        update=Fields("name policies add_ids remove_ids alias inherit"),
        admitted_as="identity/lookup/group",
    ),
    ApiRoute(
        "identity/grants",
        update=Fields("name allow disallow write secrets only_add with_namesake"),
        admitted_as="identity/lookup/entity",
    ),
    ApiRoute("identity/lookup/entity", update=_LOOKUP),
    ApiRoute("identity/lookup/group", update=_LOOKUP),
)
FOLDED: Final = ("identity/entity/name/{name}", "identity/group/name/{name}")
