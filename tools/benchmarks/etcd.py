"""`-o etcd=` beside a real etcd: gets, puts and the time to a watcher, by gRPC and by JSON.

One client process drives three members of each system, and spreads its clients over the members. Gets are
linearizable. The column `empty` is a server of grpcio with a handler that does nothing; it shows what that
and this client allow. The last rows are what many watches cost our three daemons, beside the same watches on
the control socket.

The part `tls` measures gRPC as other hosts use it. Both systems have TLS, for clients and between members,
and check a token at each call. Its user may read and write all keys, and is no administrator. Only aspenfs
keeps an audit trail. CPU time is that of all three members.
"""

import argparse
import asyncio
import json
import multiprocessing
import os
import time
from base64 import b64encode
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, aclosing, contextmanager
from functools import partial
from itertools import cycle, product
from multiprocessing.connection import Connection
from pathlib import Path

import grpc

from aspenfs.features.etcd.core.messages import METHODS, pb
from tests.support.mount.clusters import Cluster
from tests.support.mount.etcd_process import server_pid
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for
from tests.support.web import self_signed
from tools.benchmarks.watch import drain, following, measure, of_key, pids
from tools.harness.dispatch import CLEANUP, ROOT
from tools.harness.figures import (
    cpu_s,
    interleaved,
    median,
    median_ratio,
    memory_mib,
    new_samples,
    print_table,
    save,
)
from tools.harness.fixtures import connect, new_cluster, scratch, start_peer
from tools.harness.sources import release_or_checkout
from tools.stress_runs.etcd_comparison.servers import Server, etcdctl

QUICK = "--rounds 1 --seconds 0.3 --watches 30"
PARTS = ("tls", "requests", "watches")
CLIENTS = (1, 16, 128)
VALUE = bytes(100)
CALLS = {"gets": "Range", "puts": "Put"}
CHANNEL = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
USER, PASSWORD = "bench", "password-of-the-benchmark"
POLICY = 'path "keys/*" { capabilities = ["create", "update", "read"] }'


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=3, help="whose median is reported")
    parser.add_argument("--seconds", type=float, default=3, help="for each figure of a round")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS, help="only these")
    parser.add_argument("--watches", type=int, default=10_000)
    parser.add_argument("--clients", type=int, nargs="+", default=CLIENTS, help="at once (default: 1 16 128)")
    parser.add_argument("--against", type=release_or_checkout, help="a release or checkout, for the part tls")


class Grpc:
    """A client with a connection of its own. With the server's `certificate` it uses TLS."""

    def __init__(self, certificate: bytes = b"", token: str = "") -> None:
        self._certificate, self._metadata = certificate, [("token", token)] if token else None

    async def connect(self, address: str, stack: AsyncExitStack) -> None:
        if self._certificate:
            options = [*CHANNEL, ("grpc.ssl_target_name_override", "localhost")]
            channel = grpc.aio.secure_channel(
                address, grpc.ssl_channel_credentials(self._certificate), options
            )
        else:
            channel = grpc.aio.insecure_channel(address, CHANNEL)
        self._channel = await stack.enter_async_context(channel)
        self._calls = {name: self._channel.unary_unary(METHODS[name].path) for name in ("Range", "Put")}

    async def call(self, name: str, **fields: bytes) -> None:
        await self._calls[name](METHODS[name].request(**fields).SerializeToString(), metadata=self._metadata)

    async def log_in(self) -> str:
        method = METHODS["Authenticate"]
        request = method.request(name=USER, password=PASSWORD).SerializeToString()
        answer = await self._channel.unary_unary(method.path)(request, wait_for_ready=True, timeout=120)
        return method.response.FromString(answer).token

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


async def _connect(kind: Callable, addresses: list[str], count: int, stack: AsyncExitStack) -> list:
    clients = [kind() for _ in range(count)]
    for number, client in enumerate(clients):
        await client.connect(addresses[number % len(addresses)], stack)
    await asyncio.gather(
        *(client.call("Put", key=b"%d" % n, value=VALUE) for n, client in enumerate(clients))
    )
    return clients


async def _rate(
    kind: Callable, addresses: list[str], method: str, count: int, seconds: float, servers: Sequence[int] = ()
) -> tuple[float, float]:
    """Returns the calls a second, and the CPU time of the processes `servers` in µs a call."""

    async def repeat(number: int, client: Grpc | Json) -> int:
        calls, fields = 0, {"key": b"%d" % number} | ({"value": VALUE} if method == "Put" else {})
        while time.monotonic() < began + seconds:
            await client.call(method, **fields)
            calls += 1
        return calls

    async with AsyncExitStack() as stack:
        clients = await _connect(kind, addresses, count, stack)
        began, used_s = time.monotonic(), cpu_s(*servers)
        calls = sum(await asyncio.gather(*map(repeat, range(count), clients, strict=False)))
        return calls / (time.monotonic() - began), (cpu_s(*servers) - used_s) * 1e6 / calls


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
    figures = {}
    if "tls" in arguments.parts:
        print_table("median", figures := _with_tls(arguments))
    if {*arguments.parts} - {"tls"}:
        figures |= _without_tls(arguments)
    save(arguments, figures)


def _aspenfs_with_tls(tls: Path, source: Path, stack: ExitStack) -> tuple[list[str], list[int]]:
    """Starts three members with the user. Returns their addresses and processes."""
    cluster = new_cluster(source=source, stack=stack)
    addresses = [f"127.0.0.1:{free_port()}" for _ in cluster]
    for node, address in zip(cluster, addresses, strict=True):
        node.options = f"etcd={address},etcd_cert={tls}.crt,etcd_key={tls}.key"
    cluster.start()

    def write(number: int, path: str, **data: object) -> dict:
        with connect(cluster[number]) as client:
            return client.call("secrets.request", operation="update", path=path, data=data).result

    key = write(1, "sys/init", secret_shares=1, secret_threshold=1)["data"]["keys"][0]
    write(1, f"sys/policies/acl/{USER}", policy=POLICY)
    write(1, "sys/auth/userpass", type="userpass")
    write(1, f"auth/userpass/users/{USER}", password=PASSWORD, token_policies=USER)
    for number in 2, 3:
        write(number, "sys/unseal", key=key)
    return addresses, [*pids(cluster), *map(server_pid, cluster)]


def _etcd_with_tls(tls: Path, stack: ExitStack) -> tuple[list[str], list[int]]:
    """Does the same for etcd."""
    etcd = start_peer("etcd", stack, TLS=str(tls))
    endpoint = etcd.endpoints[0].replace("127.0.0.1", "https://localhost")
    for line in (
        f"user add root:{PASSWORD}",
        f"user add {USER}:{PASSWORD}",
        f"role add {USER}",
        f"role grant-permission {USER} --from-key readwrite 0",
        f"user grant-role {USER} {USER}",
        "auth enable",
    ):
        done = etcdctl(f"--endpoints={endpoint}", f"--cacert={tls}.crt", *line.split())
        assert not done.returncode, done.stderr
    return etcd.endpoints, [int(path.read_text()) for path in etcd.path.glob("*.pid")]


def _with_tls(arguments: argparse.Namespace) -> dict:
    self_signed.make(tls := scratch() / "server", "localhost")
    certificate, samples = tls.with_suffix(".crt").read_bytes(), new_samples()

    async def log_in(address: str) -> str:
        async with AsyncExitStack() as stack:
            await (client := Grpc(certificate)).connect(address, stack)
            return await client.log_in()

    async def compare() -> None:
        tokens = {system: await log_in(addresses[-1]) for system, (addresses, _) in systems.items()}
        for (word, method), count in product(CALLS.items(), arguments.clients):
            for _, system in interleaved(systems, arguments.rounds):
                kind, (addresses, servers) = partial(Grpc, certificate, tokens[system]), systems[system]
                rate, cpu_us = await _rate(kind, addresses, method, count, arguments.seconds, servers)
                samples[f"TLS, token: {word} a second, {count} at once"][system].append(rate)
                samples[f"TLS, token: CPU µs of {word}, {count} at once"][system].append(cpu_us)

    with ExitStack() as stack:
        systems = {"aspenfs": _aspenfs_with_tls(tls, ROOT, stack), "etcd": _etcd_with_tls(tls, stack)}
        if arguments.against:
            systems["against"] = _aspenfs_with_tls(tls, arguments.against, stack)
        asyncio.run(compare())
    for row in samples.values() if arguments.against else ():
        row["aspenfs / against"].append(median_ratio(row["aspenfs"], row["against"]))
    return samples


def _without_tls(arguments: argparse.Namespace) -> dict:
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
        print_table("median", speeds := asyncio.run(_measure(systems, arguments)))
    if "watches" in arguments.parts:
        costs = _watch_costs(cluster, systems["aspenfs"], arguments)
        print_table(f"{arguments.watches:,} watches", costs)
    return speeds | costs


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


async def _measure(systems: dict[str, list[str]], arguments: argparse.Namespace) -> dict:
    samples, seconds = new_samples(), arguments.seconds
    for _, system in interleaved(systems, arguments.rounds):
        addresses, is_real = systems[system], system != "empty"
        for name, kind in {"gRPC": Grpc, "JSON": Json}.items() if is_real else [("gRPC", Grpc)]:
            for word, method in CALLS.items() if is_real else [("gets", "Range")]:
                for count in arguments.clients:
                    rate, _ = await _rate(kind, addresses, method, count, seconds)
                    samples[f"{name}: {word} a second, {count} at once"][system].append(rate)
            if is_real:
                samples[f"{name}: ms from put to watcher"][system].append(
                    await _watch_ms(kind, addresses, seconds)
                )
    return samples
