"""The page /account, with its forms for name and address, SSH keys, sessions, tokens and password."""

import re
from contextlib import suppress
from typing import Any, Final

import trio
from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.forge.core import scopes
from aspenfs.features.forge.service import accounts
from aspenfs.features.forge.service.requester import Requester
from aspenfs.features.forge.web.authentication import Visitor
from aspenfs.features.site.api import COPY_SCRIPT, Visit, WebPage, no_page, redirect

# What a user can mend in a form. Any other error gets a page of its own.
REFUSALS: Final = (
    errors.InvalidArgument,
    errors.NotPermitted,
    errors.NotFound,
    errors.AlreadyExists,
    errors.Stale,
    errors.TooLarge,
)
_FORMS: Final = {  # the action, with its place on the page and its fields
    "set": ("profile", ("full_name", "email")),
    "add-key": ("keys", ("key", "title")),
    "remove-key": ("keys", ("key",)),
    "create-token": ("tokens", ("name", "ttl")),
    "revoke-token": ("tokens", ("name",)),
    "end": ("sessions", ("accessor",)),
    "end-others": ("sessions", ()),
    "change-password": (
        "password",
        ("user", "password", "one_time_password", "new_password", "repeated_password"),
    ),
}
_REVOCATIONS: Final = ("remove-key", "revoke-token", "end")
_TTLS_S: Final = tuple(days * 86_400 for days in (1, 7, 30, 90, 365))


def requester_of(visit: Visit, visitor: Visitor) -> Requester:
    """Returns the visitor as the caller of self-service methods. Raises AccessDenied without a token."""
    if visitor.is_anonymous:
        raise errors.AccessDenied("you must sign in to see this page")
    return visitor.requester(CallerCredentials(visit.token, remote=visit.peer.remote))


def words_in(text: str) -> list[str]:
    """Returns the names in a field, which commas or white space separate, each once."""
    return list(dict.fromkeys(re.findall(r"[^\s,]+", text)))


def adds_credential(visit: Visit) -> bool:
    """Whether the form adds an SSH key or a token, which would outlast the session and a new password."""
    return visit.form.get("action") in ("add-key", "create-token")


async def answer(visit: Visit, visitor: Visitor) -> WebPage | Response:
    if visit.path != b"account":
        raise no_page()
    requester = requester_of(visit, visitor)
    if not visit.is_post:
        return await _page(visit, requester)
    form = visit.form
    action = visit.form.get("action", "")
    if action not in _FORMS:
        raise errors.InvalidArgument("unknown form: reload the page")
    place, names = _FORMS[action]
    params: dict[str, Any] = {name: form.get(name, "") for name in names}
    if "PRIVATE" in form.get("key", "").upper():
        del form["key"]  # a refused form shows its input again
    if action == "create-token":
        params[form.get("scope", "")] = words_in(form.get("repositories", ""))
    try:
        if action == "set":
            account = await accounts.show(requester, {})
            params = dict(visit.shown.edits(full_name=account["full_name"], email=account["email"]))
        if action == "create-token":
            await _confirm_empty_scopes(visit, requester, params[form.get("scope", "")])
        if action == "change-password":
            await accounts.CHANGE_PASSWORD(requester, params)
            return redirect("/account?changed=password")
        result = await accounts.METHODS[f"account.{action}"](requester, params)
    except REFUSALS as error:
        is_revoked_already = action in _REVOCATIONS and isinstance(error, errors.NotFound)
        if not is_revoked_already:
            return (await _page(visit, requester)).refused(error)
    if action != "create-token":
        return redirect(f"/account#{place}")
    visit.took_effect = True
    form.clear()
    return await _page(visit, requester, result["token"])  # a redirection would have to carry the token


async def _confirm_empty_scopes(visit: Visit, requester: Requester, patterns: list[str]) -> None:
    """Asks before a token gets a repository or folder that matches nothing that its owner may read."""
    paths = scopes.capabilities(patterns[: accounts.PATTERNS_MAX], (), ())
    checked = [path.removeprefix(f"{scopes.PATH}/") for path in paths]
    unmatched = ", ".join([pattern for pattern in checked if not await _has_match(requester, pattern)])
    if unmatched:
        visit.require_confirmed(
            f"you have no repository that matches {unmatched}: correct that, or tick the box to go ahead",
            f"Create it although nothing matches {unmatched} yet",
        )


async def _has_match(requester: Requester, pattern: str) -> bool:
    if pattern == "*":
        return True
    forge = requester.service.forge
    names = await forge.all_names(pattern.removesuffix("/*")) if pattern.endswith("/*") else [pattern]
    for name in names:
        with suppress(errors.NotFound, errors.Stale):
            if requester.may_read(forge.find(name)):
                return True
        await trio.lowlevel.checkpoint()
    return False


async def _page(visit: Visit, requester: Requester, new_token: str = "") -> WebPage:
    try:
        account = await accounts.show(requester, {})
    except errors.NotPermitted as error:  # every page links to this one, whatever the token
        return WebPage("no_account.html", {"cause": str(error)})
    ttls_s = {account["default_ttl_s"], account["max_ttl_s"]}
    ttls_s |= {ttl_s for ttl_s in _TTLS_S if ttl_s < account["max_ttl_s"]}
    held = await accounts.sessions(requester, {}) if "tokens" in account["may_change"] else []
    sessions = [session for session in held if session["kind"] != "personal-token"]
    values = {"account": account, "new_token": new_token, "ttls_s": sorted(ttls_s), **visit.paged(sessions)}
    values["devices"] = await requester.service.secrets.opened().logins.sign_ins.devices(values["rows"])
    address = await visit.login_address(requester.service.secrets)
    values["install"] = address.installing_command(*_login_options(account["password_logins"]))
    values["is_recent"] = visit.is_recent
    values["password_chars_min"] = accounts.PASSWORD_CHARS_MIN
    return WebPage("account.html", values, script=COPY_SCRIPT)


def _login_options(password_logins: list[str]) -> list[str]:
    """Returns the options of `aspen login` for a person whose passwords are these, each as METHOD:USER."""
    if not password_logins:
        return ["--method", "oidc"]
    path, _, user = password_logins[0].rpartition(":")
    return ["--user", user] if path == "userpass" else ["--user", user, "--path", path]
