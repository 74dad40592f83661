"""The forms on a person's page that can end logins: the two resets, and the end of one login.

Each is sent twice. With `sign_out=ask` it changes nothing, and shows what would end. The answer is `yes` or
`no`. A reset skips the question if there is no login to end.
"""

from typing import Final
from urllib.parse import quote

from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.access.core.logins.login_address import LoginAddress
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, CallerCredentials
from aspenfs.features.access.service import invitations, revocation
from aspenfs.features.access.service.invitations import PasswordLogin
from aspenfs.features.site.web.copy_button import COPY_SCRIPT
from aspenfs.features.site.web.forms import digest_of
from aspenfs.features.site.web.visit import Visit, WebPage, redirect

ACTIONS: Final = ("invite-again", "reset-factor", "end-login")


async def answer(core: AccessCore, by: CallerCredentials, visit: Visit, person: JSON) -> WebPage | Response:
    """Handles one of ACTIONS."""
    action = visit.form["action"]
    choice = visit.form.get("sign_out")
    wanted = {"name": person["id"]}
    if action == "end-login":
        wanted["accessor"] = visit.form.get("accessor", "")
    else:
        present = await states(core, person, visit.form.get("login", ""))
        subject = "their second factor" if action == "reset-factor" else "their password or link"
        visit.shown.require_unchanged(subject, credential=present.get(action, ""))
    values = {"person": person, "action": action, "is_question": False, "outcome": None}
    if choice in ("ask", "yes"):  # also for yes, so that a missing right refuses the reset too
        try:
            preview, _ = await revocation.call_and_collect(core, by, "identity.preview-sign-out", wanted)
        except errors.NotFound:  # that login has ended already
            return redirect(f"/people/{quote(person['id'])}")
        if choice == "ask" and preview["ended"]:
            return WebPage("sign_out.html", values | {"is_question": True, "outcome": preview})

    signs_out = choice == "yes"
    if action == "invite-again":
        reset = {"name": str(chosen_login(visit, person)), "end_password": signs_out}
        address = await visit.login_address(core)
        values |= with_link(visit, await invitations.invite_again(core, by, reset), address)
    elif action == "reset-factor":
        await core.request(
            by, SecretsOperation.DELETE, f"{chosen_login(visit, person).path}/second-factor", {}
        )
    if signs_out:
        values["outcome"], _ = await revocation.call_and_collect(core, by, "identity.sign-out", wanted)
    visit.took_effect = True
    if action == "invite-again":
        return WebPage("invited.html", values, script=COPY_SCRIPT)
    return WebPage("sign_out.html", values)


async def states(core: AccessCore, person: JSON, login: str) -> dict[str, str]:
    """Returns, by action, a digest of the credential that it concerns. An unknown login has none."""
    opened = core.opened()
    entity = await opened.personal.get(person["id"])
    users = (await opened.logins.passwords_of(entity)).get(login)
    if users is None:
        return {}
    user = PasswordLogin.parse(login).user
    salt = await users.salt_of(user)
    link_ns = entity.invitation.created_ns if entity.invitation else 0
    return {
        "invite-again": digest_of(salt, link_ns),
        "withdraw": digest_of(salt),
        "reset-factor": await users.factors.key_digest(user),
    }


def with_link(visit: Visit, made: JSON, address: LoginAddress) -> JSON:
    """Returns an invitation as the page shows it, with its whole link."""
    notes = [*made["notes"], address.note] if address.note else made["notes"]
    return {**made, "link": visit.concealed.add(address.url + made["link"]), "notes": notes}


def chosen_login(visit: Visit, person: JSON) -> PasswordLogin:
    if visit.form.get("login") not in person["logins"]:
        raise errors.InvalidArgument("this person no longer has that login")
    return PasswordLogin.parse(visit.form["login"])
