"""The dates of branches, on a clock that stands still."""

from aspenfs.features.forge.core.refs.dates import moved_s
from tests.support.forge.teams import MAIN, in_team


@in_team
async def test_each_move_is_a_second_later_also_backwards_and_after_a_deletion(team):
    later, found = await team.commit(team.first), []
    for value in (team.first, later, team.first, team.first, "", later):
        await team.push("refs/heads/topic", value)
        found.append(moved_s(team.repository, b"refs/heads/topic"))
    assert (found, moved_s(team.repository, MAIN.encode())) == ([1, 2, 3, 3, 0, 4], 1)
