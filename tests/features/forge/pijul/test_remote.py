"""Pijul's requests by HTTP, without a server."""

from aspenfs import errors
from aspenfs.features.forge.pijul.channels import PijulRepository
from aspenfs.features.forge.pijul.records import Change
from aspenfs.state_machine.types import absent
from tests.features.forge.served import Served
from tests.support.forge.pijul import ADD
from tests.support.forge.teams import ADMIN, in_team


@in_team
async def test_a_change_comes_whole_or_as_an_error_that_the_client_does_not_repeat(
    team, tmp_path, monkeypatch
):
    async def lost(*_):
        raise errors.StorageError("no node has the chunk")

    text, chunks = " ".join(map(str, range(60_000))), team.forge.chunks
    pijul = PijulRepository(await team.forge.create("p", ADMIN, kind="pijul"))
    change = Change(len(text), "", "", "", (), (), digests=(chunks.put(text.encode()),))
    await pijul.adopt(ADD.name, change, absent(b"none"))
    served, address = Served(team, tmp_path, monkeypatch), f"/forge/p/.pijul?change={ADD.hash}"
    assert await served(address) == f"200 {text}"
    monkeypatch.setattr(chunks, "read", lost)
    assert await served(address) == "500 no node has the chunk\n"
