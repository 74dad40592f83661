"""Events whose type does not follow from the changed row alone."""

from pathlib import Path

import trio

from aspenfs.features.events.core.selection import EventSelection
from aspenfs.features.events.core.stream import EventStream
from aspenfs.features.files.service import events
from aspenfs.features.forge.service import events as forge_events
from aspenfs.features.secrets.service import events as secrets_events
from tests.support.events.event_world import types_of
from tests.support.files.volumes import Setup, run
from tests.support.forge.teams import ANN, Team, in_team
from tests.support.secrets.cores import Secrets
from tests.support.state_machine.subject import FakeClock
from tests.support.trio_loop import in_trio


@in_trio
async def test_removing_a_secret_with_its_versions_is_one_event() -> None:
    secrets = await Secrets().init()
    await secrets("update", "secret/data/a", {"data": {}})
    removal = secrets("delete", "secret/metadata/a")
    assert await types_of(removal, secrets.store, secrets_events.decoder(secrets.core)) == ["secrets.delete"]


@in_team
async def test_a_comment_on_a_patch_is_an_event_of_patches(team: Team) -> None:
    await team.propose()
    [found] = await types_of(
        team.tracker.add_comment(1, ANN, "a"), team.store, forge_events.decoder(team.store)
    )
    assert found.startswith("forge.patch.")


def test_an_extended_attribute_of_the_root_is_an_event_with_an_empty_path(tmp_path: Path) -> None:
    async def test(setup: Setup) -> None:
        decoders = [events.decoder(setup.store, tmp_path)]
        stream = EventStream(setup.store, FakeClock(), "c", decoders, trio.lowlevel.checkpoint)
        start = await stream.join()
        await setup.tree.setxattr(setup.tree.root, b"user.a", b"b")
        [event] = (await stream.read(start, EventSelection())).events
        assert (event.type, event.subject) == ("files.attributes", "files/")
        assert (event.data["path"], event.data["changed"]) == ("", ["xattrs"])

    run(test)
