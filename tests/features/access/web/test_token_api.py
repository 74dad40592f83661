"""Topics and events over HTTP: the real server, secrets and topics on a store in memory."""

import base64
import json
import random
from functools import partial
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from aspenfs import errors
from aspenfs.features.access.core.policies.policy import Acl, AclPolicy
from aspenfs.features.access.core.request import CallerIdentity, SecretsOperation
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.access.service import rechecks
from aspenfs.features.access.web.token_api import ApiExchange
from aspenfs.features.cluster_status.web import metrics
from aspenfs.features.events.core import kv_events
from aspenfs.features.events.core.envelope import StreamEvent
from aspenfs.features.events.core.stream import EventStream
from aspenfs.features.events.web import events
from aspenfs.features.topics.core.model import TopicMessage
from aspenfs.features.topics.core.producers import of_user
from aspenfs.features.topics.web import api
from aspenfs.state_machine.types import put
from aspenfs.web.connection import HttpPeer
from aspenfs.web.server import HttpServer
from tests.support.secrets.cores import Secrets
from tests.support.topics.lone_node import Node
from tests.support.waiting import until

PUBLISH, GROUP = "topics/t/publish", "topics/t/groups/g/"


def policy(**paths):
    return "\n".join(
        f'path "{path}" {{ capabilities = ["{word}"] }}'
        for word, some in paths.items()
        for path in some.split()
    )


class Reply:
    """A response by HTTP/1.0, which ends with its connection."""

    def __init__(self, stream):
        self.stream, self._bytes = stream, b""

    async def until(self, mark):
        while mark not in self._bytes:
            self._bytes += (more := await self.stream.receive_some())
            assert more, self._bytes
        found, _, self._bytes = self._bytes.partition(mark)
        return found

    async def status(self):
        return int((await self.until(b"\r\n\r\n")).split()[1])

    async def whole(self):
        status = await self.status()
        async with self.stream:
            return status, json.loads(self._bytes + b"".join([part async for part in self.stream]))

    async def event(self):
        fields = dict(line.split(": ", 1) for line in (await self.until(b"\n\n")).decode().split("\n"))
        return fields | {"data": json.loads(fields["data"])}


class World(Node):
    async def start(self):
        self.secrets, self.records, self.replies = await Secrets(self.store).init(), [], []
        core, self.root = self.secrets.core, self.secrets.root_token
        core.audit.write = self.records.append
        self.stream = EventStream(self.store, self.clock, "c", [kv_events.DECODER], trio.lowlevel.checkpoint)
        # A 32nd of the connections allows 2 waits for a token and 16 in all.
        self.server = HttpServer(
            routes=lambda: [
                api.route(self.topics, core),
                events.route(self.stream, core),
                metrics.route(lambda: "up 1\n", core),
            ],
            connections_max=64,
        )
        self.nursery.start_soon(rechecks.run, core)
        self.port = await self.nursery.start(self.server.serve_tcp, "127.0.0.1:0")
        await self.topics.create("t")
        await self.topics.create_group("t", "g")
        self.worker = await self.token(update="topics/t/*")

    async def token(self, **paths):
        return await self.secrets.token(policy(**paths))

    async def send(self, token, path, body=None, header="Accept: */*"):
        method, text = ("GET", "") if body is None else ("POST", json.dumps(body))
        reply = Reply(await trio.open_tcp_stream("127.0.0.1", self.port))
        self.replies.append(reply)
        head = f"Authorization: Bearer {token}\r\n{header}\r\nContent-Length: {len(text)}"
        await reply.stream.send_all(f"{method} /api/v1/{path} HTTP/1.0\r\n{head}\r\n\r\n{text}".encode())
        return reply

    async def ask(self, *request):
        return await (await self.send(*request)).whole()

    async def follow(self, token, query="", header="Accept: */*"):
        reply = await self.send(token, f"events?{query}", None, header)
        assert await reply.status() == 200
        assert (await reply.event())["event"] == "heartbeat"
        return reply

    async def waiting(self, token):
        reply = await self.send(token, GROUP + "receive", {"wait_ms": 60_000})
        await until(lambda: self.topics._consumers._listed)
        return reply

    async def put(self, *keys):
        return (await self.store.txn([], [put(b"k/" + key.encode(), b"v") for key in keys])).revision

    async def revoke(self, token):
        await self.secrets("update", "auth/token/revoke", {"token": token})

    def pass_time(self, seconds):
        self.clock.advance_ms(int(seconds * 1000))
        trio.lowlevel.current_clock().jump(seconds)


def in_world(test):
    async def main():
        with trio.fail_after(45):
            async with trio.open_nursery() as nursery:
                world = World(nursery)
                await world.start()
                await test(world)
                for reply in world.replies:
                    await reply.stream.aclose()
                nursery.cancel_scope.cancel()

    def run():
        trio.run(main, clock=MockClock(rate=1))

    return run


@in_world
async def test_a_message_keeps_its_bytes_and_comes_again_until_it_is_acknowledged(world):
    ask = partial(world.ask, world.worker)
    message = {"payload": "/wA=", "payload_encoding": "base64", "key": "é", "headers": {"a": "b"}}
    batch = {"messages": [message], "producer": "p", "sequence": 7}
    for repeated in (0, 1):
        assert await ask(PUBLISH, batch) == (
            200,
            {"places": [{"partition": 0, "offset": 0}], "repeated": repeated, "different": 0},
        )
    for attempt, verdict in (1, "nack"), (2, "ack"):
        [got] = (await ask(GROUP + "receive", {"limit": 5}))[1]["messages"]
        assert got == got | message | {"headers": [{"name": "a", "value": "b"}], "attempt": attempt}
        for action, refused in ("extend", []), (verdict, []), (verdict, [got["id"]]):
            assert await ask(GROUP + action, {"ids": [got["id"]]}) == (200, {"refused": refused})
    assert await ask(GROUP + "receive", {}) == (
        200,
        {"messages": [], "timeout_ms": 30_000, "lag": 0, "queue": False},
    )
    large = random.Random(1).randbytes(1_100_000)
    await world.topics.publish("t", [TopicMessage(large), TopicMessage(b"small")])
    first, second = (await ask(GROUP + "receive", {"limit": 2}))[1]["messages"]
    assert (base64.b64decode(first["payload"], validate=True), second["payload"]) == (large, "small")


@in_world
async def test_wrong_requests_are_refused_by_their_cause(world):
    one = [{"payload": ""}]
    for path, body, status, cause in [
        (PUBLISH, None, 405, "POST"),
        (PUBLISH + "?key=a", {"messages": one}, 400, "body"),
        (PUBLISH, {"payload": "a"}, 400, "no field 'payload'"),
        (PUBLISH, {"messages": [{"payload": "a", "upload": "b"}]}, 400, "no field 'upload'"),
        (PUBLISH, {"messages": [{"payload": {}}]}, 400, "must be text"),
        (PUBLISH, {"messages": [{"payload": "", "headers": [{"name": [], "value": ""}]}]}, 400, "header"),
        (PUBLISH, {"messages": one, "producer": "p"}, 400, "sequence"),
        (PUBLISH, {"messages": one * 1001}, 413, "1000"),
        ("topics/u/publish", {"messages": one}, 404, "no topic"),
        ("topics/t/groups/h/receive", {}, 404, "no group"),
        (GROUP + "seek", {}, 404, "unknown path: use"),
        (GROUP + "receive", {"wait_ms": 60_001}, 400, "wait_ms"),
        (GROUP + "ack", {}, 400, "ids"),
        ("events?token=a", None, 400, "no field 'token'"),
        ("events?type=kv.put", None, 400, "kv.write"),
        ("events?type=" + "*" * 65, None, 400, "64"),
        ("events?prefix=app/", None, 400, "kv/app/"),
        ("events?after=7", None, 400, "1207.0"),
        ("events?from_revision=99999", None, 400, "newest"),
    ]:
        found, answer = await world.ask(world.root, path, body)
        assert (found, cause in answer["errors"][0]) == (status, True), (path, answer)
    assert (await world.ask(world.root, "events", None, "Origin: http://a"))[0] == 403
    assert world.stream.guest_count == 0


@in_world
async def test_each_path_needs_its_own_right_and_is_audited(world):
    pages, publisher = await world.token(read="topics/* kv/*"), await world.token(update=PUBLISH)
    batch, hashed = {"messages": [{"payload": "a"}]}, await world.secrets.core.opened().path_hashes.load()
    for token, path, body, status in [
        ("", PUBLISH, batch, 403),
        (pages, PUBLISH, batch, 403),
        (pages, GROUP + "receive", {}, 403),
        (publisher, GROUP + "receive", {}, 403),
        (publisher, "topics/missing/publish", batch, 403),
        (publisher, PUBLISH, batch, 200),
    ]:
        world.records.clear()
        assert (await world.ask(token, path, body))[0] == status
        [record] = world.records
        assert record[:2] == ("update", hashed(path))
        assert (record.result, bool(record.token)) == ("ok" if status == 200 else "AccessDenied", bool(token))
    assert (await world.ask(pages, "events"))[0] == 403
    assert world.topics.describe("t")["messages"] == 1


@in_world
async def test_a_queue_takes_delays_and_reasons_and_no_other_job_under_a_used_number(world):
    await world.topics.create("q", queue=True)
    await world.topics.create_group("q", "g")
    ask = partial(world.ask, world.root)
    await ask("topics/q/publish", {"messages": [{"payload": "later"}], "delay_ms": 60_000})
    for payload, status in ("a", 200), ("a", 200), ("b", 412):
        batch = {"messages": [{"payload": payload}], "producer": "p", "sequence": 0}
        assert (await ask("topics/q/publish", batch))[0] == status
        assert (await ask(PUBLISH, batch))[0] == status
    figures = {"timeout_ms": 30_000, "lag": 2, "queue": True}
    status, answer = await ask("topics/q/groups/g/receive", {"limit": 0})
    assert answer.pop("next_jobs")["ends"] == [2, 0]
    assert (status, answer) == (200, {"messages": [], **figures})
    [job] = (await ask("topics/q/groups/g/receive", {"limit": 2}))[1]["messages"]
    assert (await ask("topics/q/groups/g/nack", {"ids": [job["id"]], "reason": ["no text"]}))[0] == 400
    await ask("topics/q/groups/g/nack", {"ids": [job["id"]], "reason": "no such customer"})
    await world.topics.drop("q", "g", "0/1")
    [letter] = world.topics.read("q.g.dead", 0, 0)
    assert (letter.inline, letter.headers["aspen-reason"]) == (b"a", b"no such customer")


@in_world
async def test_a_queues_receipts_are_counted_for_each_token_and_all_else_is_recorded_singly(world):
    core, receive = world.secrets.core, "topics/q/groups/g/receive"
    await world.topics.create("q", queue=True)
    await world.topics.create_group("q", "g")
    ann, bob = [await world.token(update="topics/*") for _ in range(2)]

    async def records_of(token, path, body=None):
        world.records.clear()
        for _ in range(4):
            await world.ask(token, path, body or {})
        return [record.result for record in world.records]

    assert await records_of(ann, receive) == await records_of(bob, receive) == ["ok"]
    assert await records_of(ann, receive) == []
    assert await records_of(world.worker, receive) == ["AccessDenied"] * 4
    assert await records_of(ann, "topics/q/publish", {"messages": [{"payload": ""}]}) == ["ok"] * 4
    assert await records_of(ann, GROUP + "receive") == ["ok"] * 4
    assert await records_of(ann, "topics/q/groups/typo/receive") == ["ok"] * 4

    def full():
        raise errors.NoSpace("the trail is full")

    core.audit.check_room = full
    assert (await world.ask(ann, receive, {}))[0] == 200
    core.counts.flush()
    del core.audit.check_room
    world.records.clear()
    core.counts.flush()
    assert [record.repeats for record in world.records] == [8, 3]
    assert len({record.token for record in world.records}) == 2
    core.counts.flush()
    assert await records_of(ann, receive) == ["ok"]


@in_world
async def test_a_wait_that_ends_without_its_client_or_token_costs_no_delivery(world):
    reply = await world.waiting(world.worker)
    await reply.stream.aclose()
    await until(lambda: not world.topics._consumers._listed)
    reply = await world.waiting(world.worker)
    await world.revoke(world.worker)
    await world.topics.publish("t", [TopicMessage(b"a")])
    assert (await reply.whole())[0] == 403
    world.pass_time(1)
    await until(lambda: not world.topics.describe_group("t", "g")["leased"])
    assert [one.attempt for one in await world.topics.receive("t", "g")] == [1]


@in_world
async def test_quiet_waits_and_streams_end_with_their_token(world):
    token = await world.token(update="topics/*", read="events/*")
    stream, wait = await world.follow(token), await world.waiting(token)
    await world.revoke(token)
    world.pass_time(2)
    assert (await wait.whole())[0] == 403
    last = await stream.event()
    assert (last["event"], last["data"]["status"], world.records[-1].result) == ("end", 403, "AccessDenied")
    assert world.stream.guest_count == 0


@in_world
async def test_a_stream_shows_what_the_policies_allow_now(world):
    token = await world.token(read="events/kv/* keys/open", deny="events/kv/hidden")
    stream = await world.follow(token)
    await world.put("hidden", "named")  # their kv.batch concerns the hidden key too
    await world.put("open")
    seen = [(await stream.event())["data"] for _ in range(2)]
    assert [(one["subject"], one["data"].get("value")) for one in seen] == [
        ("kv/named", None),
        ("kv/open", "v"),
    ]
    await world.revoke(token)
    await world.put("open")
    assert (await stream.event()).get("event") == "end"


@pytest.mark.parametrize("data", [{"truncated": True}, {"mount": None}])
def test_an_event_without_its_true_path_is_for_root_only(data):
    acl, event = Acl([AclPolicy.parse("p", policy(read="events/*"))]), StreamEvent("", "a", data)
    callers = [Authorizer(CallerIdentity(name="", policies=(name,)), acl) for name in ("p", "root")]
    assert [trio.run(events._may_read, caller, event) for caller in callers] == [False, True]


@in_world
async def test_a_stream_resumes_after_an_event_or_a_heartbeat_unless_that_is_gone(world):
    query = "prefix=kv/a&type=kv.write&type=kv.delete"
    stream = await world.follow(world.root, query)
    revision = await world.put("a1", "a2", "b")
    first, _ = await stream.event(), await stream.event()
    newest = await world.put("b")
    world.pass_time(events.HEARTBEAT_S)
    beat = await stream.event()
    assert (first["id"], beat["event"], beat["id"]) == (f"{revision}.0", "heartbeat", f"{newest}.end")
    await world.put("a3")
    for last, subject in (first, "kv/a2"), (beat, "kv/a3"):
        token = await world.token(read="events/kv/a*")
        again = await world.follow(token, query + "&from_revision=1", f"Last-Event-ID: {last['id']}")
        assert (await again.event())["data"]["subject"] == subject
    status, answer = await world.ask(world.root, "events?after=1.0")
    assert (status, answer["oldest"]) == (410, str(revision))


@in_world
async def test_waits_and_streams_have_their_own_bounds_and_no_request_slot(world):
    streams = [await world.follow(world.root) for _ in range(2)]
    assert (await world.ask(world.root, GROUP + "receive", {}))[0] == 429
    for _ in range(7):
        token = await world.token(read="events/*")
        streams += [await world.follow(token) for _ in range(2)]
    assert (await world.ask(world.worker, GROUP + "receive", {}))[0] == 429
    await until(lambda: world.server.figures()['http_requests{address="tcp"}'] == 0)
    assert (await world.ask(world.worker, PUBLISH, {"messages": [{"payload": ""}]}))[0] == 200
    await streams[0].stream.aclose()
    await until(lambda: world.stream.guest_count == 15)
    assert (await world.ask(world.root, GROUP + "receive", {}))[0] == 200


@in_world
async def test_another_token_may_repeat_a_message_but_its_own_is_not_dropped(world):
    other = await world.token(update="topics/t/*")
    for token, payload, outcome in (
        (world.worker, "a", (200, 0)),
        (world.worker, "a, with a later time", (412, None)),
        (other, "a", (200, 1)),
        (other, "b", (412, None)),
    ):
        batch = {"messages": [{"payload": payload}], "producer": "p", "sequence": 0}
        status, answer = await world.ask(token, PUBLISH, batch)
        assert (status, answer.get("repeated")) == outcome


@in_world
async def test_a_token_cannot_use_up_the_numbers_of_a_local_users_producer(world):
    batch = {"messages": [{"payload": "a"}], "producer": "uid:33:p", "sequence": 0}
    for repeated in 0, 1:
        assert (await world.ask(world.worker, PUBLISH, batch))[1]["repeated"] == repeated
    await world.topics.publish_batch("t", [TopicMessage(b"b")], of_user(33, b"p"), 0, b"")
    assert world.topics.describe("t")["messages"] == 2


@in_world
async def test_metrics_need_a_token_that_may_read_them(world):
    scraper = await world.token(read="sys/metrics")
    reply = await world.send(scraper, "metrics")
    assert b"content-type: text/plain; version=0.0.4" in await reply.until(b"\r\n\r\nup 1\n")
    await world.revoke(scraper)
    for token in ("", world.worker, scraper):
        assert (await world.ask(token, "metrics"))[0] == 403


@in_world
async def test_streams_of_one_token_share_its_recheck_but_not_their_rights(world):
    core, allowed = world.secrets.core, {"a", "b", "c"}
    headers = [(b"x-vault-token", world.worker.encode())]
    scope = {"path": "", "headers": headers, "state": {"client": SimpleNamespace(peer=HttpPeer())}}
    permit = partial(ApiExchange(core, scope, None, None).permit, SecretsOperation.READ, "events/")
    permits = [await permit(lambda _, name=name: name in allowed) for name in "abc"]
    allowed.remove("c")

    async def check_all():
        for one in permits:
            await one.check()

    with pytest.raises(errors.AccessDenied):
        async with rechecks.lasting(core, check_all):
            await rechecks.recheck(core)
    assert permits[0].authorizer is permits[1].authorizer
