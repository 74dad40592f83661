# mypy: allow-untyped-defs, allow-untyped-calls, no-check-untyped-defs
"""`kv.txn` on a follower, where a transaction that only writes runs without a task."""

from contextlib import asynccontextmanager

import trio
from trio.testing import wait_all_tasks_blocked

from aspenfs.cluster.store import writer
from aspenfs.control import protocol
from aspenfs.control.server import ControlServer
from aspenfs.features.kv.service.rpc import kv_commands
from aspenfs.host.system import SystemClock
from tests.support.cluster.store_cluster import store_cluster
from tests.support.control.controlled import CLIENT, short_directory
from tests.support.control.ends import Client
from tests.support.trio_loop import in_trio


@asynccontextmanager
async def at_follower(tmp_path):
    with short_directory() as directory, trio.fail_after(60):
        async with store_cluster(tmp_path) as cluster:
            store, path = cluster.stores[2], str(directory / "ctl.sock")
            await cluster.nursery.start(ControlServer(dict, kv_commands(store, SystemClock())).serve, path)
            async with await trio.open_unix_socket(path) as stream:
                client = Client(stream)
                await client.send(protocol.hello(CLIENT))
                await client.receive()
                yield cluster, store, client


def txn(number, *then, **more):
    return {"id": number, "method": "kv.txn", "params": {"then": list(then), **more}}


def append(value):
    return {"op": "append", "key": b"a", "value": value}


@in_trio
async def test_results_errors_and_repetitions_are_those_of_a_node_alone(tmp_path):
    async with at_follower(tmp_path) as (_, store, client):
        await client.send(
            txn(1, append(b"x"), {"op": "delete", "key": b"b"}, sequence=1),
            txn(2, append(b"x"), {"op": "delete", "key": b"b"}, sequence=1),
            txn(3, append(b"y"), compares=[{"target": "absent", "key": b"a"}]),
            txn(4, {"op": "put", "key": b"a", "value": b"", "lease": 9}),
            txn(5, {"op": "put", "key": b"a"}),
            txn(6, {"op": "get", "key": b"a"}),
        )
        first, again, failed, no_lease, malformed, item = [await client.receive() for _ in range(6)]
        assert first["result"] == again["result"]
        assert first["result"]["responses"] == [None, {"count": 0}]
        assert (failed["result"]["succeeded"], failed["result"]["responses"]) == (False, [])
        assert [one["error"]["name"] for one in (no_lease, malformed)] == ["LeaseNotFound", "InvalidArgument"]
        assert item["item"]["records"][0][1] == store.get(b"k/a").value == b"x"


@in_trio
async def test_no_later_request_starts_before_the_commit_even_if_the_client_has_sent_its_last(tmp_path):
    async with at_follower(tmp_path) as (cluster, store, client):
        cluster.isolate(2)
        await client.send(txn(1, append(b"x")))
        proposed = store.consensus.replica.proposed_bytes
        await client.send(txn(2, append(b"y")))
        await client.stream.send_eof()
        await wait_all_tasks_blocked()
        assert store.consensus.replica.proposed_bytes == proposed > 0
        cluster.cut.clear()
        assert [(await client.receive())["result"]["succeeded"] for _ in range(2)] == [True, True]
        assert store.get(b"k/a").value == b"xy"


@in_trio
async def test_a_sequence_that_another_transaction_has_used_fails_only_that_request(tmp_path, caplog):
    async with at_follower(tmp_path) as (_, store, client):
        await client.send(
            txn(1, append(b"x"), {"op": "get", "key": b"a"}, sequence=1),
            txn(2, append(b"y"), append(b"z"), sequence=1),
        )
        assert [await client.receive() for _ in range(3)][2]["error"]["name"] == "RemoteFailure"
        assert (store.condition, store.get(b"k/a").value) == ("ok", b"x")
    assert "method=kv.txn failed" in caplog.text


@in_trio
async def test_a_transaction_is_answered_before_a_malformed_frame_behind_it_is_refused(tmp_path):
    async with at_follower(tmp_path) as (_, _, client):
        await client.stream.send_all(protocol.encode(txn(1, append(b"x"))) + bytes(4))
        assert (await client.receive()).get("id") == 1
        assert (await client.receive())["error"]["name"] == "ProtocolError"


@in_trio
async def test_a_transaction_that_must_wait_for_room_gets_a_task(tmp_path, monkeypatch):
    async with at_follower(tmp_path) as (_, store, client):
        with monkeypatch.context() as patch:
            patch.setattr(writer, "PROPOSALS_BYTES_MAX", -1)
            await client.send(txn(1, append(b"x")))
            assert (store.consensus.replica.proposed_bytes, store.get(b"k/a")) == (0, None)
        assert (await client.receive())["result"]["succeeded"]


@in_trio
async def test_the_umask_counts_for_a_key_that_is_new_when_the_write_is_evaluated(tmp_path):
    put = {"op": "put", "key": b"a", "value": b""}
    async with at_follower(tmp_path) as (_, store, client):

        async def mode_after(*requests):
            await client.send(*requests)
            for _ in requests:
                assert "result" in await client.receive()
            return store.get(b"k/a").attributes.get("mode")

        # Both are parsed before either is applied.
        assert await mode_after(txn(1, put), txn(2, put, umask=0o077)) is None
        assert await mode_after(txn(3, {"op": "delete", "key": b"a"}), txn(4, put, umask=0o077)) == 0o600
        assert "new_mode" not in store.get(b"k/a").attributes
