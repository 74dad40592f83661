"""What needs feature level 4 survives a backup, and is not stored while a member's release is older."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.access.core.identity.index import IdentityIndex
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.tracker.importer import SourceEntry
from aspenfs.features.forge.tree.principals import PrincipalResolver
from aspenfs.features.forge.web.authentication import identify_key
from aspenfs.state_machine.memory_store import MemoryStore
from tests.features.forge.tracker_samples import ANCHOR, ISSUE, TOPIC, begin
from tests.support.backup.backed_up import backup_of, restored, taken
from tests.support.cluster.node_on_disk import opened
from tests.support.forge.accounts import PEOPLE, Office
from tests.support.forge.forges import ChunksHere
from tests.support.forge.teams import ADMIN, ANN, BOB, Team
from tests.support.secrets.people import (
    believing,  # noqa: F401 – a fixture
    new_key,
)
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.trio_loop import in_trio


def team_on(store, chunks):
    team = Team()
    team.store, team.forge = store, Forge(store, chunks, FakeClock(), FakeEntropy(), lambda: "n1")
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


class WithOldMember(MemoryStore):
    """A store that refuses a level as a node does."""

    alone = is_only_member = False
    health, level_checks = Mock(), (lambda level: ["n2"],)
    require_level = NodeStore.require_level
    _check_members_know = NodeStore._check_members_know


@in_trio
async def test_below_level_4_each_is_refused_and_a_rename_leaves_no_redirect():
    store = WithOldMember(FakeClock(), FakeEntropy(), trio.Event)
    await MemoryStore.require_level(store, 3)
    team = await team_on(store, ChunksHere(store)).start()
    await team.push(TOPIC, await team.propose())
    at = await office_of(team).init()
    token = await at.token(PEOPLE)
    stored = store.range(b"g/", b"g0")
    for attempt in (
        lambda: team.tracker.open_thread(1, BOB, ANCHOR, "Why?"),
        lambda: team.tracker.open_patch(ANN, "topic"),
        lambda: begin(team),
        lambda: at.write("identity/entity", name="ann"),
        lambda: at.ask(token, "account.create-token", name="t", read=["*"]),
        lambda: at.ask(token, "account.add-key", key=new_key()),
        lambda: at.ask(at.root_token, "account.add-key", key=new_key(), of="ann"),
    ):
        with pytest.raises(errors.UpgradeNeeded, match=r"feature level 4.* install this release"):
            await attempt()
    assert (store.level, store.range(b"g/", b"g0")) == (3, stored)
    await team.forge.rename("r", "new", ADMIN)
    with pytest.raises(errors.NotFound):
        team.forge.follow("r")


@in_trio
async def test_below_level_5_drafts_new_targets_and_requests_for_reviews_are_refused():
    store = WithOldMember(FakeClock(), FakeEntropy(), trio.Event)
    await MemoryStore.require_level(store, 4)
    team = await team_on(store, ChunksHere(store)).start()
    await team.push(TOPIC, await team.propose())
    for attempt in (
        lambda: team.tracker.open_patch(ANN, "topic", draft=True),
        lambda: team.tracker.edit(1, ANN, draft=True),
        lambda: team.tracker.edit(1, ANN, target="topic"),
        lambda: team.tracker.request_review(1, ANN, ["bob"]),
    ):
        with pytest.raises(errors.UpgradeNeeded, match="feature level 5"):
            await attempt()
    assert team.tracker.item(1).event_count == 1
