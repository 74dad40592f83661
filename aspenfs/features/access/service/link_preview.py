"""Says which rights would move if a login or a Unix account were linked to a person. It changes nothing.

identity.preview-link
    params  name; login, as METHOD:NAME; groups, which somebody who is about to be invited will join
    result  {moves}: one sentence for each kind of right and direction
"""

from collections.abc import Collection, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.identity.built_in import ADMINISTRATORS
from aspenfs.features.access.core.identity.names import ENTITY, GROUP, NAME_BYTES_MAX
from aspenfs.features.access.core.logins import grant_texts
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.features.access.service.holders import resolve
from aspenfs.host.accounts import find_account

_PATH: Final = "identity/lookup/entity"
_NAMED_MAX: Final = 20  # groups, policies or shared paths in one sentence


async def preview(core: AccessCore, by: CallerCredentials, params: JSON) -> JSON:
    authorizer = await core.permit(
        by, SecretsOperation.UPDATE, _PATH, lambda authorizer: authorizer.may(SecretsOperation.UPDATE, _PATH)
    )
    name = fields.text(params, "name")[: NAME_BYTES_MAX + 1]
    login = fields.text(params, "login")
    if ":" not in login:
        raise errors.InvalidArgument("login: must have the form METHOD:NAME")
    opened = core.opened()
    index = opened.identities.index
    person_id = index.named(ENTITY, name)
    joined = fields.texts(params, "groups")
    joined_ids = [id_ for group in joined if (id_ := index.named(GROUP, group[: NAME_BYTES_MAX + 1]))]
    groups = {*joined, *index.group_names(person_id, ())}
    groups |= {group.name for group in (await opened.identities.with_parents(joined_ids)).values()}
    policies = {
        *(await opened.people.named(name)).policies,
        *(await opened.people.in_groups(joined_ids)).policies,
    }
    if ADMINISTRATORS in groups:  # also if the first administrator's invitation is about to create the group
        policies.add(ADMINISTRATORS)
    method, _, account = login.partition(":")
    receiver = f"every process of the Unix account {account}" if method == "unix" else f"the login {login}"
    rights = [*await _rights(core, authorizer, groups, policies), "their roles in repositories"]
    moves = [f"{receiver} gets these rights of {name}, and all later ones: {'; '.join(rights)}"]
    if gained := await _rights(core, authorizer, *await _held_by(core, login, person_id)):
        moves.append(f"every login of {name} gets these rights of {login}: {'; '.join(gained)}")
    if method == "unix":
        moves.append(
            f"every login of {name} gets the files and groups of the Unix account {account}, "
            "in each export with --trust login that it may mount"
        )
    return {"moves": moves}


async def _held_by(core: AccessCore, login: str, person_id: str) -> tuple[set[str], set[str]]:
    """Returns the groups and policies that a login brings: of its identity, and through its Unix groups."""
    opened = core.opened()
    index = opened.identities.index
    groups = set[str]()
    policies = set[str]()
    resolved = await resolve(core, login)
    if resolved is None or not resolved.is_exact:
        return groups, policies
    holder = resolved.holder
    if holder.ids and holder.ids[0] != person_id:
        groups |= index.group_names(holder.ids[0], ())
        policies |= {*(await opened.people.named(holder.name)).policies}
    if login.startswith("unix:") and (account := find_account(login.removeprefix("unix:"))):
        groups |= index.group_names("", account.groups)
        policies |= {*(await opened.people.in_groups(index.local_groups(account.groups))).policies}
    return groups, policies


async def _rights(
    core: AccessCore, authorizer: Authorizer, groups: Collection[str], policies: Collection[str]
) -> list[str]:
    """Puts rights into words. A share's paths are named only to somebody who may read its policy."""
    written = []
    shared = set[str]()
    for policy in sorted(policies):
        if policy.startswith("grant-") and authorizer.may(
            SecretsOperation.READ, f"sys/policies/acl/{policy}"
        ):
            paths = grant_texts.capabilities(await core.opened().policies.text(policy) or "")
            shared.update(grant_texts.value_paths([path for path in paths if "read" in paths[path]]))
        else:
            written.append(policy)
    rights = ["the role of an administrator"] if ADMINISTRATORS in policies else []
    rights += _listed("the groups", [f"@{group}" for group in sorted(groups)])
    rights += _listed("the policies", written)
    return rights + _listed("the grants on", sorted(shared))


def _listed(title: str, names: Sequence[str]) -> list[str]:
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return [f"{title} {', '.join(names[:_NAMED_MAX])}{more}"] if names else []
