"""`-o etcd=` beside a real etcd: gets, puts and the time to a watcher, by gRPC and by JSON.

One client process drives three members of each system, and spreads its clients over the members. Gets are
linearizable. The column `empty` is our gRPC stack with a handler that does nothing; it shows what the stack
and this client allow. The last rows are what many watches cost our three daemons, beside the same watches on
the control socket.
"""

import argparse
import asyncio
import json
import multiprocessing
import os
import time
from base64 import b64encode
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, aclosing, contextmanager
from functools import partial
from itertools import cycle
from multiprocessing.connection import Connection

import grpc

from aspenfs.features.etcd.core.messages import METHODS, pb
from tests.support.mount.clusters import Cluster
from tests.support.mount.etcd_process import server_pid
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for
from tools.benchmarks.watch import drain, following, measure, of_key, pids
from tools.harness.dispatch import CLEANUP
from tools.harness.figures import interleaved, median, memory_mib, new_samples, print_table, save
from tools.harness.fixtures import connect, new_cluster, start_peer
from tools.stress_runs.etcd_comparison.servers import Server

QUICK = "--rounds 1 --seconds 0.3 --watches 30"
PARTS = ("requests", "watches")
CLIENTS = (1, 16, 128)
VALUE = bytes(100)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=3, help="whose median is reported")
    parser.add_argument("--seconds", type=float, default=3, help="for each figure of a round")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS, help="only these")
    parser.add_argument("--watches", type=int, default=10_000)


class Grpc:
    """A client with a connection of its own."""

    async def connect(self, address: str, stack: AsyncExitStack) -> None:
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        self._channel = await stack.enter_async_context(grpc.aio.insecure_channel(address, options))
        self._calls = {name: self._channel.unary_unary(METHODS[name].path) for name in ("Range", "Put")}

    async def call(self, name: str, **fields: bytes) -> None:
        await self._calls[name](METHODS[name].request(**fields).SerializeToString())

    async def watch(self, key: bytes) -> AsyncIterator[object]:
        stream = self._channel.stream_stream(METHODS["Watch"].path)()
        await stream.write(pb.WatchRequest(create_request={"key": key}).SerializeToString())
        while True:
            yield await stream.read()


class Json:
    """The same by the gateway, with no more of HTTP/1.1 than both servers need."""

    async def connect(self, address: str, stack: AsyncExitStack) -> None:
        self._reader, self._writer = await asyncio.open_connection(*address.split(":"))
        stack.callback(self._writer.close)

    async def _send(self, name: str, request: object) -> bytes:
        body = json.dumps(request, default=lambda data: b64encode(data).decode())
        start = f"POST /v3/{METHODS[name].gateway_path} HTTP/1.1\r\nHost: localhost\r\n"
        self._writer.write(f"{start}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        head = await self._reader.readuntil(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200"), head
        return head.lower()

    async def call(self, name: str, **fields: bytes) -> None:
        head = await self._send(name, fields)
        await self._reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))

    async def watch(self, key: bytes) -> AsyncIterator[object]:
        await self._send("Watch", {"create_request": {"key": key}})
        while True:
            yield await self._reader.readuntil(b"}\n")


async def _connect(kind: type, addresses: list[str], count: int, stack: AsyncExitStack) -> list:
    clients = [kind() for _ in range(count)]
    for number, client in enumerate(clients):
        await client.connect(addresses[number % len(addresses)], stack)
    await asyncio.gather(
        *(client.call("Put", key=b"%d" % n, value=VALUE) for n, client in enumerate(clients))
    )
    return clients


async def _rate(kind: type, addresses: list[str], method: str, count: int, seconds: float) -> float:
    async def repeat(number: int, client: Grpc | Json) -> int:
        calls, fields = 0, {"key": b"%d" % number} | ({"value": VALUE} if method == "Put" else {})
        while time.monotonic() < began + seconds:
            await client.call(method, **fields)
            calls += 1
        return calls

    async with AsyncExitStack() as stack:
        clients = await _connect(kind, addresses, count, stack)
        began = time.monotonic()
        return sum(await asyncio.gather(*map(repeat, range(count), clients))) / (time.monotonic() - began)


async def _watch_ms(kind: type, addresses: list[str], seconds: float) -> float | None:
    """The median time from the start of a put at one member to its event at another."""
    async with AsyncExitStack() as stack:
        writer, watcher = await _connect(kind, addresses, 2, stack)
        events = await stack.enter_async_context(aclosing(watcher.watch(b"watched")))
        await anext(events)
        times, end = [], time.monotonic() + seconds
        while (began := time.monotonic()) < end:
            put = asyncio.create_task(writer.call("Put", key=b"watched", value=VALUE))
            await anext(events)
            times.append((time.monotonic() - began) * 1000)
            await put
        return median(times)


def _serve_nothing(address: str) -> None:
    async def nothing(request: bytes, context: object) -> bytes:
        return b""

    async def serve() -> None:
        methods = dict.fromkeys(("Range", "Put"), grpc.unary_unary_rpc_method_handler(nothing))
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("etcdserverpb.KV", methods)])
        server.add_insecure_port(address)
        await server.start()
        await server.wait_for_termination()

    os.setsid()  # like the other servers: the scheduler shares a busy CPU out among sessions
    asyncio.run(serve())


def run(arguments: argparse.Namespace) -> None:
    cluster, servers = new_cluster(), [Server(free_port()) for _ in range(3)]
    systems = {"aspenfs": [server.address for server in servers]}
    systems |= {"etcd": start_peer("etcd").endpoints, "empty": [f"127.0.0.1:{free_port()}" for _ in servers]}
    for address in systems["empty"]:
        (
            process := multiprocessing.get_context("spawn").Process(target=_serve_nothing, args=[address])
        ).start()
        CLEANUP.callback(process.kill)
    for node, server in zip(cluster, servers, strict=True):
        node.options = f"etcd={server.address}"
    cluster.start()
    assert wait_for(lambda: all(server.answers() for server in servers), 120)
    speeds, costs = {}, {}
    if "requests" in arguments.parts:
        print_table("median", speeds := asyncio.run(_measure(systems, arguments.rounds, arguments.seconds)))
    if "watches" in arguments.parts:
        costs = _watch_costs(cluster, systems["aspenfs"], arguments)
        print_table(f"{arguments.watches:,} watches", costs)
    save(arguments, speeds | costs)


def _watch(addresses: list[str], keys: list[bytes], pipe: Connection) -> None:
    """Watches each key at one of the members, 100 in a stream. Reports when all are created, and reads on."""

    async def read(stream: grpc.aio.StreamStreamCall) -> None:
        while True:
            await stream.read()

    async def create(address: str, some: list[bytes]) -> grpc.aio.StreamStreamCall:
        channel = grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)])
        requests = [pb.WatchRequest(create_request={"key": key}).SerializeToString() for key in some]
        stream = channel.stream_stream(METHODS["Watch"].path)(iter(requests))
        for _ in some:
            await stream.read()
        return stream

    async def watch() -> None:
        parts = [keys[first : first + 100] for first in range(0, len(keys), 100)]
        streams = await asyncio.gather(*map(create, cycle(addresses), parts))
        pipe.send(None)
        await asyncio.gather(*map(read, streams))

    asyncio.run(watch())


@contextmanager
def _watching(cluster: Cluster, addresses: list[str] | None, keys: list[str]) -> Iterator[None]:
    """Has another process read these watches: by gRPC, or without `addresses` on the control socket."""
    pipe, other_end = multiprocessing.Pipe()
    with ExitStack() as stack:
        if addresses:
            work = partial(_watch, addresses, [key.encode() for key in keys])
        else:
            work = partial(drain, stack.enter_context(following(cluster, [*map(of_key, keys)])))
        reader = multiprocessing.get_context("spawn").Process(target=work, args=[other_end])
        reader.start()
        stack.callback(reader.kill)
        assert not addresses or pipe.poll(300), "the watches were not created"
        time.sleep(1)
        yield


def _watch_costs(cluster: Cluster, addresses: list[str], arguments: argparse.Namespace) -> dict:
    """The daemons' CPU time for each put at the leader, and their growth, each with a new daemon."""
    samples, numbers = new_samples(), range(arguments.watches)
    cases = {"other keys": [f"other/{number}" for number in numbers], "this key": ["hot" for _ in numbers]}
    for column, where in {"etcd's API": addresses, "control socket": None}.items():
        for node in cluster:  # freed memory would be used again
            node.restart()
        assert wait_for(lambda: all(Server(int(one.split(":")[1])).answers() for one in addresses), 120)
        servers = [server_pid(node) for node in cluster]
        with connect(cluster.wait_leader()) as client:
            samples["none: daemons' µs a put"][column].append(measure(cluster, client, arguments.seconds)[1])
            before_mib = memory_mib(*pids(cluster)), memory_mib(*servers)
            for name, keys in cases.items():
                with _watching(cluster, where, keys):
                    if name == "other keys":
                        samples["other keys: daemons' MiB"][column].append(
                            memory_mib(*pids(cluster)) - before_mib[0]
                        )
                        samples["other keys: servers' MiB"][column].append(
                            memory_mib(*servers) - before_mib[1]
                        )
                    for _ in range(arguments.rounds):
                        rate, cpu_us = measure(cluster, client, arguments.seconds)
                        samples[f"{name}: daemons' µs a put"][column].append(cpu_us)
                        samples[f"{name}: puts a second"][column].append(rate)
    return samples


async def _measure(systems: dict[str, list[str]], rounds: int, seconds: float) -> dict:
    samples = new_samples()
    for _, system in interleaved(systems, rounds):
        addresses, is_real = systems[system], system != "empty"
        for name, kind in {"gRPC": Grpc, "JSON": Json}.items() if is_real else [("gRPC", Grpc)]:
            for word, method in {"gets": "Range", "puts": "Put"}.items() if is_real else [("gets", "Range")]:
                for count in CLIENTS:
                    rate = await _rate(kind, addresses, method, count, seconds)
                    samples[f"{name}: {word} a second, {count} at once"][system].append(rate)
            if is_real:
                samples[f"{name}: ms from put to watcher"][system].append(
                    await _watch_ms(kind, addresses, seconds)
                )
    return samples
