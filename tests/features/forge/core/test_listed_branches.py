"""A list of branches makes a rule for each, and a stored pattern stays as it is."""

import pytest

from aspenfs import errors
from aspenfs.features.forge.core import policy_file
from aspenfs.features.forge.core.policy import RULES_MAX, RefRule, RepositorySettings, change_settings

LISTS = "readers = []\nwriters = []\nadmins = []\n"
EMPTY = RepositorySettings("r")


def patterns(settings):
    return [rule.refs.removeprefix("refs/heads/") for rule in settings.rules]


@pytest.mark.parametrize(
    "wanted",
    [
        {"protect": ["main,develop=ann,bob"], "approvals": 1},
        {"protect": ["main, refs/heads/develop,=ann,bob"], "approvals": 1},
        *(
            policy_file.parse(f'{LISTS}[[rules]]\nrefs = {refs}\napprovals = 1\nwho = ["ann", "bob"]')
            for refs in ('"refs/heads/main, develop"', '["refs/heads/main", "refs/heads/develop"]')
        ),
    ],
)
def test_each_listed_branch_gets_the_whole_rule(wanted):
    settings = change_settings(EMPTY, wanted)
    assert patterns(settings) == ["main", "develop"]
    assert {(rule.approvals, rule.who) for rule in settings.rules} == {(1, ("ann", "bob"))}
    assert not change_settings(settings, {"unprotect": ["main,develop"]}).rules


def test_a_comma_in_brackets_belongs_to_the_name():
    [rule] = change_settings(EMPTY, {"protect": ["a[,]b"]}).rules
    assert rule.matches(b"refs/heads/a,b")


@pytest.mark.parametrize(
    ("listed", "cause"),
    [
        ("{main,develop}", "without braces"),
        ("main develop", "must be a pattern"),
        (",".join(map(str, range(RULES_MAX + 1))), f"at most {RULES_MAX}"),
    ],
    ids=["braces", "spaces", "too many"],
)
def test_a_list_that_would_not_take_effect_is_refused(listed, cause):
    for wanted in ({"protect": [listed]}, {"rules": [{"refs": f"refs/heads/{listed}"}]}):
        with pytest.raises(errors.InvalidArgument, match=cause):
            change_settings(EMPTY, wanted)


@pytest.mark.parametrize("pattern", ["a,b", "{a,b}"])
def test_a_stored_pattern_outlasts_other_changes_and_can_be_removed(pattern):
    stored = RepositorySettings("r", rules=(RefRule(f"refs/heads/{pattern}", approvals=1),))
    assert change_settings(stored, policy_file.parse(policy_file.render(stored))) == stored
    assert patterns(change_settings(stored, {"protect": ["main"]})) == [pattern, "main"]
    assert patterns(change_settings(stored, {"unprotect": [pattern], "protect": ["a,b"]})) == ["a", "b"]
