"""One real store as node 2. The test plays its leader, message by message."""

import errno
import logging
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.cluster.raft.messages import Message, MessageType
from aspenfs.cluster.raft.types import Entry, EntryKind, StatePosition
from aspenfs.cluster.state.quarantine import StateQuarantine
from aspenfs.cluster.store import pipeline, state_fetcher, writer
from aspenfs.cluster.store.checkpoints import Checkpoints
from aspenfs.cluster.store.divergence import (
    CHECKPOINT,
    COMPARE,
    ROW_KEY,
    DigestComparison,
    DivergenceDetector,
    pack,
)
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.cluster.transfer import client
from aspenfs.cluster.transfer.server import StateTransferServer
from aspenfs.host.state_directory import identity, state_swap
from aspenfs.state_machine import commands
from aspenfs.state_machine.types import put
from tests.support.cluster.compared import PLENTY
from tests.support.cluster.driver import open_store, running
from tests.support.cluster.transfer_wire import Wire
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.waiting import until

MARKER = StateQuarantine(0, b"", b"", (1,))


@pytest.fixture
def store(tmp_path: Path) -> Iterator[NodeStore]:
    identity.write(tmp_path, identity.NodeIdentity(b"c" * 16, "demo", 2))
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


def test_an_entry_that_is_no_command_changes_nothing(store: NodeStore) -> None:
    append(store, b"\xc1", encoded_put(store, b"k/a"), commit=2)
    store.pipeline.sync_now()
    assert (store.condition, store.revision) == ("ok", 2)


def test_a_second_leader_of_one_term_stops_the_store(store: NodeStore) -> None:
    append(store, commit=0)
    store.consensus.receive(3, [Message(MessageType.HEARTBEAT, 2, 3, 1)])
    with pytest.raises(errors.StorageError, match="both lead"):
        store.get(b"k/a")


def test_a_member_that_does_not_run_refuses_writes(store: NodeStore) -> None:
    with pytest.raises(errors.NoQuorum, match="is not running"):
        trio.run(store.txn, [], [put(b"k/a", b"")])


def test_a_congested_writer_gives_up_with_the_cause(
    store: NodeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "OVERLAY_BYTES_MAX", -1)

    async def main() -> None:
        with pytest.raises(errors.NoQuorum, match="still pending"):
            await store.txn([], [put(b"k/a", b"")])
        with pytest.raises(errors.NoQuorum, match="is not running"):  # a renewal is proposed without waiting
            await store.lease_keepalive(1)
        store.space.note_stall(errors.NoSpace("the state is full"))
        with pytest.raises(errors.NoSpace, match="the state is full"):
            await store.txn([], [put(b"k/a", b"")])
        with pytest.raises(errors.NoSpace, match="the state is full"):
            await store.lease_keepalive(1)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


# --- fetching a state ---


@pytest.fixture
def wire(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Wire]:
    """Node 1 serves the state of entry 1, which has put k/a."""
    with closing(open_store(tmp_path_factory.mktemp("source"))) as source:
        trio.run(source.txn, [], [put(b"k/a", b"")])
        source.pipeline.sync_now()
        source.pipeline.apply_now()
        wire = Wire()
        StateTransferServer(source.state, FakeEntropy(), lambda: PLENTY, lambda: None).register(wire.end(1))
        yield wire


async def fetch(store: NodeStore, wire: Wire) -> client.FetchedState:
    return await client.StateTransferClient(wire.end(2), store.directory).fetch(lambda: 1, 1)


@pytest.mark.parametrize("error", [errors.NoSpace("full"), OSError(errno.ENOSPC, "full")])
@pytest.mark.parametrize("quarantined", [False, True])
def test_a_fetch_that_the_disk_refuses_is_repeated(
    store: NodeStore, wire: Wire, monkeypatch: pytest.MonkeyPatch, quarantined: bool, error: Exception
) -> None:
    remove_tree, failures = state_swap.remove_tree, [error]

    def fail_once(*arguments: Any) -> None:
        if failures:
            raise failures.pop()
        remove_tree(*arguments)

    monkeypatch.setattr(state_swap, "remove_tree", fail_once)
    monkeypatch.setattr(state_fetcher, "_AGAIN_S", 0)
    offer = Message(MessageType.SNAP, 2, 1, 1, position=StatePosition(1, 1, store.consensus.configuration))

    async def main() -> None:
        async with running(store), trio.open_nursery() as nursery:
            nursery.start_soon(state_fetcher.StateFetcher(store, wire.end(2), store.directory).run)
            if quarantined:
                store.replacement.suspend(MARKER)
            else:
                store.consensus.receive(1, [offer])
                await until(lambda: store.consensus.replica.installing is None)
                store.consensus.receive(1, [offer])
            await until(lambda: store.revision == 1)
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert not failures
    assert store.get(b"k/a") is not None


def test_a_log_that_is_kept_is_durable_before_the_state_is_replaced(
    store: NodeStore, wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store.consensus, "request_sync", lambda: None)

    async def main() -> None:
        store.replacement.suspend(MARKER)
        async with running(store):
            fetched = await fetch(store, wire)
            append(store, encoded_put(store, b"k/a"), commit=0)
            await store.replacement.replace(fetched)
            assert store.status()["durable"] == store.revision == 1

    trio.run(main)


def test_entries_that_wait_for_space_are_not_written_into_the_log_that_a_fetched_state_has_emptied(
    store: NodeStore, wire: Wire, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(*_: object) -> None:
        raise errors.NoSpace("the log is full")

    async def main() -> None:
        store.replacement.suspend(MARKER)
        async with running(store):
            fetched = await fetch(store, wire)
            monkeypatch.setattr(store.consensus, "write", refuse)
            append(store, encoded_put(store, b"k/old"), commit=0)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(store.replacement.replace, fetched._replace(term=2))
                await until(lambda: store.quarantine is None or "until there is space" in caplog.text)
                monkeypatch.undo()
            store.consensus.receive(1, [])
            assert (store.condition, store.revision) == ("ok", 1)

    trio.run(main)


def test_a_node_that_is_alone_in_quarantine_refuses_writes(tmp_path: Path) -> None:
    with closing(open_store(tmp_path)) as store:
        store.replacement.suspend(MARKER)
        with pytest.raises(errors.Diverged):
            trio.run(store.txn, [], [put(b"k/a", b"")])
        with pytest.raises(errors.Diverged):
            trio.run(store.lease_grant, 1_000)


def test_a_replacement_that_fails_halfway_stops_the_store_and_the_next_start_completes_it(
    store: NodeStore, wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise errors.SyncFailed("halfway")

    monkeypatch.setattr(client, "reset_log", fail)

    async def main() -> None:
        store.replacement.suspend(MARKER)
        async with running(store):
            with pytest.raises(errors.SyncFailed):
                await store.replacement.replace(await fetch(store, wire))

    with pytest.raises(errors.SyncFailed, match="halfway"):
        trio.run(main)
    store.close()
    with closing(open_store(store.directory)) as again:
        assert again.get(b"k/a") is not None


# --- comparing states ---


def divergence_of(store: NodeStore, wire: Wire) -> DivergenceDetector:
    checkpoints = Checkpoints(store.state, store.pipeline.applier, lambda: PLENTY)
    return DivergenceDetector(store, checkpoints, wire.end(2), FakeClock(), trio.lowlevel.checkpoint)


def test_a_comparison_reports_progress_and_the_faults_of_the_leader(store: NodeStore) -> None:
    wire, verdict, progress = Wire(), DigestComparison(7, 0, b"d", {1: b"d"}, {}), []
    answers = [{"index": 7, "verdict": None}, {"index": 7, "verdict": pack(verdict)}, "nonsense"]

    async def answer(*_: object) -> Any:
        return answers.pop(0)

    async def waits(index: int) -> None:
        progress.append(index)

    async def main() -> None:
        divergence = divergence_of(store, wire)
        append(store, commit=0)
        with trio.fail_after(60), pytest.raises(errors.PeerUnreachable):
            await divergence.compare(waits)
        wire.end(1).handle(COMPARE, answer)
        assert (await divergence.compare(waits), progress) == (verdict, [7])
        with pytest.raises(errors.ProtocolError):
            await divergence.compare(waits)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    ("kind", "error"), [(CHECKPOINT, errors.InvalidArgument), (COMPARE, errors.NotLeader)]
)
def test_a_wrong_request_is_refused(store: NodeStore, kind: str, error: type[Exception]) -> None:
    divergence_of(store, wire := Wire())
    with pytest.raises(error):
        trio.run(wire.handlers[2, kind], 1, {"index": 0})


def test_a_verdict_in_an_unknown_form_is_ignored(store: NodeStore) -> None:
    append(store, encoded_put(store, ROW_KEY, b"\x80"), commit=1)
    store.pipeline.sync_now()
    assert divergence_of(store, Wire()).latest is None


def test_damage_beyond_one_row_begins_a_quarantine_even_if_its_file_cannot_be_written(
    store: NodeStore, caplog: pytest.LogCaptureFixture
) -> None:
    (store.directory / "quarantine.json.new").mkdir()

    async def main() -> None:
        async with running(store), trio.open_nursery() as nursery:
            nursery.start_soon(divergence_of(store, Wire()).run)
            store.damage.note(errors.Corrupt("data.mdb", 0, "a torn page", ""))
            await until(lambda: "cannot save the quarantine marker" in caplog.text)
            nursery.cancel_scope.cancel()

    trio.run(main)
    store.replacement.suspend(MARKER._replace(index=9))  # the first cause stays
    assert store.quarantine == MARKER


def test_a_refused_message_does_not_stop_the_store(
    store: NodeStore, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    with monkeypatch.context() as patch:
        patch.setattr(store.consensus.replica, "receive", Mock(side_effect=errors.Overloaded("too much")))
        append(store, b"", commit=0)
    append(store, b"", commit=0)
    assert (store.health.failure, store.consensus.last_index) == (None, 1)
    assert "refused: too much" in caplog.text


def test_an_offer_of_the_leader_supersedes_a_state_that_was_just_fetched(
    store: NodeStore, wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    fetch_state, wanted = client.StateTransferClient.fetch, []
    offer = Message(MessageType.SNAP, 2, 1, 1, position=StatePosition(9, 1, store.consensus.configuration))

    async def fetch_and_offer(self: Any, source: Any, index: int, progress: Any) -> client.FetchedState:
        wanted.append(index)
        fetched = await fetch_state(self, source, index, progress)
        store.consensus.receive(1, [offer])
        return fetched

    async def main() -> None:
        async with running(store), trio.open_nursery() as nursery:
            nursery.start_soon(state_fetcher.StateFetcher(store, wire.end(2), store.directory).run)
            store.replacement.suspend(MARKER)
            await until(lambda: wanted == [0, 9])
            nursery.cancel_scope.cancel()

    monkeypatch.setattr(client.StateTransferClient, "fetch", fetch_and_offer)
    trio.run(main)
    assert (store.revision, store.quarantine) == (0, MARKER)


def test_the_last_member_stops_at_an_unreadable_state(tmp_path: Path) -> None:
    with closing(open_store(tmp_path)) as store:
        divergence_of(store, Wire())
        store.consensus.report_unreadable(errors.Corrupt("data.mdb", 0, "a torn page", ""))
        with pytest.raises(errors.Corrupt, match="a torn page"):
            store.get(b"k/a")
