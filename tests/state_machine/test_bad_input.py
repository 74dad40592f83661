"""Arguments that the engine refuses."""

from typing import Any

import pytest
import trio

from aspenfs import errors
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import merge
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.trio_loop import in_trio


@in_trio
async def test_an_unknown_edit_and_a_negative_limit_are_invalid() -> None:
    store = MemoryStore(FakeClock(), FakeEntropy(), trio.Event)
    edit: Any = ("append", b"a")
    with pytest.raises(errors.InvalidArgument, match="edit 'append'"):
        await store.txn([], [merge(b"k/a", edit)])
    with pytest.raises(errors.InvalidArgument, match="limit -1"):
        store.range(b"k/", b"k0", limit=-1)
    assert store.revision == 0
