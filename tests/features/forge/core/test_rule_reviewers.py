"""A newly typed reviewer of a rule must be known. Stored, imported and restored names stay."""

import pytest

from aspenfs import errors
from aspenfs.features.forge.core import policy_file
from aspenfs.features.forge.core.policy import change_settings
from tests.support.forge.teams import ADMIN, Team, in_team

LISTS = 'readers = []\nwriters = ["bob"]\nadmins = ["admin"]\n'
RULE = LISTS + '[[rules]]\nrefs = "refs/heads/x"\napprovals = 1\nreviewers = [{}]\n'


@in_team
async def test_only_a_newly_typed_reviewer_must_be_known(team: Team):
    forge = team.forge
    forge._is_known = {"@ops"}.__contains__
    name = team.repository.settings.name
    for refused in (
        forge.change(name, ADMIN, protect=["main"], approvals=1, reviewers=["bbo"]),
        forge.set_policy(name, ADMIN, RULE.format('"bob", "bbo"')),
    ):
        with pytest.raises(errors.InvalidArgument, match="reviewers: bbo is not known on this host"):
            await refused
    assert not team.repository.settings.rules

    imported = {"refs": "refs/heads/main", "approvals": 1, "reviewers": ["gone"]}
    await forge.change(name, ADMIN, rules=[imported])
    present = team.repository.settings
    old = change_settings(present, policy_file.parse(RULE.format('"gone", "former"')))
    await forge.restore_policy(name, ADMIN, old, policy_file.render(present))
    text = 'reporters = ["new"]\n' + RULE.format('"*", "@ops", "bob", "former", "gone", "new"')
    assert len((await forge.set_policy(name, ADMIN, text)).rules[-1].reviewers) == 6
