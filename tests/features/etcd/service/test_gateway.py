"""The gateway's health check, on a member without a quorum."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from aspenfs.features.etcd.service.http1_connection import Http1Connection


@pytest.mark.parametrize(
    ("query", "failure", "status"),
    [
        ("", "", 503),
        ("?serializable=false", "", 503),
        ("?exclude=NOSPACE&serializable=true", "", 200),
        ("?serializable=true", "request timed out", 503),
    ],
)
def test_a_serializable_check_needs_only_this_member(query, failure, status):
    api = Mock(is_leaderless=True, alarms=[], probe=AsyncMock(return_value=failure))
    writer = Mock(drain=AsyncMock())

    async def ask():
        reader = asyncio.StreamReader()
        reader.feed_data(f"GET /health{query} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        reader.feed_eof()
        await Http1Connection(api, reader, writer, Mock(wait_turn=AsyncMock())).serve()

    asyncio.run(ask())
    assert int(writer.write.call_args.args[0].split()[1]) == status
