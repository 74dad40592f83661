"""gRPC's framing, and a connection's bounds and end, with the real libnghttp2 and an API that echoes."""

import asyncio
import gzip
import random
from unittest.mock import Mock

import pytest
from hyperframe.frame import (
    ContinuationFrame,
    DataFrame,
    GoAwayFrame,
    HeadersFrame,
    PingFrame,
    PriorityFrame,
    RstStreamFrame,
    SettingsFrame,
    WindowUpdateFrame,
)

from aspenfs.features.etcd.core.allowance import ANONYMOUS_CALLS_MAX
from aspenfs.features.etcd.core.messages import METHODS, pb
from aspenfs.features.etcd.core.status import EtcdError, StatusCode
from aspenfs.features.etcd.service import http2_connection, nghttp2
from aspenfs.features.etcd.service.clients import EtcdClients
from aspenfs.features.etcd.service.http2_connection import Http2Connection, Http2Connections
from aspenfs.limits import KIB, MIB
from tests.support.waiting import DEADLINE_S, NEVER_S
from tests.support.web.grpc_frames import START, data, header_block, headers, message, parse

PUT, LOCK, WATCH = (header_block(METHODS[name].path) for name in ("Put", "Lock", "Watch"))
REQUEST = message(pb.PutRequest(key=b"key", value=b"value").SerializeToString())
PING = PingFrame(opaque_data=b"12345678").serialize()


class EchoingApi:
    """Answers each request with itself. A lock waits for ever, and the key `faulty` raises."""

    def __init__(self):
        self.started_count = self.waiting_count = self.sent_count = 0

    def caller(self, client, token, *, needs_leader):
        self.started_count += 1
        return client, token

    async def admit(self, method, caller):
        client, token = caller
        if token == "revoked":
            raise EtcdError(StatusCode.UNAUTHENTICATED, "invalid auth token")
        if token == "valid":
            client.mark_authenticated()

    async def call(self, method, request, caller):
        if method == "Lock":
            self.waiting_count += 1
            try:
                await asyncio.Event().wait()
            finally:
                self.waiting_count -= 1
        if getattr(request, "key", b"") == b"faulty":
            raise KeyError
        return request

    async def stream(self, method, requests, send, caller):
        async for request in requests:
            await send(request)
            self.sent_count += 1


class Peer:
    """A connection with its transport."""

    def __init__(self, connections=None, *, is_checked=False):
        self.api, self.received, self.is_reading = EchoingApi(), bytearray(), True
        client = EtcdClients(64, is_checked=is_checked).admit("192.0.2.1", Mock())
        self.connection = Http2Connection(self.api, client, connections or Http2Connections())
        self.connection.connection_made(self)
        self.send = self.connection.data_received
        self.send(START)

    def write(self, output):
        self.received += output

    def pause_reading(self):
        self.is_reading = False

    def resume_reading(self):
        self.is_reading = True

    def is_closing(self):
        return False

    @property
    def is_closed(self):
        return self.connection.closed.is_set()

    def frames(self, kind):
        return [frame for frame in parse(self.received) if isinstance(frame, kind)]

    def statuses(self):
        ends = (frame for frame in self.frames(HeadersFrame) if "grpc-status" in frame.fields)
        return {frame.stream_id: int(frame.fields["grpc-status"]) for frame in ends}

    def body(self, stream):
        return b"".join(frame.data for frame in self.frames(DataFrame) if frame.stream_id == stream)


async def settle(passes=20):
    for _ in range(passes):
        await asyncio.sleep(0)


async def until(condition):
    async with asyncio.timeout(DEADLINE_S):
        while not condition():
            await settle()


def run(test):
    """Makes a test of a coroutine function without arguments."""
    return lambda: asyncio.run(test())


@pytest.mark.parametrize(
    ("extra", "body", "status"),
    [
        ({}, REQUEST, 0),
        ({":authority": "#initially=[a:2379;b:2379]"}, REQUEST, 0),
        ({"grpc-encoding": "gzip"}, REQUEST, 0),
        ({"grpc-encoding": "gzip"}, message(gzip.compress(REQUEST[5:]), is_compressed=True), 0),
        ({"grpc-encoding": "gzip"}, message(gzip.compress(REQUEST[5:])[:-4], is_compressed=True), 3),
        ({"grpc-encoding": "gzip"}, message(b"no gzip", is_compressed=True), 3),
        ({"grpc-encoding": "snappy"}, message(b"", is_compressed=True), 12),
        ({}, b"", 3),
        ({}, REQUEST[:-1], 3),
        ({}, b"\0\xff\xff\xff\xff", 8),
    ],
    ids=range(10),
)
def test_a_request_gets_its_status_also_byte_by_byte(extra, body, status):
    async def main():
        peer = Peer()
        for byte in headers(1, header_block(METHODS["Put"].path, extra)) + data(1, body):
            peer.send(bytes([byte]))
            await settle(2)
        await settle()
        assert (peer.statuses(), peer.body(1)) == ({1: status}, b"" if status else REQUEST)

    asyncio.run(main())


def test_a_fault_in_one_call_is_logged_and_spares_the_others(caplog):
    async def main():
        peer, faulty = Peer(), message(pb.PutRequest(key=b"faulty").SerializeToString())
        peer.send(headers(1, PUT) + data(1, faulty) + headers(3, PUT) + data(3, REQUEST))
        await settle()
        assert peer.statuses() == {1: 2, 3: 0}
        peer.api.caller = Mock(side_effect=KeyError)  # inside the library
        peer.send(headers(5, PUT))
        assert peer.is_closed

    asyncio.run(main())
    assert [record.exc_info[0] for record in caplog.records] == [KeyError, KeyError]
    caplog.clear()


@run
async def test_a_deadline_a_reset_and_a_lost_connection_each_cancel_a_call():
    peer, brief = Peer(), header_block(METHODS["Lock"].path, {"grpc-timeout": "1m"})
    for stream, block in (1, brief), (3, LOCK), (5, LOCK):
        peer.send(headers(stream, block) + data(stream, message(b"")))
    await until(peer.statuses)
    assert (peer.statuses(), peer.api.waiting_count) == ({1: 4}, 2)
    peer.send(RstStreamFrame(3, 8).serialize())
    await settle()
    assert peer.api.waiting_count == 1
    peer.connection.connection_lost(None)
    await settle()
    assert peer.api.waiting_count == 0


@run
async def test_a_call_that_is_refused_early_is_closed():
    peer = Peer()
    peer.send(headers(1, header_block("/é%")))
    await settle()
    (status,), (reset,) = peer.frames(HeadersFrame), peer.frames(RstStreamFrame)
    assert (status.fields["grpc-message"], reset.error_code) == ("aspenfs: /%C3%A9%25 is not supported", 0)


@run
async def test_a_revoked_token_is_refused_before_its_request_arrives():
    peer = Peer(is_checked=True)
    peer.send(headers(1, header_block(METHODS["Put"].path, {"token": "revoked"})))
    await settle()
    assert peer.statuses() == {1: 16}


@run
async def test_a_probe_or_a_header_with_a_nul_is_not_taken_for_a_call():
    peer, put = Peer(), METHODS["Put"].path
    blocks = {
        1: header_block("/readyz", {":method": "GET"}),
        3: header_block(put, {":method": "GET"}),
        5: header_block(f"{put}\0more"),
        7: header_block(put, {"token\0more": "valid"}),
        9: PUT,
    }
    peer.send(b"".join(headers(stream, block) + data(stream, REQUEST) for stream, block in blocks.items()))
    await settle()
    answers = {frame.stream_id: frame.fields for frame in peer.frames(HeadersFrame)}
    assert answers[1] == answers[3] == {":status": "405", "allow": "POST"}
    assert [(frame.stream_id, frame.error_code) for frame in peer.frames(RstStreamFrame)] == [(5, 1), (7, 1)]
    assert peer.statuses() == {9: 0}


@run
async def test_a_stream_waits_for_its_window_and_holds_up_no_other():
    peer, large = Peer(), message(pb.WatchRequest(create_request={"key": bytes(MIB)}).SerializeToString())
    peer.send(WindowUpdateFrame(0, 8 * MIB).serialize() + headers(1, WATCH) + data(1, 3 * large))
    peer.send(headers(3, PUT) + data(3, REQUEST))
    await until(peer.statuses)
    assert (peer.statuses(), peer.api.sent_count, len(peer.body(1))) == ({3: 0}, 0, 65_535)
    peer.send(WindowUpdateFrame(1, 8 * MIB).serialize())
    await until(lambda: 1 in peer.statuses())
    assert peer.body(1) == 3 * large


@run
async def test_nothing_is_parsed_while_the_peer_does_not_read():
    peer = Peer()
    await settle()
    peer.connection.pause_writing()
    sent_before = len(peer.received)
    peer.send(5000 * PING + headers(1, PUT) + data(1, REQUEST))
    await settle()
    assert (peer.is_reading, len(peer.received), peer.api.started_count) == (False, sent_before, 0)
    peer.connection.resume_writing()
    await until(peer.statuses)
    assert (peer.is_reading, len(peer.frames(PingFrame))) == (True, 5000)


def test_a_flood_of_resets_is_parsed_in_steps_and_ended(monkeypatch):
    async def main():
        peer, sent_count = Peer(), 0
        block = b"\x0f\x10\x10application/grpc"  # one header, so that the test is short
        while not peer.is_closed:
            streams = range(2 * sent_count + 1, 2 * (sent_count + 5000), 2)
            peer.send(b"".join(headers(one, block) + RstStreamFrame(one, 8).serialize() for one in streams))
            assert peer.api.started_count - sent_count < 1000
            sent_count += 5000
            await until(lambda: peer.is_reading or peer.is_closed)
            assert sent_count < 50_000
        assert peer.api.started_count > 30_000

    # The library refills by its own clock, with which a slow machine would never reach the limit.
    monkeypatch.setattr(nghttp2, "_RESETS_PER_S", 0)
    monkeypatch.setattr(nghttp2, "_load", nghttp2._load.__wrapped__)
    asyncio.run(main())


@run
async def test_a_flood_of_headers_ends_its_call_or_its_connection():
    peer = Peer()
    repeated = b"\x40\x01a\x7f\x01" + 128 * b"x" + 16_000 * b"\xbe"  # one header, and references to it
    peer.send(headers(1, repeated) + headers(3, PUT) + data(3, REQUEST))
    await settle()
    assert [(frame.stream_id, frame.error_code) for frame in peer.frames(RstStreamFrame)] == [(1, 11)]
    assert (peer.statuses(), peer.api.started_count) == ({3: 0}, 1)
    peer.send(HeadersFrame(5, PUT).serialize() + 20 * ContinuationFrame(5).serialize())
    assert peer.is_closed


def test_a_flood_of_streams_is_refused(monkeypatch):
    async def main():
        peer = Peer()
        peer.send(b"".join(headers(stream, PUT) for stream in range(1, 400, 2)))
        await until(lambda: peer.is_closed)
        assert (peer.api.started_count, len(peer.frames(GoAwayFrame))) == (100, 1)

    monkeypatch.setattr(http2_connection, "_STREAMS_MAX", 100)
    asyncio.run(main())


@pytest.mark.parametrize("holding", ["requests", "responses", "calls"])
def test_the_connection_that_holds_the_most_is_closed(holding, caplog):
    async def main():
        connections = Http2Connections(MIB)
        modest, greedy = Peer(connections), Peer(connections)
        modest.send(headers(1, PUT) + data(1, REQUEST[:-1], is_last=False))
        large = message(pb.PutRequest(value=bytes(200 * KIB)).SerializeToString())
        body = {"requests": large[:-1], "responses": large, "calls": b""}[holding]
        for stream in range(1, 20 if body else 200, 2):
            greedy.send(headers(stream, PUT) + data(stream, body, is_last=False))
        await until(lambda: greedy.is_closed)
        modest.send(data(1, REQUEST[-1:]))
        await settle()
        assert modest.statuses() == {1: 0}

    asyncio.run(main())
    assert "remote=192.0.2.1" in caplog.text
    caplog.clear()


def test_an_anonymous_connection_has_only_its_allowance(monkeypatch):
    def calls(extra):
        block = header_block(METHODS["Put"].path, extra)
        return b"".join(headers(stream, block) + data(stream, REQUEST) for stream in range(1, 40, 2))

    async def main():
        known, inflating = Peer(is_checked=True), Peer(is_checked=True)
        known.send(calls({"token": "valid"}))
        inflating.send(headers(1, header_block(METHODS["Put"].path, {"grpc-encoding": "gzip"})))
        large = pb.PutRequest(value=bytes(MIB)).SerializeToString()
        inflating.send(data(1, message(gzip.compress(large), is_compressed=True)))
        await until(lambda: len(known.statuses()) == 20 and inflating.statuses())
        assert inflating.statuses() == {1: 8}

        monkeypatch.setattr(http2_connection, "_TOKEN_S", 0)
        calling, pinging = Peer(is_checked=True), Peer(is_checked=True)
        calling.send(calls({"token": "wrong"}))
        pinging.send(5000 * PING)
        await until(lambda: calling.is_closed and pinging.is_closed)
        assert ANONYMOUS_CALLS_MAX <= calling.api.started_count < 20  # a turn allows one more
        assert len(pinging.received) < 17 * KIB

    monkeypatch.setattr(http2_connection, "_TOKEN_S", DEADLINE_S)
    asyncio.run(main())


def test_an_anonymous_connection_gets_further_calls_in_turns_but_cannot_keep_them_open(monkeypatch):
    async def main():
        probing, streams = Peer(is_checked=True), range(1, 60, 2)
        probe = header_block("/version", {":method": "GET", "content-type": "", "padding": 1000 * "x"})
        for stream in streams:
            probing.send(headers(stream, probe) + data(stream, b""))
            await until(lambda: probing.body(stream) or probing.is_closed)  # noqa: B023 – it is awaited here
        assert all(b"etcdserver" in probing.body(stream) for stream in streams)
        assert probing.connection._eviction is None

        late, holding = Peer(is_checked=True), Peer(is_checked=True)
        watches = b"".join(headers(stream, WATCH) for stream in streams)
        late.send(watches + headers(61, header_block(METHODS["Put"].path, {"token": "valid"})))
        await until(lambda: not late.connection.client.is_anonymous or late.is_closed)
        assert not late.is_closed

        monkeypatch.setattr(http2_connection, "_TOKEN_S", 0.5)
        holding.send(watches)
        await until(lambda: holding.is_closed)

    monkeypatch.setattr(http2_connection, "_TOKEN_S", DEADLINE_S)
    asyncio.run(main())


@pytest.mark.parametrize(("is_checked", "size"), [(True, 20 * KIB), (False, 4 * MIB)])
def test_the_gateway_refuses_a_body_that_is_too_large(is_checked, size):
    async def main():
        peer, block = Peer(is_checked=is_checked), header_block("/v3/kv/put", {"content-type": ""})
        await settle()
        peer.send(headers(1, block) + data(1, bytes(size), is_last=False))
        await until(lambda: peer.body(1) or peer.is_closed)
        assert b"request is too large" in peer.body(1)

    asyncio.run(main())


def test_going_away_serves_the_calls_in_flight_and_begins_no_later_one(monkeypatch):
    async def main():
        peer = Peer()
        peer.send(headers(1, WATCH))
        peer.connection.go_away()
        await settle()
        notice, ping = parse(peer.received)[-2:]
        assert (notice.last_stream_id, notice.error_code) == (2**31 - 1, 0)
        assert not peer.connection.is_drained

        confirmation = PingFrame(opaque_data=ping.opaque_data, flags=["ACK"]).serialize()
        peer.send(headers(3, PUT) + confirmation + headers(5, PUT) + data(5, REQUEST))
        await settle()
        assert peer.frames(GoAwayFrame)[-1].last_stream_id == 3
        assert not peer.connection.is_drained
        peer.send(data(3, REQUEST))
        await settle()
        assert (peer.statuses(), peer.api.started_count, peer.connection.is_drained) == ({3: 0}, 2, True)

        monkeypatch.setattr(http2_connection, "_CONFIRMATION_S", 0)
        mute = Peer()
        mute.connection.go_away()
        await until(lambda: mute.is_closed)
        assert mute.frames(GoAwayFrame)[-1].last_stream_id == 0

    monkeypatch.setattr(http2_connection, "_CONFIRMATION_S", NEVER_S)
    asyncio.run(main())


@run
async def test_many_responses_at_once_stay_within_the_queue_of_newer_libraries():
    peer, streams = Peer(), range(1, 12_000, 2)
    session = peer.connection.session
    peer.send(b"".join(headers(stream, PUT) for stream in streams))
    await until(lambda: peer.api.started_count == len(streams))
    sizes = []

    def write(output):
        sizes.append(session._library.session_get_outbound_queue_size(session._handle))
        peer.received += output

    peer.write = write
    for stream in session.streams.values():
        stream.on_end()  # all fail in one pass of the loop, as when the leader is lost
    await until(lambda: not session.streams)
    assert len(peer.statuses()) == len(streams)
    assert max(sizes) < 5_000


@run
async def test_an_avoided_member_is_silent_until_it_has_a_request_or_is_wanted_again():
    connections = Http2Connections()
    earlier = Peer(connections)
    connections.set_avoided(True)
    waiting, probing = Peer(connections), Peer(connections)
    probing.send(headers(1, header_block("/version", {":method": "GET", "content-type": ""})) + data(1, b""))
    connections.set_avoided(True)
    await settle()
    assert (earlier.is_closed, waiting.received, b"etcdserver" in probing.body(1)) == (True, b"", True)
    connections.set_avoided(False)
    await settle()
    assert waiting.frames(SettingsFrame)


def random_traffic(rng):
    """Returns the frames of some calls in a random order, with some bytes changed."""
    packed = message(gzip.compress(REQUEST[5:], mtime=0), is_compressed=True)
    bodies = REQUEST, REQUEST, 3 * REQUEST, packed, message(b""), message(rng.randbytes(9)), rng.randbytes(7)
    frames, stream = [], -1
    for _ in range(rng.randrange(1, 30)):
        if stream < 0 or rng.random() < 0.3:
            stream += 2
            extra = {"grpc-encoding": "gzip", "grpc-timeout": rng.choice(["1n", "9H", "x"])}
            path = METHODS[rng.choice(["Put", "Put", "Lock", "Watch"])].path
            frames.append(headers(stream, header_block(path, extra)))
        target = rng.choice([stream, stream, rng.randrange(1, stream + 1, 2)])
        others = (
            RstStreamFrame(target, rng.randrange(14)),
            WindowUpdateFrame(rng.choice([0, target]), rng.choice([1, 100, 2**31 - 1])),
            SettingsFrame(settings={4: rng.choice([0, 3, 65_535])}),
            PriorityFrame(target, depends_on=rng.randrange(stream + 2), exclusive=True),
            HeadersFrame(target, PUT, flags=["END_HEADERS", "END_STREAM"]),
            DataFrame(target, REQUEST, flags=["PADDED"], pad_length=9),
            GoAwayFrame(),
        )
        body = data(target, rng.choice(bodies), is_last=rng.random() < 0.5)
        frames.append(body if rng.random() < 0.7 else rng.choice(others).serialize())
    traffic = bytearray(b"".join(frames))
    for _ in range(rng.choice([0, 0, 1, 5])):
        traffic[rng.randrange(len(traffic))] = rng.randrange(256)
    return bytes(traffic)


def test_random_traffic_gets_valid_answers_and_leaves_nothing_behind(caplog):
    async def main():
        connections, seen_statuses = Http2Connections(), set()
        for seed in range(300):
            rng, peer = random.Random(seed), Peer(connections)
            traffic = random_traffic(rng)
            while traffic:
                size = rng.choice([1, 9, 50, 500])
                peer.send(traffic[:size])
                traffic = traffic[size:]
                await settle(rng.randrange(4))
            await settle()
            statuses = peer.statuses()
            seen_statuses |= {*statuses.values()}
            for stream in statuses:
                body = peer.body(stream)
                while body:
                    end = 5 + int.from_bytes(body[1:5])
                    assert (body[0], end <= len(body)) == (0, True), seed
                    body = body[end:]
            peer.connection.connection_lost(None)
            await settle()
            assert connections._held_bytes == 0, seed
            assert (asyncio.all_tasks(), caplog.text) == ({asyncio.current_task()}, ""), seed
        assert seen_statuses == {0, 3, 4, 8, 12}

    asyncio.run(main())
