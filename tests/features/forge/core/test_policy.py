"""The policy file, and rules that hold at the moment at which a ref changes."""

from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest

from aspenfs import errors
from aspenfs.features.forge.core import policy_file
from aspenfs.features.forge.core.policy import RepositorySettings, change_settings
from aspenfs.features.forge.core.ports import ANONYMOUS, NO_UID, ROOT_USER, Principal
from tests.support.forge.teams import ADMIN, ANN, BOB, CI, CY, FOR_MAIN, MAIN, READER, Team, in_team

ROLES = 'readers = ["*"]\nwriters = ["ann"]\nadmins = ["admin"]\n'
RULE = f'{ROLES}[[rules]]\nrefs = "refs/heads/main"\n'


def read(text: str) -> RepositorySettings:
    return change_settings(RepositorySettings("r"), policy_file.parse(text))


def test_only_a_reader_with_a_name_may_comment() -> None:
    public = RepositorySettings("r", readers=(ANONYMOUS,))
    private = RepositorySettings("r", readers=("ann",))
    assert public.may_comment(BOB)
    assert not public.may_comment(Principal(NO_UID, frozenset({ANONYMOUS})))
    assert private.may_comment(ANN)
    assert not private.may_comment(BOB)


def test_a_policy_survives_its_file() -> None:
    text = (
        f"""{RULE}who = [1234, 'AD\\zoë']\napprovals = 2\nreviewers = ["@policy:a"]\nchecks = ['"😀" #1']\n"""
    )
    settings = read("\ufeff" + text.replace("\n", "\r\n"))
    assert (settings.rules[0].who, settings.rules[0].checks) == (("1234", "AD\\zoë"), ('"😀" #1',))
    for one in (settings, RepositorySettings("r")):
        assert read(policy_file.render(one)) == one


def test_a_text_that_lacks_a_list_changes_only_what_it_names_and_keeps_the_rules() -> None:
    rule = '[[rules]]\nrefs = "refs/{}/*"\nfast_forward = true\n'
    before = read(f'{ROLES}reporters = ["ci"]\n{rule.format("heads")}')
    after = change_settings(before, policy_file.parse(f'readers = ["root"]\n{rule.format("tags")}'))
    assert [rule.refs for rule in after.rules] == ["refs/heads/*", "refs/tags/*"]
    assert after == replace(before, readers=("root",), rules=after.rules)
    assert change_settings(before, policy_file.parse(ROLES)) == read(ROLES)


def test_a_wrong_policy_is_refused_by_line_or_field() -> None:
    for text, where in (
        ("# no list", "the file is empty"),
        (f"{ROLES}reporters = ci", "line 4"),
        (f"{ROLES}fsck = 1", "'fsck'"),
        (f'{ROLES}reporters = "ci"', "reporters: "),
        (f"{ROLES}[rules]", "rules: "),
        (f"{ROLES}rules = [1]", "rule 1: "),
        (f'{ROLES}[[rules]]\nrefs = "main"', "rule 1: refs"),
        (f"{RULE}approvals = true", "rule 1: approvals"),
        (f"{RULE}aprovals = 1", "'aprovals'"),
        (f'{RULE}reviewers = ["bob"]', "without approvals"),
        ("a = " + "[" * 5_000, "nested"),
    ):
        with pytest.raises(errors.InvalidArgument, match=where):
            read(text)


@in_team
async def test_a_writer_cannot_lift_a_rule(team: Team) -> None:
    forge, former = team.forge, policy_file.render(team.repository.settings)
    await forge.set_policy("r", ADMIN, f"{RULE}approvals = 1", former)
    for refused in (
        forge.set_policy("r", ANN, ROLES),
        forge.change("r", ANN, rules=[]),
        forge.rename("r", "s", ANN),
        forge.delete("r", ANN),
        team.push("HEAD", "ref: refs/heads/free"),
        team.tracker.report(team.first, ANN, "tests", "success"),
    ):
        with pytest.raises(errors.NotPermitted):
            await refused
    with pytest.raises(errors.Stale):
        await forge.set_policy("r", ADMIN, ROLES, former)


@in_team
async def test_only_approvals_of_the_head_by_other_writers_count(team: Team) -> None:
    tracker = team.tracker
    await team.protect(approvals=1)
    old = await team.propose()
    await tracker.review(1, CY, "approve")
    head = await team.commit(old, files={b"f": b"mended"})
    await team.push(FOR_MAIN, head, BOB, "patch=1")
    for who in (BOB, READER):
        await tracker.review(1, who, "approve")
    with pytest.raises(errors.Stale):
        await tracker.review(1, CY, "approve", old)
    for refused in (tracker.merge(1, ANN), team.push(MAIN, head, ROOT_USER)):
        with pytest.raises(errors.NotPermitted, match="0 of 1 required approvals"):
            await refused
    await tracker.review(1, CY, "approve", head[:7])
    for other in (old, await team.commit(head)):
        with pytest.raises(errors.NotPermitted, match="approved patches only"):
            await team.push(MAIN, other)
    await team.protect(approvals=2, reviewers=["cy", "reader"], who=["bob"])
    with pytest.raises(errors.NotPermitted, match="ann may not change"):
        await tracker.merge(1, ANN)
    assert (await tracker.merge(1, BOB)).merged_as == team.ref(MAIN) == head


@in_team
async def test_an_approval_does_not_pass_to_a_revision_that_overtakes_it(team: Team) -> None:
    new = await team.commit(await team.propose())
    team.store.overtaking = lambda: team.push(FOR_MAIN, new)
    with pytest.raises(errors.Stale):
        await team.tracker.review(1, BOB, "approve")


async def _revise(team: Team, head: str) -> None:
    await team.push(FOR_MAIN, await team.commit(head))


RACES: dict[str, Callable[[Team, str], Awaitable[object]]] = {
    "withdrawn": lambda team, head: team.tracker.review(1, BOB, "withdraw"),
    "changes requested": lambda team, head: team.tracker.review(1, CY, "request-changes"),
    "check failed": lambda team, head: team.tracker.report(head, CI, "tests", "failure"),
    "closed": lambda team, head: team.tracker.edit(1, ANN, state="closed"),
    "revised": _revise,
    "stricter rule": lambda team, head: team.protect(approvals=2),
    "reviewer dismissed": lambda team, head: team.forge.change("r", ADMIN, writers=["ann"]),
}


@pytest.mark.parametrize("by_push", [False, True])
@pytest.mark.parametrize("race", RACES)
@in_team
async def test_a_merge_fails_if_its_permission_ends_first(team: Team, race: str, by_push: bool) -> None:
    await team.protect(approvals=1, checks=["tests"])
    head = await team.propose()
    await team.tracker.report(head, CI, "tests", "success")
    assert team.tracker.obstacles(await team.tracker.review(1, BOB, "approve")) == []
    team.store.overtaking = lambda: RACES[race](team, head)
    with pytest.raises((errors.NotPermitted, errors.Stale, errors.InvalidArgument)):
        await (team.push(MAIN, head) if by_push else team.tracker.merge(1, ANN))
    assert team.tracker.obstacles(team.tracker.item(1))
    assert (team.ref(MAIN), team.tracker.item(1).merged_as) == (team.first, "")


@in_team
async def test_checks_alone_admit_a_commit_without_a_patch(team: Team) -> None:
    await team.protect(checks=["lint", "tests"])
    new, report = await team.commit(team.first), team.tracker.report
    await report(new, CI, "lint", "pending")
    with pytest.raises(errors.NotPermitted, match="check lint: pending; check tests: no result"):
        await team.push(MAIN, new)
    for commit, state, url in ((new, "ok", ""), (new, "success", "javascript:1"), ("1" * 40, "success", "")):
        with pytest.raises(errors.InvalidArgument):
            await report(commit, CI, "tests", state, url)
    team.store.overtaking = lambda: report(new, CI, "lint", "success")
    await report(new, CI, "tests", "success")
    await team.push(MAIN, new)


@in_team
async def test_no_detour_leads_into_a_protected_ref(team: Team) -> None:
    new = await team.commit(team.first)
    await team.push("refs/heads/target", team.first)
    await team.push("refs/heads/between", "ref: refs/heads/target")
    await team.push("refs/heads/maint", "ref: refs/heads/between")
    await team.protect("refs/heads/main*", approvals=1)
    for branch, value, reason in (
        ("main", "", "not deleted"),
        ("main", "ref: refs/heads/free", "symbolic"),
        ("main2", "ref: refs/heads/free", "symbolic"),
        ("main2", new, "only an admin"),
        ("target", new, "approved patches"),
        ("between", "ref: refs/heads/free", "symbolic"),
        ("maint", await team.commit(), "fast-forwarded"),
        ("maint", "", "not deleted"),
    ):
        with pytest.raises(errors.NotPermitted, match=reason):
            await team.push(f"refs/heads/{branch}", value)
    await team.push("refs/heads/main2", team.first, ADMIN)
    await team.push("refs/for/main2", new)
    await team.tracker.review(1, BOB, "approve")
    with pytest.raises(errors.NotPermitted, match="approved patches"):
        await team.push(MAIN, new)


@in_team
async def test_a_protected_tag_never_moves(team: Team) -> None:
    await team.protect("refs/tags/v*", fast_forward=True)
    await team.push("refs/tags/v1", team.first)
    with pytest.raises(errors.NotPermitted, match="cannot move"):
        await team.push("refs/tags/v1", await team.commit(team.first))


@in_team
async def test_protect_mends_a_useless_rule_for_tags_and_keeps_its_people(team: Team) -> None:
    await team.protect("refs/heads/refs/tags/v*", who=["ann"], fast_forward=True)
    assert "`aspen forge set r --protect 'refs/tags/v*'`" in team.faults()[0][0]
    for people, kept in (("", ("ann",)), ("=bob", ("bob",)), ("=", ())):
        [rule] = (await team.forge.change("r", ADMIN, protect=[f"refs/tags/v*{people}"])).rules
        assert (rule.refs, rule.who) == ("refs/tags/v*", kept)
    assert not (await team.forge.change("r", ADMIN, unprotect=["refs/tags/v*"])).rules
