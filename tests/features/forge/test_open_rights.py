"""The mount refuses a write to the forge when the file is opened, and not only when it is closed."""

import os
from hashlib import sha256

import pytest

from aspenfs import errors
from aspenfs.features.forge.core.lfs.pointers import Pointer
from aspenfs.features.forge.service import lfs
from tests.features.forge.paths import Paths, user
from tests.support.forge.forges import Bytes
from tests.support.forge.teams import ADMIN, ANN, in_team


@in_team
async def test_a_reader_opens_neither_an_object_nor_the_policy_for_writing(team, tmp_path):
    oid = sha256(b"large").hexdigest()
    await lfs.receive_file(team.repository, Pointer(oid, 5), Bytes(b"large"), team.clock)
    paths = Paths(team, tmp_path)
    paths.caller = user(71001)
    loose, large = f"objects/{team.first[:2]}/{team.first[2:]}", f"lfs/objects/{oid[:2]}/{oid[2:4]}/{oid}"
    for path in (f"r.git/{loose}", f"r.git/{large}", "r/policy.toml"):
        assert await paths.read(path)
        with pytest.raises(errors.NotPermitted):
            await paths.open(path, os.O_WRONLY)


@in_team
async def test_a_former_reader_gets_no_draft_in_a_directory_that_it_holds(team, tmp_path):
    await team.tracker.open_issue(ANN, "title")
    paths = Paths(team, tmp_path)
    paths.caller = user(71001)
    issue = await paths.ino("r/issues/1-title")
    await team.forge.change("r", ADMIN, readers=[])
    with pytest.raises(errors.AccessDenied):
        await paths.tree.create(issue, b"body.md~", 0o644, os.O_RDWR, paths.caller)
