"""The parts of a person's page that end a lockout, and remove somebody who was added by mistake."""

from typing import Final
from urllib.parse import quote

from starlette.responses import Response

from aspenfs.access.core.request import JSON, SecretsOperation
from aspenfs.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.access.service import removal
from aspenfs.features.site.web.person_resets import chosen_login
from aspenfs.features.site.web.visit import Visit, redirect

ACTIONS: Final = ("unlock", "remove")


async def offers(core: AccessCore, authorizer: Authorizer, person: JSON) -> JSON:
    """Returns the person's `locked_logins`, and whether the page offers to remove them."""
    opened = core.opened()
    entity = await opened.personal.get(person["id"])
    locked_logins = []
    passwords = await opened.logins.passwords_of(entity)
    if authorizer.may(SecretsOperation.READ, "sys/locked-users"):
        for login, users in passwords.items():
            if await users.lockouts.is_locked(login.rpartition(":")[2]):
                locked_logins.append(login)
    # Whether they have ever signed in takes a search of the audit trail, which is left to the button.
    has_only_passwords = len(passwords) == len(entity.aliases)
    may_remove = has_only_passwords and authorizer.may(
        SecretsOperation.DELETE, f"identity/entity/id/{entity.id}"
    )
    return {"locked_logins": locked_logins, "may_remove": may_remove}


async def answer(
    core: AccessCore, by: CallerCredentials, authorizer: Authorizer, visit: Visit, person: JSON
) -> Response:
    """Handles one of ACTIONS."""
    if visit.form["action"] == "remove":
        await removal.remove(core, by, {"name": person["id"]})
        return redirect("/people")
    login = chosen_login(visit, person)
    mount = (await core.opened().mounts.table())[f"auth/{login.method}"]
    await authorizer.request(
        SecretsOperation.UPDATE, f"sys/locked-users/{mount.accessor}/unlock/{login.user}", {}
    )
    return redirect(f"/people/{quote(person['id'])}")
