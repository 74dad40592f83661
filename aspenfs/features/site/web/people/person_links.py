"""The parts of the pages of people that make one human one person: likely duplicates, and linking them.

Linking takes two forms. The first changes nothing, and shows the rights that would move.
"""

from collections.abc import Iterable, Sequence
from typing import Final
from urllib.parse import quote

from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.access.core.identity import newcomer
from aspenfs.features.access.core.identity.built_in import EVERYBODY
from aspenfs.features.access.core.identity.duplicates import Duplicates
from aspenfs.features.access.core.identity.names import ENTITY, UNIX, is_generated
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.features.access.service import invitations, link_preview
from aspenfs.features.site.web.forms import digest_of
from aspenfs.features.site.web.visit import Visit, WebPage, redirect

ACTIONS: Final = ("preview-link", "link")
_ENTITIES: Final = "identity/entity/id/"


def own_addresses(core: AccessCore, authorizer: Authorizer, person_id: str) -> list[JSON]:
    """Returns the address that a person has set, which nobody has checked, in the form of a provider's."""
    _, address = core.opened().identities.index.signature_of(person_id)
    is_shown = address and authorizer.may(SecretsOperation.READ, _ENTITIES + person_id)
    return [{"email": address, "verified": False, "is_self_set": True}] if is_shown else []


async def likely_duplicates(core: AccessCore, authorizer: Authorizer, people: Iterable[JSON]) -> list[JSON]:
    """Returns the logins and Unix accounts that are probably those of these people, and are not linked."""
    opened = core.opened()
    duplicates = Duplicates(opened.identities, opened.mounts)
    candidates: list[JSON] = []
    for person in people:
        entity = await opened.identities.get(ENTITY, person["id"])
        if entity is None or not authorizer.may(SecretsOperation.READ, _ENTITIES + entity.id):
            continue
        common = {"id": entity.id, "name": person["name"], "address": "", "is_self_set": False}
        may_link = authorizer.may(SecretsOperation.UPDATE, "identity/entity-alias") and not entity.is_disabled
        if await opened.linked_accounts.has_namesake(entity):
            candidates.append({**common, "login": f"unix:{entity.name.lower()}", "may_link": may_link})
        for duplicate in await duplicates.of(entity.id):
            other = duplicate.entity
            # That pair is listed under the chosen name, into which a link merges the other identity.
            is_reversed = is_generated(entity.name) and not is_generated(other.name)
            if is_reversed or not authorizer.may(SecretsOperation.READ, _ENTITIES + other.id):
                continue
            candidates.append(
                {
                    **common,
                    "login": duplicate.login,
                    "address": duplicate.address,
                    "is_self_set": duplicate.is_self_set,
                    "may_link": may_link and is_generated(other.name) and not other.is_disabled,
                }
            )
    return candidates


async def answer(
    core: AccessCore, by: CallerCredentials, authorizer: Authorizer, visit: Visit, person: JSON
) -> WebPage | Response:
    """Handles one of ACTIONS."""
    login = visit.form.get("login", "")
    candidates = await likely_duplicates(core, authorizer, [person])
    candidate = next((pair for pair in candidates if pair["login"] == login and pair["may_link"]), None)
    if candidate is None:
        raise errors.InvalidArgument("cannot link the login: the login or the person has changed meanwhile")
    opened = core.opened()
    name = opened.identities.index.name_of(person["id"])
    moves = (await link_preview.preview(core, by, {"name": name, "login": login}))["moves"]
    if visit.form["action"] == "preview-link":
        values = {"person": person, "candidate": candidate, "moves": moves, "moves_digest": digest_of(moves)}
        return WebPage("link.html", values)
    visit.shown.require_unchanged("the list of rights that move", moves=digest_of(moves))
    method, _, alias = login.partition(":")
    accessor = UNIX if method == "unix" else (await opened.mounts.table())[f"auth/{method}"].accessor
    change = {"name": name, "aliases": [f"{accessor}:{alias}"]}
    await authorizer.request(SecretsOperation.UPDATE, "identity/entity/edit", change)
    return redirect(f"/people/{quote(person['id'])}")


def links_account(visit: Visit, name: str, groups: Sequence[str]) -> bool:
    """Whether the form that invites confirms a link. Raises InvalidArgument if other rights were shown."""
    confirmed = visit.form.get("link_account")
    if confirmed and confirmed != _confirmation(name, groups):
        raise errors.InvalidArgument(
            "cannot add the user: the name or the groups have changed; review the rights again"
        )
    return bool(confirmed)


async def account_offer(
    core: AccessCore, by: CallerCredentials, name: str, groups: Sequence[str]
) -> JSON | None:
    """Returns what a refused invitation offers if a member has a Unix account of that name."""
    if newcomer.broken_rule(name) or core.opened().identities.index.named(ENTITY, name):
        return None
    if not (await invitations.find_accounts(core, name)).uids:
        return None
    wanted = {"name": name, "login": f"unix:{name}", "groups": [EVERYBODY, *groups]}
    return {**await link_preview.preview(core, by, wanted), "confirmation": _confirmation(name, groups)}


def _confirmation(name: str, groups: Sequence[str]) -> str:
    return ":".join([name, *sorted(groups)])  # no such name has a colon
