"""Requests that the methods of the forge and of its tracker refuse."""

import os
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.forge.service import mirrors
from aspenfs.features.forge.service.rpc import forge_commands
from aspenfs.features.forge.service.tracker_rpc import tracker_commands
from tests.features.forge.served import Served
from tests.support.forge.teams import Team, in_team


@in_team
async def test_the_user_of_the_daemon_must_be_an_admin_to_set_a_mirror(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = forge_commands(Served(team, tmp_path, monkeypatch).service)["forge.mirror"]
    monkeypatch.setattr(os, "geteuid", lambda: 54_321)
    call = Call({"name": "r", "address": str(tmp_path)}, b"", 54_321, AsyncMock(), lambda: None)
    with pytest.raises(errors.NotPermitted, match="not an admin"):
        await command.handler(call)
    assert mirrors.find(team.repository) is None


@in_team
async def test_a_parameter_of_the_wrong_type_is_named(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = tracker_commands(Served(team, tmp_path, monkeypatch).service)["tracker.show"]
    with pytest.raises(errors.InvalidArgument, match="number must be int, not str"):
        await command.handler(Call({"name": "r", "number": "1"}, b"", 0, AsyncMock(), lambda: None))
