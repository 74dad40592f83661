"""Lists the shares of exactly one secret or folder, and the names with which it can be shared.

`sharing.py` changes them. A share of a folder above is listed on that folder's page, where it can end.
"""

from contextlib import suppress

import trio

from aspenfs import errors
from aspenfs.features.access.core.identity.labels import people_labels
from aspenfs.features.access.core.identity.names import ENTITY, GROUP
from aspenfs.features.access.core.policies.policy_store import first_grant
from aspenfs.features.access.core.policies.rules import CAPABILITIES
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer
from aspenfs.features.access.service.holders import names_for
from aspenfs.features.secrets.web.places import SecretPlace


async def shares_of(core: AccessCore, place: SecretPlace) -> list[JSON]:
    """Returns each share's `label`, whether it `writes`, and the `field` and `value` that end it in a form.

    The caller checks that the visitor may see everybody's rights.
    """
    opened = core.opened()
    path = place.path(f"{place.name}*" if place.is_folder else place.name)
    unix_rules = {rule.name for rule in await opened.users.all()}
    shares: dict[tuple[str, str], JSON] = {}  # by field and value: a holder can have several policies
    for policy in opened.policies.names():
        await trio.lowlevel.checkpoint()
        is_of_unix = policy in unix_rules and policy.startswith(("user-", "group-"))
        if not (is_of_unix or policy.startswith("grant-")):
            continue
        allowed = [rule.allows for rule in await opened.policies.rules_of(policy) if rule.path == path]
        if not any(allows & CAPABILITIES["read"] for allows in allowed):
            continue
        share = _of_unix(policy) if is_of_unix else await _of_identity(core, place.authorizer, policy)
        if share is None:
            continue
        key = share["field"], share["value"]
        writes = any(allows & CAPABILITIES["update"] for allows in allowed)
        shares[key] = {**share, "writes": writes or shares.get(key, {}).get("writes", False)}
    return sorted(shares.values(), key=lambda share: share["label"].lower())


def _of_unix(policy: str) -> JSON:
    kind, _, name = first_grant(policy).partition("-")
    label = f"the Unix {'account' if kind == 'user' else 'group'} {name}"
    return {"label": label, "field": "rule", "value": policy}


async def _of_identity(core: AccessCore, authorizer: Authorizer, policy: str) -> JSON | None:
    """Describes the share of the person or group that holds a grant, or returns None if nobody does."""
    opened = core.opened()
    id_ = policy.removeprefix("grant-")
    id_ = opened.identities.index.one("merged", id_) or id_
    holder = await opened.identities.get(ENTITY, id_) or await opened.identities.get(GROUP, id_)
    if holder is None or policy not in holder.grants:
        return None
    people = [(holder.name, holder.id)] if holder.kind == ENTITY else []
    labels = people_labels(await names_for(core, authorizer.subject, people))
    return {
        "label": labels.get(holder.name, holder.listed_name),
        "field": "name",
        "value": holder.listed_name,
    }


async def suggested_names(core: AccessCore, authorizer: Authorizer) -> list[tuple[str, str]]:
    """Returns the people and @groups that the visitor may list, with a login for each generated name."""
    people = await _names(authorizer, ENTITY)
    labels = people_labels(await names_for(core, authorizer.subject, people))
    groups = [(f"@{name}", "") for name, _ in await _names(authorizer, GROUP)]
    return [*((name, labels.get(name, "")) for name, _ in people), *groups]


async def _names(authorizer: Authorizer, kind: str) -> list[tuple[str, str]]:
    """Returns the name and the id of each entity or group that is not suspended."""
    path = f"identity/{kind}/id/"
    listed = {}
    if authorizer.may(SecretsOperation.LIST, path):
        with suppress(errors.NotFound):  # there are none
            listed = ((await authorizer.request(SecretsOperation.LIST, path)).data or {})["key_info"]
    return sorted((entry["name"], id_) for id_, entry in listed.items() if not entry.get("disabled"))
