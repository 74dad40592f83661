"""`python -m tests.cluster.tunnel.scenarios DIR NAME...` tries a real tunnel, which dials its own listener.

Iroh may ask the local router for a port, so this runs only in a network namespace with nothing but loopback.
"""

import asyncio
import contextlib
import errno
import os
import signal
import socket
import sys
from pathlib import Path

import pytest
import trio

from aspenfs.cluster.peers import addresses
from aspenfs.errors import PeerUnreachable
from aspenfs.limits import MIB, PEER_UNAUTHENTICATED_MAX
from tests.support.waiting import trio_pause

ALPN = b"aspen-tunnel/1"


def tunnel_pid() -> int:
    (pid,) = (
        pid for task in Path("/proc/self/task").iterdir() for pid in (task / "children").read_text().split()
    )
    return int(pid)


async def pair(where, listener) -> tuple[trio.SocketStream, trio.SocketStream]:
    sock = await addresses.connect(where)
    addresses.tune(sock, unsent_bytes=1, silence_ms=1)
    near = trio.SocketStream(trio.socket.from_stdlib_socket(sock))
    await near.send_all(b"?")
    accepted = await listener.accept()
    assert accepted.host == where.host
    far = trio.SocketStream(accepted.socket)
    assert await far.receive_some() == b"?"
    return near, far


async def read_all(stream) -> bytes:
    return b"".join([piece async for piece in stream])


async def fill(stream) -> bytes:
    """Sends until nothing more is taken. Returns what was sent."""
    sent, piece = bytearray(), os.urandom(MIB)
    while True:
        with trio.move_on_after(0.3) as waiting:
            sent += piece[: await stream.socket.send(piece)]
        assert len(sent) < 16 * MIB, "no back pressure"
        if waiting.cancelled_caught:
            return bytes(sent)


async def streams(where, listener, key_file) -> None:
    near, far = await pair(where, listener)
    sent = await fill(near)
    await near.send_eof()
    assert await read_all(far) == sent
    sent_back, received = await fill(far), b""
    while len(received) < len(sent_back):
        received += await near.receive_some()
    await far.send_all(b"last words")
    await far.aclose()
    assert received + await read_all(near) == sent_back + b"last words"

    status = await trio.Path(f"/proc/{tunnel_pid()}/status").read_text()
    assert "Uid:\t65534\t65534\t65534" in status
    assert b"SECRET" not in await trio.Path(f"/proc/{tunnel_pid()}/environ").read_bytes()
    assert "iroh" not in sys.modules


async def closing(where, listener, key_file) -> None:
    """A closed socket ends its connection, although the peer neither reads nor closes."""
    near, far = await pair(where, listener)
    await fill(far)
    await far.aclose()
    with pytest.raises(trio.BrokenResourceError):  # noqa: PT012
        while True:
            await near.send_all(b"more")
            await near.receive_some(1)
            await trio_pause(0.01)


async def failures(where, listener, key_file) -> None:
    for wrong in (
        where._replace(port=9),
        addresses.with_key(where._replace(key=""), key_file.with_name("other")),
    ):
        with pytest.raises(PeerUnreachable, match=f"^{wrong}: ."):
            await addresses.connect(wrong)
    with pytest.raises(PeerUnreachable):
        await addresses.connect(where._replace(key="02" * 32))  # no point of the curve
    for taken, number in ((where, errno.EADDRINUSE), (where._replace(host="192.0.2.1"), errno.EADDRNOTAVAIL)):
        with pytest.raises(OSError, match=os.strerror(number)):
            await addresses.listen(taken, key_file)
    for host in (where.host, "::1"):  # each with a key of its own: Iroh also dials a key's earlier addresses
        await listener.aclose()
        own_file = key_file.with_name(host)
        own = addresses.with_key(where._replace(key="", host=host), own_file)
        (listener,) = await addresses.listen(own._replace(host=""), own_file)
        await pair(own, listener)


async def killed(where, listener, key_file) -> None:
    near, far = await pair(where, listener)
    os.kill(tunnel_pid(), signal.SIGKILL)
    assert await read_all(near) == await read_all(far) == b""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(listener.accept)
        while True:
            with contextlib.suppress(PeerUnreachable):
                return (await addresses.connect(where)).send(b"?")


async def idle(where, listener, key_file) -> None:
    """A connection stays without traffic, and ends long before Iroh's own 30 s when its packets are lost."""
    near, far = await pair(where, listener)
    with trio.move_on_after(20):
        raise AssertionError(await near.receive_some())
    await far.send_all(b"!")
    assert await near.receive_some() == b"!"
    rules = "table inet t {\nchain c { type filter hook input priority 0; policy drop; }\n}\n"
    await trio.run_process(["nft", "-f", "-"], stdin=rules.encode())
    with trio.fail_after(14):
        assert await near.receive_some() == b""


async def relay(where, listener, key_file) -> None:
    """A named relay is dialled, and the direct way works although it does not answer."""
    (server,) = await trio.open_tcp_listeners(8080, host="127.0.0.1")
    await listener.aclose()
    where = where._replace(relay="http://127.0.0.1:8080")
    (listener,) = await addresses.listen(where, key_file)
    await server.accept()
    await pair(where, listener)


async def strangers(where, listener, key_file) -> None:
    """Another program's connections: silent ones are bounded, and a second stream ends one."""

    async def visit() -> None:
        import iroh

        iroh.iroh_ffi.uniffi_set_event_loop(asyncio.get_running_loop())
        options = iroh.EndpointOptions(preset=iroh.preset_minimal(), relay_mode=iroh.RelayMode.disabled())
        endpoint = await iroh.Endpoint.bind(options)
        address = iroh.EndpointAddr(
            iroh.EndpointId.from_string(where.key), None, [f"{where.host}:{where.port}"]
        )
        for kinds in (["uni"], ["bi", "uni"], ["bi", "bi"]):
            connection, held = await endpoint.connect(address, ALPN), []
            for kind in kinds:
                held.append(
                    (await connection.open_bi()).send() if kind == "bi" else await connection.open_uni()
                )
                await held[-1].write_all(b"?")
            assert "one stream only" in await connection.closed()
        silent = await asyncio.gather(
            *(endpoint.connect(address, ALPN) for _ in range(PEER_UNAUTHENTICATED_MAX))
        )
        silent.append(await endpoint.connect(address, ALPN))
        closings = [asyncio.ensure_future(one.closed()) for one in silent]
        _, left = await asyncio.wait(closings, return_when=asyncio.FIRST_COMPLETED)
        assert len(left) == PEER_UNAUTHENTICATED_MAX, len(left)
        await asyncio.wait(left)

    await trio.to_thread.run_sync(asyncio.run, visit(), abandon_on_cancel=True)


async def main(directory: str, *names: str) -> None:
    assert [name for _, name in socket.if_nameindex()] == ["lo"]
    key_file = Path(directory, "iroh.key")
    for port, name in enumerate(names, 7420):
        with trio.fail_after(60):
            where = addresses.with_key(addresses.parse(f"iroh:127.0.0.1:{port}", listen=True), key_file)
            (listener,) = await addresses.listen(where, key_file)
            await globals()[name](where, listener, key_file)


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
    os._exit(0)
