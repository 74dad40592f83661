"""The policy file, and rules that hold at the moment at which a ref changes."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.features.access.core.decision import UNRESTRICTED
from aspenfs.features.access.core.identity.former_names import OwnedName
from aspenfs.features.access.core.policies.policy import Acl, AclPolicy
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.forge.core import policy_file
from aspenfs.features.forge.core.policy import (
    ADMINISTRATOR,
    PIJUL,
    RefRule,
    RepositorySettings,
    change_settings,
    pack_settings,
    read_settings,
)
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


def test_a_text_with_one_list_changes_only_that() -> None:
    before = read(f'reporters = ["ci"]\n{RULE}approvals = 1')
    after = change_settings(before, policy_file.parse('readers = ["root"]'))
    assert after == replace(before, readers=("root",))
    assert change_settings(before, policy_file.parse(ROLES)) == read(ROLES)


@pytest.mark.parametrize("rules", ["", '[[rules]]\nrefs = "refs/heads/main"\n'])
def test_deleting_a_line_takes_its_right_away_or_is_refused(rules: str) -> None:
    before = read(f'{ROLES}contributors = ["cy"]\nreporters = ["ci"]\n{rules}')
    lines = policy_file.render(before).splitlines(keepends=True)
    for role in ("readers", "contributors", "writers", "reporters", "admins"):
        text = "".join(line for line in lines if not line.startswith(role))
        if role in ("contributors", "reporters"):
            assert change_settings(before, policy_file.parse(text)) == replace(before, **{role: ()})
        else:
            with pytest.raises(errors.InvalidArgument, match=f"write `{role} = \\[\\]` for nobody"):
                policy_file.parse(text)


def test_a_missing_list_is_refused_as_soon_as_a_rule_begins() -> None:
    settings = RepositorySettings("r")
    policy_file.check_start(settings, 'readers = ["ann"]\nwriters = []\n')
    policy_file.check_start(settings, 'rules = [{refs = "refs/heads/main"}]\n')
    with pytest.raises(errors.InvalidArgument, match="writers: must be set"):
        policy_file.check_start(settings, 'readers = ["ann"]\n[[rules]]\n')


def test_a_wrong_policy_is_refused_by_line_or_field() -> None:
    for text, where in (
        ("# no list", "the file is empty"),
        ("rules = []", "readers: must be set"),
        ('readers = []\n[[rules]]\nrefs = "refs/heads/main"', "writers: must be set"),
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


def test_a_public_repository_lets_everybody_fetch_and_only_its_roles_push() -> None:
    def actions(settings: RepositorySettings, who: Principal) -> list[str]:
        both = SecretsOperation.READ, SecretsOperation.UPDATE
        return [action.value for action in both if settings.decide(who, action).is_allowed]

    public = RepositorySettings("r", readers=(ANONYMOUS, "bob"), writers=("ann",))
    private = replace(public, readers=("bob",))
    assert actions(public, CY) == actions(public, BOB) == actions(private, BOB) == ["read"]
    assert public.may_read(CY)
    assert actions(private, CY) == []
    assert actions(private, ANN) == ["read", "update"]
    assert actions(private, CY._replace(names=frozenset({ADMINISTRATOR}))) == ["read", "update"]
    by_token = ANN._replace(subject=UNRESTRICTED._replace(is_local=False))  # its request asks the policies
    assert private.may_write(by_token)
    assert private.may_comment(by_token)


def test_protecting_a_branch_changes_each_of_its_requirements_and_no_other_branch() -> None:
    other = RefRule("refs/heads/other", approvals=1)
    plain = RefRule(MAIN, who=("ann",), fast_forward=True)
    rules = other, plain, replace(plain, approvals=1), replace(plain, checks=("lint",))
    settings = RepositorySettings("r", rules=rules)
    changed = change_settings(settings, {"protect": ["main"], "approvals": 2, "checks": ["test"]})
    assert changed.rules == (other, plain, replace(plain, approvals=2), replace(plain, checks=("test",)))
    assert change_settings(settings, {"unprotect": ["main"]}).rules == (other,)
    added = change_settings(settings, {"protect": ["new"]})
    assert added.rules == (*rules, RefRule("refs/heads/new", fast_forward=True))
    tables = [{"refs": other.refs, "approvals": 1}, {"refs": "refs/heads/new", "fast_forward": True}]
    assert change_settings(settings, {"add_rules": tables}) == added


@pytest.mark.parametrize(
    "wanted",
    [
        {"approvals": 1},
        {"unprotect": ["main"]},
        {"protect": ["main"], "approvals": -1},
        {"rules": [{"refs": [], "approvals": 1}]},
        {"keep_unreachable_s": -1},
        {"writers": ["@"]},
        {"writers": ["ann/17"]},
        {"writers": [True]},
    ],
)
def test_a_setting_that_would_not_do_what_it_says_is_refused(wanted: dict) -> None:
    with pytest.raises(errors.InvalidArgument):
        change_settings(RepositorySettings("r"), wanted)


def test_a_pijul_repository_takes_no_rule_that_only_git_enforces() -> None:
    settings = read_settings(pack_settings(RepositorySettings("r", kind=PIJUL)))
    assert change_settings(settings, {"writers": ["ann"]}).writers == ("ann",)
    for wanted in ({"rules": [{"refs": MAIN}]}, {"fsck": "strict"}):
        with pytest.raises(errors.NotSupported):
            change_settings(settings, wanted)


def test_a_renamed_persons_role_passes_to_no_namesake_when_it_is_stored_or_edited() -> None:
    names = Mock(latest_ns=5, follow=lambda *_: OwnedName.of("ann", "17"), host_groups=lambda *_: ())
    former = RepositorySettings("r", readers=(), writers=("anna",), rules=(RefRule(MAIN, who=("anna",)),))
    stored = read_settings(pack_settings(former.following(names)))
    assert stored.named_ns == 5
    assert not stored.lists("ann")
    assert former.lists("anna")
    assert not former.lists("ann")
    edited = change_settings(stored, {"writers": ["ann"], "rules": [{"refs": MAIN, "who": ["ann"]}]})
    owner = BOB._replace(ids=frozenset({"17"}))
    edited.check_change(MAIN.encode(), owner, edited.rules)
    assert not edited.may_write(ANN)
    assert not ANN.is_called(edited.rules[0].who[0])
    both = replace(stored, writers=("ann", *stored.writers))
    assert change_settings(both, {"writers": ["ann"]}).may_write(ANN)


def test_a_deleted_repository_is_stale() -> None:
    with pytest.raises(errors.Stale):
        RepositorySettings("r", deleted=True).check_exists()


def test_a_guest_gets_no_role_and_no_vote_beyond_its_policy_and_its_share() -> None:
    settings = RepositorySettings("r", writers=("@staff",), rules=(RefRule(MAIN, reviewers=("@legal",)),))
    member = CY._replace(names=frozenset({"cy", "@staff", "@legal"}))
    updating = Acl([AclPolicy.parse("own", 'path "forge/r" { capabilities = ["update"] }')])
    by_token = UNRESTRICTED._replace(is_local=False)
    writing = member._replace(is_guest=True, subject=by_token._replace(acl=updating))
    for who in (member, writing):
        assert settings.may_write(who)
        assert settings.names_for_review(who) == member.names
    for guest in (writing._replace(subject=by_token), writing._replace(guest_shares=frozenset({"r"}))):
        assert not settings.may_write(guest)
        assert settings.names_for_review(guest) == {"cy", "@legal"}
    named = replace(settings, writers=("@staff", "cy"))
    assert named.may_write(guest)
    assert named.names_for_review(guest) == {"cy", "@legal"}
    assert RepositorySettings("r").names_for_review(member) == member.names
