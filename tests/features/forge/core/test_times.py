"""The forge dates what it stores by the majority's time, since garbage collection goes by those dates."""

from aspenfs.features.forge.core.repositories import Forge
from tests.support.forge.forges import ChunksHere
from tests.support.forge.teams import ADMIN, in_team
from tests.support.state_machine.subject import FakeEntropy
from tests.support.wrong_clock import YEAR_NS, a_year_ahead


@in_team
async def test_a_member_whose_clock_is_outvoted_stores_the_time_of_the_others(team):
    clock = a_year_ahead(team.clock, voter_count=3)
    forge = Forge(
        store=team.store, chunks=ChunksHere(team.store), clock=clock, entropy=FakeEntropy(), host=str
    )
    forge.new_id = team.forge.new_id
    created = await forge.create("new", ADMIN)
    assert abs(created.settings.created_ns - team.clock.time_ns()) < YEAR_NS // 2
