"""The parts of *People* that show what keeps somebody from signing in, end a lockout, and remove somebody
who was added by mistake.
"""

from collections.abc import Mapping
from typing import Final
from urllib.parse import quote

from starlette.responses import Response

from aspenfs.features.access.core.identity.rows import IdentitySubject
from aspenfs.features.access.core.logins.userpass import PasswordUsers
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.features.access.service import removal
from aspenfs.features.site.web.people.person_resets import chosen_login
from aspenfs.features.site.web.visit import Visit, redirect

ACTIONS: Final = ("unlock", "remove")
_LOCKED_USERS: Final = "sys/locked-users"


async def status(core: AccessCore, authorizer: Authorizer, entity: IdentitySubject) -> str | None:
    """Returns "active", or why an enabled person cannot sign in; None if the visitor may not learn that."""
    if not authorizer.may(SecretsOperation.READ, f"identity/entity/id/{entity.id}"):
        return None
    passwords = await core.opened().logins.passwords_of(entity)
    if not passwords:
        return "active" if entity.aliases else "no login"
    if not authorizer.may(SecretsOperation.READ, _LOCKED_USERS):
        return None
    if await _locked_logins(passwords):
        return "locked out"
    for login, users in passwords.items():
        if await users.has_password(login.rpartition(":")[2]):
            return "active"
    return "no password"


async def _locked_logins(passwords: Mapping[str, PasswordUsers]) -> list[str]:
    return [
        login
        for login, users in passwords.items()
        if await users.lockouts.is_locked(login.rpartition(":")[2])
    ]


async def offers(core: AccessCore, authorizer: Authorizer, person: JSON) -> JSON:
    """Returns the person's `locked_logins`, and whether the page offers to remove them."""
    opened = core.opened()
    entity = await opened.personal.get(person["id"])
    passwords = await opened.logins.passwords_of(entity)
    may_see_lockouts = authorizer.may(SecretsOperation.READ, _LOCKED_USERS)
    locked_logins = await _locked_logins(passwords) if may_see_lockouts else []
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
