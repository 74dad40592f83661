"""The forms that create a repository, and that change its settings, access and rules."""

from collections.abc import Iterable, Mapping
from dataclasses import asdict
from typing import Any
from urllib.parse import quote

from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.forge.core import policy_file
from aspenfs.features.forge.core.names import HEADS, check_repository, listed_patterns, printable_ref
from aspenfs.features.forge.core.policy import (
    ROLES,
    RefRule,
    RepositorySettings,
    change_settings,
    ref_pattern,
)
from aspenfs.features.forge.core.ports import ANONYMOUS
from aspenfs.features.forge.core.refs.reflog import change_count
from aspenfs.features.forge.core.tracker.items import KINDS
from aspenfs.features.forge.service.guest_shares import GuestShares
from aspenfs.features.forge.service.management import METHODS
from aspenfs.features.forge.service.requester import Requester, advice_for
from aspenfs.features.forge.service.rpc import describe_matches
from aspenfs.features.forge.web.authentication import Visitor
from aspenfs.features.forge.web.pages.account import REFUSALS, requester_of, words_in
from aspenfs.features.forge.web.pages.repository_visit import RepositoryVisit
from aspenfs.features.site.api import Visit, WebPage, digest_of, no_page, number, redirect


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
    """Returns the page of a new or renamed repository, or its settings if those have a remark."""
    has_remark = "missing_shares" in answer or "group_notes" in answer
    return f"/forge/{quote(name)}{'/-/settings#access' if has_remark else ''}"


async def answer(repository_visit: RepositoryVisit) -> WebPage | Response:
    if repository_visit.rest:
        raise no_page()
    requester = requester_of(repository_visit.visit, repository_visit.visitor)
    if repository_visit.visit.is_post:
        try:
            result = await _perform(repository_visit, requester, repository_visit.visit.form)
            return redirect(result) if isinstance(result, str) else result
        except REFUSALS as error:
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
        general=_general_fields(repository_visit),
        roles=_role_fields(settings),
        missing_shares=await GuestShares(visitor.service.secrets).missing(settings),
        group_notes=visitor.service.forge.group_notes(settings),
        meanings=policy_file.MEANINGS,
        rules=[_rule_fields(rule) for rule in settings.rules],
        matches=[await describe_matches(repository_visit.repository, rule) for rule in settings.rules],
        is_rule_removed=removed is not None,
        new_rule=_rule_fields(removed or RefRule("", fast_forward=True)),
        contents=_contents(repository_visit),
        may_delete=visitor.may_manage(repository_visit.repository, SecretsOperation.DELETE),
    )


def _general_fields(repository_visit: RepositoryVisit) -> dict[str, str]:
    return {
        "description": repository_visit.repository.settings.description,
        "branch": printable_ref(repository_visit.default_ref.removeprefix(HEADS)),
    }


def _role_fields(settings: RepositorySettings) -> dict[str, str]:
    return {role: ", ".join(getattr(settings, role)) for role in ROLES}


def _rule_fields(rule: RefRule) -> dict[str, str]:
    return {
        "refs": rule.refs,
        "who": ", ".join(rule.who),
        "approvals": str(rule.approvals),
        "reviewers": ", ".join(rule.reviewers),
        "checks": "\n".join(rule.checks),
        "fast_forward": "on" if rule.fast_forward else "",
    }


def _contents(repository_visit: RepositoryVisit) -> str:
    """Returns a digest that changes with each push, and with each new issue or patch."""
    item_counts = [sum(repository_visit.tracker.counts(kind).values()) for kind in KINDS]
    return digest_of(change_count(repository_visit.repository), item_counts)


async def _perform(
    repository_visit: RepositoryVisit, requester: Requester, form: Mapping[str, str]
) -> str | WebPage:
    """Carries out a form, and returns the page that shows the result, or its address."""
    settings = repository_visit.repository.settings
    shown = repository_visit.visit.shown
    address = f"{repository_visit.base}/settings"
    params: dict[str, Any] = {"name": settings.name}
    shown.require_declared()
    match form.get("action"):
        case "general":
            if edits := shown.edits(**_general_fields(repository_visit)):
                params |= {name: text.strip() for name, text in edits.items()}
                await METHODS["forge.set"](requester, params)
            return f"{address}?saved=general"
        case "access":
            await _save_access(repository_visit, requester)
            return f"{address}?saved=access#access"
        case "rule":
            await _save_rule(repository_visit, requester)
            return f"{address}?saved=rules#rules"
        case "remove-rule":
            return await _page(repository_visit, await _remove_rule(repository_visit, requester))
        case "rename":
            if not shown.edits(new_name=settings.name):
                return address
            new_name = check_repository(form["new_name"].strip())
            renamed = await METHODS["forge.rename"](requester, params | {"new_name": new_name})
            return _address_after(renamed, new_name)
        case "delete":
            if form.get("confirmation", "").strip() != settings.name:
                raise errors.InvalidArgument(f"to delete the repository, type its name: {settings.name}")
            shown.require_unchanged("the content of this repository", contents=_contents(repository_visit))
            await METHODS["forge.delete"](requester, params)
            return "/forge?done=deleted"
    raise errors.InvalidArgument("unknown form: reload the page")


async def _save_access(repository_visit: RepositoryVisit, requester: Requester) -> None:
    settings = repository_visit.repository.settings
    edits = repository_visit.visit.shown.edits(**_role_fields(settings))
    wanted = change_settings(settings, {role: words_in(text) for role, text in edits.items()})
    added_names = set()
    for role in edits:
        kept_names = set(getattr(settings, role))
        if role == "readers":
            kept_names.add(ANONYMOUS)
        added_names |= set(getattr(wanted, role)) - kept_names
    _confirm_unmatched(repository_visit, added_names)
    await _store_policy(requester, settings, wanted)


async def _save_rule(repository_visit: RepositoryVisit, requester: Requester) -> None:
    """Changes the edited fields of a rule, or adds a rule."""
    visit = repository_visit.visit
    settings = repository_visit.repository.settings
    index = _point_form_at_rule(repository_visit)
    former = settings.rules[index] if index < len(settings.rules) else RefRule("")
    fields = _rule_fields(former) | visit.shown.edits(**_rule_fields(former))
    refs = fields["refs"].strip()
    is_kept = refs == former.refs  # a stored pattern may have a comma
    table: dict[str, Any] = {
        "refs": refs if is_kept or not refs else [ref_pattern(name) for name in listed_patterns(refs)],
        "who": words_in(fields["who"]),
        "fast_forward": bool(fields["fast_forward"]),
        "approvals": number(fields, "approvals", 0),
        "reviewers": words_in(fields["reviewers"]),
        "checks": [line.strip() for line in fields["checks"].split("\n") if line.strip()],
    }
    tables = [asdict(rule) for rule in settings.rules]
    tables[index : index + 1] = [table]
    wanted = change_settings(settings, {"rules": tables})
    unmatched_patterns = []
    for rule in wanted.rules:
        is_new_pattern = all(rule.refs != stored.refs for stored in settings.rules)
        if is_new_pattern and not (await describe_matches(repository_visit.repository, rule))["count"]:
            unmatched_patterns.append(rule.refs)
    added_names = set(table["who"]) - set(former.who)  # an unknown reviewer is refused at every entrance
    _confirm_unmatched(repository_visit, added_names, unmatched_patterns)
    await _store_policy(requester, settings, wanted)


async def _remove_rule(repository_visit: RepositoryVisit, requester: Requester) -> RefRule:
    visit = repository_visit.visit
    settings = repository_visit.repository.settings
    index = _point_form_at_rule(repository_visit)
    if index == len(settings.rules):
        raise errors.InvalidArgument("there is no such rule: reload the page")
    removed = settings.rules[index]
    visit.shown.require_unchanged("this rule", **_rule_fields(removed))
    tables = [asdict(rule) for rule in (*settings.rules[:index], *settings.rules[index + 1 :])]
    await _store_policy(requester, settings, change_settings(settings, {"rules": tables}))
    visit.took_effect = True
    return removed


def _point_form_at_rule(repository_visit: RepositoryVisit) -> int:
    """Writes the present index of the form's rule into the form, and returns it. For a new rule, that is
    their count. If the rule is gone, it fills the form for a new one, and raises Stale.

    Rules move when an earlier one is removed, so the form's own index tells only where to show it again.
    """
    visit = repository_visit.visit
    rules = [_rule_fields(rule) for rule in repository_visit.repository.settings.rules]
    shown = {name: visit.shown.get(name) for name in _rule_fields(RefRule(""))}
    namesakes = [index for index, rule in enumerate(rules) if rule["refs"] == shown["refs"]]
    unchanged = [index for index in namesakes if rules[index] == shown]
    index = [*unchanged, *namesakes, len(rules)][0]
    visit.form["rule"] = str(index)
    if shown["refs"] and not namesakes:
        # The refusal shows it in the form for a new rule, with what was typed.
        visit.form.update(shown | visit.form)
        raise errors.Stale(f"the rule for {shown['refs']} was removed meanwhile, so nothing was done")
    return index


def _confirm_unmatched(
    repository_visit: RepositoryVisit, names: set[str], patterns: Iterable[str] = ()
) -> None:
    """Asks before it saves `patterns`, or one of `names` that this host does not know.

    Neither is refused, since a branch may come later, and a person may sign in later or on another host.
    """
    people = repository_visit.visitor.service.people
    unknown_names = sorted(name for name in names - {"*"} if not people.is_known(name))
    causes = [f"no user or group is called {name}" for name in unknown_names]
    causes += [f"no branch or tag matches {pattern}" for pattern in patterns]
    if causes:
        cause = ", and ".join(causes)
        repository_visit.visit.require_confirmed(
            f"{cause}: correct that, or tick the box to go ahead", f"Save it although {cause} yet"
        )


async def _store_policy(requester: Requester, former: RepositorySettings, wanted: RepositorySettings) -> None:
    params = {"name": former.name, "text": policy_file.render(wanted), "expected": policy_file.render(former)}
    await METHODS["forge.policy"](requester, params)
