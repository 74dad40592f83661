"""Each operation of the forge checks its caller's role itself, whichever entrance calls it."""

import pytest

from aspenfs import errors
from aspenfs.features.forge.core.lfs import locks
from aspenfs.features.forge.core.name_rights import NameRights
from aspenfs.features.forge.core.refs.update import RefChange, change_refs
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.tracker.importer import Importer
from tests.support.forge.forges import ChunksHere
from tests.support.forge.teams import ADMIN, ANN, READER, in_team
from tests.support.secrets.cores import Secrets
from tests.support.secrets.people import rule
from tests.support.state_machine.subject import FakeEntropy
from tests.support.trio_loop import in_trio


@in_team
async def test_a_writer_does_nothing_that_is_for_admins(team):
    repository = team.repository
    importer = Importer(repository, ANN, 1)
    new_branch = RefChange(b"refs/heads/new", None, team.first.encode())
    with pytest.raises(errors.NotPermitted, match="only an admin"):
        await team.forge.import_default_branch(repository, ANN, "other")
    with pytest.raises(errors.NotPermitted, match="only an admin"):
        await change_refs(repository, [new_branch], ANN, 1, settings={"admins": ["ann"]})
    with pytest.raises(errors.NotPermitted, match="only an admin"):
        await team.forge.check_renames({"r": "new"}, ANN)
    with pytest.raises(errors.NotPermitted, match="only an admin"):
        importer.count_stored(1, [])
    with pytest.raises(errors.NotPermitted, match="only an admin"):
        await importer.deleted_comments(1, [], prune=True)


@in_team
async def test_a_reader_neither_reverts_nor_locks_and_is_offered_no_merge(team):
    await team.propose()
    assert team.tracker.may_merge(team.tracker.item(1), ANN)
    assert not team.tracker.may_merge(team.tracker.item(1), READER)
    with pytest.raises(errors.NotPermitted):
        await team.tracker.revert(1, READER)
    with pytest.raises(errors.NotPermitted):
        await locks.lock(team.repository, "plan.psd", READER, 1)


@in_team
async def test_a_stranger_does_not_learn_which_patches_exist(team):
    await team.forge.change("r", ADMIN, readers=[])
    for operation in (team.tracker.merge, team.tracker.revert):
        with pytest.raises(errors.NotPermitted, match="is not a reader"):
            await operation(7, READER)


@in_trio
async def test_not_even_its_admin_renames_a_repository_out_of_a_deny_rule():
    secrets = await Secrets().init()
    store, name_rights = secrets.store, NameRights(secrets.core)
    forge = Forge(
        store=store,
        chunks=ChunksHere(store),
        clock=secrets.clock,
        entropy=FakeEntropy(),
        host=str,
        name_rights=name_rights,
    )
    store.observe(forge.apply, (b"g/",))
    await forge.create("closed/a", ADMIN)
    await secrets("update", "sys/policies/acl/outsiders", {"policy": rule("forge/closed/*", "deny")})
    with pytest.raises(errors.NotPermitted, match="outsiders has a deny rule"):
        await forge.rename("closed/a", "open/a", ADMIN)
    await forge.rename("closed/a", "closed/b", ADMIN)
    assert forge.names() == ["closed/b"]


@in_team
async def test_a_stranger_uses_up_no_number_and_does_not_learn_which_commits_exist(team):
    await team.forge.change("r", ADMIN, readers=[])
    with pytest.raises(errors.NotPermitted, match="is not a reader"):
        await team.tracker.open_issue(READER, "title")
    with pytest.raises(errors.NotPermitted, match="is not a reader"):
        await team.tracker.open_patch(READER, "absent")
    with pytest.raises(errors.NotPermitted, match="is not a reader"):
        await team.tracker.report("1" * 40, READER, "build", "success")
    assert (await team.tracker.open_issue(ANN, "title")).number == 1
