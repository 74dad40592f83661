"""The forms that create a repository, and that change its settings, access and rules."""

import hashlib
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any
from urllib.parse import quote

from starlette.responses import Response

from aspenfs import errors
from aspenfs.access.core.request import SecretsOperation
from aspenfs.features.forge.core import policy_file
from aspenfs.features.forge.core.names import HEADS, check_repository, listed_patterns, printable_ref
from aspenfs.features.forge.core.policy import (
    ROLES,
    RefRule,
    RepositorySettings,
    change_settings,
    ref_pattern,
)
from aspenfs.features.forge.service.guest_shares import GuestShares
from aspenfs.features.forge.service.management import METHODS
from aspenfs.features.forge.service.requester import Requester, advice_for
from aspenfs.features.forge.service.rpc import describe_matches
from aspenfs.features.forge.web.authentication import Visitor
from aspenfs.features.forge.web.pages.account import REFUSALS, requester_of, words_in
from aspenfs.features.forge.web.pages.repository_visit import RepositoryVisit
from aspenfs.features.site.api import Visit, WebPage, no_page, number, redirect


async def new_repository(visit: Visit, visitor: Visitor) -> WebPage | Response:
    requester = requester_of(visit, visitor)
    form = visit.form
    page = WebPage("new_repository.html", {"folders": visitor.folders()})
    if not visit.is_post:
        return page
    params = {
        "name": form.get("folder", "") + form.get("name", "").strip(),
        "description": form.get("description", ""),
        "readers": words_in(form.get("readers", "")),
    }
    try:
        created = await METHODS["forge.create"](requester, params)
    except REFUSALS as error:
        return page.refused(error)
    return redirect(_address_after(created, created["name"]))


def _address_after(answer: Mapping[str, Any], name: str) -> str:
    """Returns the page of a new or renamed repository, or its settings if those have a warning."""
    return f"/forge/{quote(name)}{'/-/settings#access' if 'missing_shares' in answer else ''}"


async def answer(repository_visit: RepositoryVisit) -> WebPage | Response:
    if repository_visit.rest:
        raise no_page()
    requester = requester_of(repository_visit.visit, repository_visit.visitor)
    if repository_visit.visit.is_post:
        try:
            result = await _perform(repository_visit, requester, repository_visit.visit.form)
            return redirect(result) if isinstance(result, str) else result
        except REFUSALS as error:
            if isinstance(error, errors.Stale):
                repository_visit.visit.form.clear()  # so that the page shows the policy as it is now
            return (await _page(repository_visit)).refused(error)
    return await _page(repository_visit)


async def _page(repository_visit: RepositoryVisit, removed: RefRule | None = None) -> WebPage:
    """Returns the settings. A rule that was just `removed` fills the form for a new one, as the way back."""
    settings = repository_visit.repository.settings
    visitor = repository_visit.visitor
    if visitor.authorizer is None or not settings.may_administer(visitor.who):
        raise errors.NotPermitted(f"only the admins of {settings.name} may open its settings")
    if not visitor.may_manage(repository_visit.repository):
        advice = advice_for(visitor.authorizer, SecretsOperation.UPDATE, f"forge/{settings.name}")
        raise errors.NotPermitted(f"no policy lets you change the settings of {settings.name}: {advice}")
    return repository_visit.page(
        "settings.html",
        "settings",
        roles={role: getattr(settings, role) for role in ROLES},
        missing_shares=await GuestShares(visitor.service.secrets).missing(settings),
        meanings=policy_file.MEANINGS,
        rules=[asdict(rule) for rule in settings.rules],
        matches=[await describe_matches(repository_visit.repository, rule) for rule in settings.rules],
        removed=removed and asdict(removed),
        edition_seen=_edition(settings),
        may_delete=visitor.may_manage(repository_visit.repository, SecretsOperation.DELETE),
    )


def _edition(settings: RepositorySettings) -> str:
    """Returns a digest of the policy, by which a form notices that somebody has changed it meanwhile."""
    return hashlib.sha256(policy_file.render(settings).encode()).hexdigest()


async def _perform(
    repository_visit: RepositoryVisit, requester: Requester, form: Mapping[str, str]
) -> str | WebPage:
    """Carries out a form, and returns the page that shows the result, or its address."""
    settings = repository_visit.repository.settings
    action = form.get("action", "")
    params: dict[str, Any] = {"name": settings.name}
    match action:
        case "general":
            params["description"], branch = form.get("description", ""), form.get("branch", "").strip()
            if branch != printable_ref(repository_visit.default_ref.removeprefix(HEADS)):
                params["branch"] = branch
            await METHODS["forge.set"](requester, params)
        case "access" | "rule" | "remove-rule":
            if form.get("edition") != _edition(settings):
                raise errors.Stale("somebody else has changed the policy: review it, and try again")
            wanted = change_settings(settings, _policy_change(settings, form))
            params |= {"text": policy_file.render(wanted), "expected": policy_file.render(settings)}
            await METHODS["forge.policy"](requester, params)
            removed = [rule for rule in settings.rules if rule not in wanted.rules]
            if action == "remove-rule" and removed:
                return await _page(repository_visit, removed[0])
            return f"{repository_visit.base}/settings#{'access' if action == 'access' else 'rules'}"
        case "rename":
            new_name = check_repository(form.get("new_name", "").strip())
            renamed = await METHODS["forge.rename"](requester, params | {"new_name": new_name})
            return _address_after(renamed, new_name)
        case "delete":
            if form.get("confirmation", "").strip() != settings.name:
                raise errors.InvalidArgument(f"to delete the repository, type its name: {settings.name}")
            await METHODS["forge.delete"](requester, params)
            return "/forge"
        case _:
            raise errors.InvalidArgument("unknown form: reload the page")
    return f"{repository_visit.base}/settings"


def _policy_change(settings: RepositorySettings, form: Mapping[str, str]) -> dict[str, Any]:
    """Returns the roles or the rules as a form wants them. Rules are counted from 0; the next one is new."""
    if form["action"] == "access":
        return {role: words_in(form.get(role, "")) for role in ROLES}
    rules = [asdict(rule) for rule in settings.rules]
    at = number(form, "rule")
    if form["action"] == "remove-rule":
        return {"rules": rules[:at] + rules[at + 1 :]}
    refs = form.get("refs", "").strip()
    is_kept = at < len(rules) and refs == rules[at]["refs"]  # a stored pattern may have a comma
    rule = {
        "refs": refs if is_kept or not refs else [ref_pattern(name) for name in listed_patterns(refs)],
        "who": words_in(form.get("who", "")),
        "fast_forward": "fast_forward" in form,
        "approvals": number(form, "approvals", 0),
        "reviewers": words_in(form.get("reviewers", "")),
        "checks": [line.strip() for line in form.get("checks", "").split("\n") if line.strip()],
    }
    return {"rules": [*rules[:at], rule, *rules[at + 1 :]]}
