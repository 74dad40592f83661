"""Delays the connections to an address, by a relay in a process of its own."""

import multiprocessing
import time
from collections.abc import Callable
from contextlib import ExitStack

import trio

from aspenfs.cluster.peers import addresses
from tests.support.mount.networks import free_port


def in_process(stack: ExitStack, work: Callable[..., object], *arguments: object) -> int:
    process = multiprocessing.get_context("fork").Process(target=trio.run, args=(work, *arguments))
    process.start()
    stack.callback(process.join)
    stack.callback(process.kill)
    return process.pid


async def relay(port: int, target: str, delay_s: float) -> None:
    """Passes connections on. It delays their bytes, and does not limit how many are under way."""

    async def one_way(source: trio.SocketStream, sink: trio.SocketStream, scope: trio.CancelScope) -> None:
        sending, waiting = trio.open_memory_channel(4096)

        async def write() -> None:
            async for due_s, data in waiting:
                # The loop's timers count whole milliseconds, so the last one is slept in a finer way.
                await trio.sleep_until(due_s - 0.001)
                time.sleep(max(0, due_s - trio.current_time()))  # noqa: ASYNC251
                await sink.send_all(data)
            scope.cancel()

        async with trio.open_nursery() as nursery, sending:
            nursery.start_soon(write)
            while data := await source.receive_some(1 << 20):
                await sending.send((trio.current_time() + delay_s / 2, data))

    async def serve(near: trio.SocketStream) -> None:
        try:
            async with (
                near,
                await trio.open_tcp_stream(*addresses.parse(target)[:2]) as far,
                trio.open_nursery() as nursery,
            ):
                nursery.start_soon(one_way, near, far, nursery.cancel_scope)
                nursery.start_soon(one_way, far, near, nursery.cancel_scope)
        except* trio.BrokenResourceError, OSError:
            pass  # an end has gone

    await trio.serve_tcp(serve, port, host="127.0.0.1")


def delayed(stack: ExitStack, target: str, delay_ms: float) -> str:
    if not delay_ms:
        return target
    in_process(stack, relay, port := free_port(), target, delay_ms / 1000)
    return f"127.0.0.1:{port}"
