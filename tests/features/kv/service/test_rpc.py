"""What the control socket answers to malformed greetings and transactions, and to a compacted listing."""

from typing import Any

import pytest
import trio

from aspenfs import errors
from aspenfs.control import protocol
from aspenfs.control.command import Call
from aspenfs.features.kv.service.rpc import kv_commands
from aspenfs.limits import CONTROL_PAGE_BYTES, TXN_OPS_MAX
from aspenfs.state_machine import ranges
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import put
from tests.support.state_machine.subject import FakeClock, FakeEntropy

PUT = {"op": "put", "key": b"a", "value": b""}


@pytest.fixture
def store() -> MemoryStore:
    return MemoryStore(FakeClock(), FakeEntropy(), trio.Event)


async def call(store: MemoryStore, method: str, params: Any, on_item: Any = None) -> Any:
    handler = kv_commands(store, FakeClock())[method].handler
    return await handler(Call(params, bytes(16), 0, on_item, lambda: None))


@pytest.mark.parametrize("field", ["versions", "client"])
def test_a_greeting_with_a_wrong_field_is_refused_by_its_name(field: str) -> None:
    with pytest.raises(errors.ProtocolError, match=field):
        protocol.read_hello(protocol.hello(bytes(16)) | {field: b"\1"})


@pytest.mark.parametrize(
    ("params", "words"),
    [
        ({"sequence": -1}, "sequence must be 0 to"),
        ({"compares": 1}, "compares must be a list"),
        ({"compares": [1]}, "a compare must be a map"),
        ({"compares": [{"target": "age", "operator": "<"}]}, "target 'age'"),
        ({"else": [1]}, "an operation must be a map"),
        ({"else": [{"op": "swap"}]}, "op 'swap'"),
        ({"else": [PUT] * (TXN_OPS_MAX + 1)}, "'else' has too many"),
    ],
)
def test_a_malformed_transaction_changes_nothing(store: MemoryStore, params: Any, words: str) -> None:
    with pytest.raises(errors.AspenError, match=words):
        trio.run(call, store, "kv.txn", {"then": [PUT], **params})
    assert store.revision == 0


def test_a_listing_outlasts_compaction_unless_it_names_a_revision(store: MemoryStore) -> None:
    listed: list[bytes] = []

    async def compact(item: Any) -> None:
        listed.extend(record[0] for record in item["records"])
        await store.compact((await store.txn([], [put(b"k/c", b"")])).revision)

    async def main() -> None:
        await store.txn([], [put(b"k/a", bytes(CONTROL_PAGE_BYTES)), put(b"k/b", b"")])
        result = await call(store, "kv.range", {}, compact)
        assert (listed, result["snapshot"]) == ([b"a", b"b", b"c"], False)
        with pytest.raises(errors.Compacted):
            await call(store, "kv.range", {"revision": store.revision}, compact)

    trio.run(main)


@pytest.mark.parametrize(("limit", "wanted", "more"), [(0, [b"a", b"z"], False), (1, [b"a"], True)])
def test_a_listing_of_the_past_lets_others_run_among_absent_keys(
    store: MemoryStore, monkeypatch, limit: int, wanted: list[bytes], more: bool
) -> None:
    monkeypatch.setattr(ranges, "ABSENT_KEYS_MAX", 2)
    pages = []
    turns = []

    async def collect(item: Any) -> None:
        pages.append([record[0] for record in item["records"]])

    async def take_turns() -> None:
        while True:
            turns.append(len(pages))
            await trio.lowlevel.checkpoint()

    async def main() -> Any:
        revision = (await store.txn([], [put(b"k/a", b""), put(b"k/z", b"")])).revision
        for number in range(20):
            await store.txn([], [put(b"k/%d" % number, b""), put(b"k/tmp%d" % number, b"")])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(take_turns)
            summary = await call(store, "kv.range", {"revision": revision, "limit": limit}, collect)
            nursery.cancel_scope.cancel()
        return summary

    summary = trio.run(main)
    assert pages == [[key] for key in wanted]
    assert (summary["count"], summary["more"], summary["snapshot"]) == (len(wanted), more, True)
    assert turns.count(0) >= 8
