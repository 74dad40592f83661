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
from aspenfs.features.etcd.service.gateway import GatewayConnection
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
        await GatewayConnection(server.api, reader, writer, server.client).serve()

    run(ask())
    assert int(writer.write.call_args.args[0].split()[1]) == 401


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
