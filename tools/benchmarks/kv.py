"""Measures durable puts and linearizable gets of three nodes, beside three members of etcd.

Values have 256 bytes. Each client has a connection of its own, to the nodes in turn, and sends its next
request when the last is answered. "client µs" is this process's CPU time for an operation: where it nears
a million divided by the rate, the client is the limit. etcd is reached through its JSON gateway, which is
faster from Python than grpcio.
"""

import argparse
import asyncio
import base64
import gc
import json
import os
import struct
import sys
import time
from itertools import product
from typing import Any

import msgpack

from tools.harness.figures import Samples, in_turn, new_samples, report
from tools.harness.fixtures import new_cluster, socket_of, start_peer

QUICK = "--rounds 1 --seconds 0.5 --clients 1,16"
VALUE = os.urandom(256)
KEYS = 256
_LENGTH = struct.Struct(">I")


class Aspen:
    """One client: a connection to one node's control socket (docs/dev/design/control-socket.md)."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self.number = 0

    async def open(self) -> None:
        self.reader, self.writer = await asyncio.open_unix_connection(self.endpoint)
        self._send({"hello": "aspen-control", "versions": [1], "client": os.urandom(16)})
        await self._receive()

    def _send(self, message: dict[str, Any]) -> None:
        payload = msgpack.packb(message)
        self.writer.write(_LENGTH.pack(len(payload)) + payload)

    async def _receive(self) -> Any:
        (size,) = _LENGTH.unpack(await self.reader.readexactly(4))
        message = msgpack.unpackb(await self.reader.readexactly(size))
        if "error" in message:
            raise OSError(message["error"])
        return message

    async def _call(self, method: str, params: dict[str, Any]) -> Any:
        self.number += 1
        self._send({"id": self.number, "method": method, "params": params})
        found = None
        while True:
            message = await self._receive()
            if "result" in message:
                return found
            found = message.get("item")

    async def put(self, key: bytes, value: bytes) -> None:
        await self._call("kv.txn", {"then": [{"op": "put", "key": key, "value": value}]})

    async def get(self, key: bytes) -> bytes | None:
        item = await self._call("kv.range", {"start": key, "end": key + b"\0"})
        return None if item is None else item["records"][0][1]

    async def close(self) -> None:
        self.writer.close()


class Etcd:
    """One client: an HTTP/1.1 connection to one member's JSON gateway."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint

    async def open(self) -> None:
        self.reader, self.writer = await asyncio.open_connection(*self.endpoint.split(":"))

    async def _call(self, method: bytes, **fields: bytes) -> bytes:
        body = json.dumps({name: base64.b64encode(value).decode() for name, value in fields.items()}).encode()
        self.writer.write(
            b"POST /v3/kv/%s HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s" % (method, len(body), body)
        )
        head = await self.reader.readuntil(b"\r\n\r\n")
        if not head.startswith(b"HTTP/1.1 200"):
            raise OSError(head.split(b"\r\n")[0].decode())
        return await self.reader.readexactly(int(head.lower().split(b"content-length:")[1].split(b"\r\n")[0]))

    async def put(self, key: bytes, value: bytes) -> None:
        await self._call(b"put", key=key, value=value)

    async def get(self, key: bytes) -> bytes:
        return await self._call(b"range", key=key)

    async def close(self) -> None:
        self.writer.close()


async def measure(clients: list[Aspen | Etcd], operation: str, seconds: float) -> dict[str, float]:
    latencies = []
    warm = time.perf_counter() + min(0.5, seconds / 4)

    async def loop(number: int, client: Aspen | Etcd) -> None:
        serial, now = number * 7919, time.perf_counter()
        while now < warm + seconds:
            serial += 1
            key = b"bench/%06d" % (serial % KEYS)
            await (client.put(key, VALUE) if operation == "put" else client.get(key))
            start, now = now, time.perf_counter()
            if start >= warm:
                latencies.append(now - start)

    gc.collect()
    cpu, begun = time.process_time(), time.perf_counter()
    await asyncio.gather(*(loop(*pair) for pair in enumerate(clients)))
    busy = (time.process_time() - cpu) / (time.perf_counter() - begun)
    if not latencies:
        sys.exit(f"no {operation} was measured in {seconds} s; raise --seconds")
    latencies.sort()
    rate = len(latencies) / seconds
    quantiles = {f"p{share} ms": 1e3 * latencies[len(latencies) * share // 100] for share in (50, 99)}
    return {"operations/s": rate, **quantiles, "client µs": 1e6 * busy / rate}


async def compare(endpoints: dict[type[Aspen | Etcd], list[str]], arguments: argparse.Namespace) -> Samples:
    rows = new_samples()
    for kind, places in endpoints.items():
        await (client := kind(places[0])).open()
        for number in range(KEYS):
            await client.put(b"bench/%06d" % number, VALUE)
        await client.close()
    counts = [int(count) for count in arguments.clients.split(",")]
    for turn, operation, count in product(range(arguments.rounds), ("put", "get"), counts):
        for kind, places in in_turn(endpoints.items(), turn):
            clients = [kind(places[number % len(places)]) for number in range(count)]
            await asyncio.gather(*(client.open() for client in clients))
            for column, value in (await measure(clients, operation, arguments.seconds)).items():
                rows[f"{operation}, {count} at once, {kind.__name__.lower()}"][column].append(value)
            await asyncio.gather(*(client.close() for client in clients))
    return rows


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--clients", default="1,16,128", metavar="N,...")
    parser.add_argument("--seconds", type=float, default=4, help="of each measurement")
    parser.add_argument("--rounds", type=int, default=3)


def run(arguments: argparse.Namespace) -> None:
    members = start_peer("etcd").endpoints
    endpoints = {Aspen: [socket_of(node) for node in new_cluster().start()], Etcd: members}
    report(arguments, "medians", asyncio.run(compare(endpoints, arguments)))
