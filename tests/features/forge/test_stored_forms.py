"""What the forge stores beside refs and objects survives a backup."""

from types import SimpleNamespace

from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.tracker.importer import SourceEntry
from aspenfs.features.forge.tree.principals import PrincipalResolver
from aspenfs.features.forge.web.authentication import identify_key
from tests.features.forge.tracker_samples import ANCHOR, ISSUE, begin
from tests.support.backup.backed_up import backup_of, restored, taken
from tests.support.cluster.node_on_disk import opened
from tests.support.forge.accounts import Office
from tests.support.forge.teams import ADMIN, ANN, BOB, Team
from tests.support.secrets.people import (
    believing,  # noqa: F401 – a fixture
    new_key,
)
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.trio_loop import in_trio


def team_on(store, chunks):
    team = Team()
    team.store, team.forge = (
        store,
        Forge(store=store, chunks=chunks, clock=FakeClock(), entropy=FakeEntropy(), host=lambda: "n1"),
    )
    store.observe(team.forge.apply, (b"g/",))
    return team


def office_of(team):
    at = Office(team.store)
    people = PrincipalResolver(at.clock.monotonic_ns, str, IdentityIndex(team.store))
    at.service = SimpleNamespace(forge=team.forge, people=people, secrets=at.core)
    return at


@in_trio
async def test_threads_imports_redirects_tokens_and_keys_survive_a_backup(tmp_path):
    with opened(tmp_path) as node:
        await node.volume.format()
        team, old = await team_on(node.store, node.volume.chunks).start(), await Office(node.store).start()
        await team.propose()
        await team.tracker.open_thread(1, BOB, ANCHOR, "Why?")
        thread = await team.tracker.set_thread_state(1, 1, ANN, "resolved", "So.")
        importer, entry = await begin(team), SourceEntry("one", "gitea:bob", 11, "Theirs")
        await importer.import_item(ISSUE)
        await importer.import_entry(5, entry)
        await team.forge.rename("r", "new", ADMIN)
        token, revoked = await old.personal(read=["new"]), await old.personal("gone", read=["*"])
        await old.ask(old.ann, "account.revoke-token", name="gone")
        key = await old.ask(old.ann, "account.add-key", key=new_key())
        account = await old.ask(old.ann, "account.show")
        timelines = [team.tracker.timeline(number) for number in (1, 5)]
        backup, _ = await taken(backup_of(node, tmp_path))
    restored(backup, tmp_path / "new")
    with opened(tmp_path / "new") as node:
        team = team_on(node.store, node.volume.chunks)
        team.repository = team.forge.follow("r")
        tracker, importer = team.forge.tracker(team.repository), await begin(team)
        await importer.import_item(ISSUE)  # a repetition still knows what it has brought
        await importer.import_entry(5, entry)
        assert (team.repository.settings.name, tracker.threads(1)) == ("new", [thread])
        assert ([tracker.timeline(number) for number in (1, 5)], team.faults()) == (timelines, [])
        at = office_of(team)
        await at("update", "sys/unseal", {"key": old.shares[0]})
        assert await at.ask(old.ann, "account.show") == account
        assert await at.rights(token, "new", "other") == ["r", ""]
        await at.refuses("revoked", revoked, "forge.list")
        assert (await identify_key(at.service, key["fingerprint"])).who.name == "ann"
