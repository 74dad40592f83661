"""Each way into the API asks the daemon about its caller first. This daemon grants no right."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from aspenfs import errors
from aspenfs.features.etcd.core.messages import pb
from aspenfs.features.etcd.core.status import EtcdError
from aspenfs.features.etcd.service.api import EtcdApi
from aspenfs.features.etcd.service.callers import TOKEN_USER
from aspenfs.features.etcd.service.clients import EtcdClients
from aspenfs.features.etcd.service.http1_connection import Http1Connection
from tests.support.waiting import DEADLINE_S


class Server:
    """An API that checks logins, with one client. The only token is `valid`."""

    def __init__(self):
        self.link = Mock(call=self._call, refresh_view=AsyncMock(), view={"revision": 1})
        self.link.header = lambda revision: pb.ResponseHeader(revision=revision)
        self.link.next_recheck.return_value = AsyncMock(__aenter__=_never)
        self.api = EtcdApi(self.link, "https://localhost:2379")
        self.client = EtcdClients(64, is_checked=True).admit("127.0.0.1", Mock())
        self.caller = self.api.caller(self.client, "valid", needs_leader=False)

    async def _call(self, method, params):
        if method == "etcd.relogin":
            await _never()
        assert method == "etcd.permit"
        if params["token"] != "valid":
            raise errors.AccessDenied("no such token")
        return not params["needs"]


async def _never(*_):
    await asyncio.Event().wait()


def run(test):
    asyncio.run(asyncio.wait_for(test, DEADLINE_S))


def test_a_login_with_a_wrong_token_leaves_the_connection_anonymous():
    server = Server()
    with pytest.raises(EtcdError, match="authentication failed"):
        run(server.caller.log_in(TOKEN_USER, "wrong"))
    assert server.client.is_anonymous


def test_the_gateway_refuses_a_wrong_token_before_it_reads_the_body():
    server, writer = Server(), Mock(drain=AsyncMock())

    async def ask():
        reader = asyncio.StreamReader()
        reader.feed_data(b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nAuthorization: wrong\r\n")
        reader.feed_data(b"Content-Length: 8\r\n\r\nnot JSON")
        reader.feed_eof()
        await Http1Connection(server.api, reader, writer, server.client).serve()

    run(ask())
    assert int(writer.write.call_args.args[0].split()[1]) == 401


@pytest.mark.parametrize("is_anonymous", [True, False])
@pytest.mark.parametrize(
    ("token", "reason"),
    [
        ("expired", "Unauthenticated desc = etcdserver: invalid auth token"),
        ("", "InvalidArgument desc = etcdserver: user name is empty"),
    ],
)
def test_without_a_login_each_watch_is_refused_as_by_etcd_and_other_streams_end(token, reason, is_anonymous):
    server, responses = Server(), []
    server.client.is_anonymous = is_anonymous
    server.link.next_recheck.side_effect = AssertionError

    async def requests():
        yield pb.WatchRequest(create_request={"key": b"app"})
        yield pb.WatchRequest(progress_request={})
        yield pb.WatchRequest(create_request={"key": b"z", "range_end": b"a"})

    async def serve(method, request):
        caller = server.api.caller(server.client, token, needs_leader=False)
        await server.api.admit(method, caller)
        await server.api.stream(method, request, AsyncMock(side_effect=responses.append), caller)

    async def watch():
        serving = asyncio.create_task(serve("Watch", requests()))
        for _ in range(50):
            await asyncio.sleep(0)
        assert not serving.done()

    run(watch())
    fields = {"created": True, "canceled": True, "cancel_reason": f"rpc error: code = {reason}"}
    assert responses == 2 * [pb.WatchResponse(header={}, watch_id=-1, **fields)]
    for method, request in ("LeaseKeepAlive", requests()), ("Observe", pb.LeaderRequest(name=b"vote")):
        with pytest.raises(EtcdError, match=reason.partition(" = ")[2]):
            run(serve(method, request))


def test_a_valid_token_without_rights_neither_compacts_nor_observes_nor_watches():
    server = Server()

    async def watch_requests():
        yield pb.WatchRequest(create_request={"key": b"app"})
        await _never()

    async def send(response):
        raise EOFError(response.cancel_reason)

    with pytest.raises(EtcdError, match="permission denied"):
        run(server.api.call("Compact", pb.CompactionRequest(revision=1), server.caller))
    with pytest.raises(EtcdError, match="permission denied"):
        run(server.api.stream("Observe", pb.LeaderRequest(name=b"vote"), send, server.caller))
    server.link.start_watch.side_effect = AssertionError
    with pytest.raises(EOFError, match="permission denied"):
        run(server.api.stream("Watch", watch_requests(), send, server.caller))
