"""Both ends of a TLS stream between two nodes, and the frames that it carries."""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
import trio.testing

from aspenfs.cluster.peers.credentials import NodeCredentials
from aspenfs.cluster.peers.tls_stream import TlsStream


@asynccontextmanager
async def pair(shown: NodeCredentials) -> AsyncIterator[tuple[TlsStream, TlsStream]]:
    """Client and server, the handshake done."""
    one, two = socket.socketpair()
    client = TlsStream(one, shown.client_context(), server=False)
    server = TlsStream(two, shown.server_context(), server=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.handshake)
        nursery.start_soon(server.handshake)
    try:
        yield client, server
    finally:
        client.close()
        server.close()


def frame(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data
