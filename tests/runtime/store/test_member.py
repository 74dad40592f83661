"""One real store as node 2. The test plays its leader, message by message."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import trio

from aspenfs.cluster.messages import Message, MessageType
from aspenfs.cluster.types import Entry, EntryKind
from aspenfs.kv import commands
from aspenfs.kv.types import put
from aspenfs.runtime.machine import identity
from aspenfs.runtime.store import pipeline
from aspenfs.runtime.store.node_store import NodeStore
from tests.runtime.store.driver import open_store, running, until


@pytest.fixture
def store(tmp_path: Path) -> Iterator[NodeStore]:
    identity.write(tmp_path, identity.Identity(b"c" * 16, "demo", 2))
    with closing(open_store(tmp_path)) as store:
        yield store


def encoded_put(store: NodeStore, key: bytes, value: bytes = b"") -> bytes:
    return commands.encode(store.engine.txn_command([], [put(key, value)])[0])


def append(store: NodeStore, *payloads: bytes, commit: int) -> None:
    last = store.consensus.last_index
    entries = [Entry(1, index, EntryKind.NORMAL, data) for index, data in enumerate(payloads, last + 1)]
    store.consensus.receive(1, [Message(MessageType.APP, 2, 1, 1, min(1, last), last, commit, entries)])


def test_an_entry_that_commits_after_an_early_flush_is_applied(
    store: NodeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "FLUSH_BYTES", 0)

    async def main() -> None:
        async with running(store):
            await until(lambda: not store.consensus.run_inline)
            append(store, encoded_put(store, b"k/a"), encoded_put(store, b"k/b"), commit=1)
            await until(lambda: store.replay_floor == 1)
            append(store, commit=2)
            await until(lambda: store.state.get(b"k/b"))

    trio.run(main)
