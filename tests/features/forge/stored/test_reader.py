"""A snapshot's repositories, for a user who holds one of their directories."""

from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.chunks.core.refcounted_chunks import no_pause
from aspenfs.features.forge.stored.reader import OldRepositories
from aspenfs.features.snapshots.core.catalog import Catalog
from tests.support.forge.teams import ADMIN, ANN, BOB, in_team
from tests.support.trees.subject import User


@in_team
async def test_only_a_present_reader_looks_a_name_up(team):
    await team.forge.create("private", ADMIN, readers=["ann"])
    snapshot = await Catalog(team.store, team.clock, no_pause).create("s")
    live = Mock(forge=team.forge, people=Mock(who=lambda uid, gid: {1: ANN, 2: BOB}[uid]))
    directory = await OldRepositories(snapshot, live, no_pause).node(b"/private")
    await directory.find(b"branches", User(1))
    with pytest.raises(errors.AccessDenied):
        await directory.find(b"branches", User(2))
