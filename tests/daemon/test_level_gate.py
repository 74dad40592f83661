"""A single node that cannot raise its feature level says why."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from aspenfs import errors
from aspenfs.daemon.level_gate import LevelGate


def test_a_log_without_room_fails_the_start_with_the_next_step():
    require_level = AsyncMock(side_effect=errors.NoSpace("no space for the next segment"))
    store = SimpleNamespace(level=5, is_only_member=True, require_level=require_level)
    gate = LevelGate(store, None, Path("/var/lib/aspen"))
    with pytest.raises(errors.NoSpace, match=r"/var/lib/aspen is full, .* from 5 to 12, .* free some space"):
        trio.run(gate.wait, print)
