"""Measures topics on three nodes, beside NATS JetStream with --nats.

    tools/bench topics [--nats]             publishes, batches, publish to consume, a rebalance
    tools/bench topics --growth 10000000    each operation on a topic of that size, and on one of 10,000

Messages have 256 bytes. Both systems run on loopback and get the same client: one asyncio process with a
connection to each node and so many requests outstanding. The rounds take turns at the nodes, so that one
client is at the leader in a third of them. --nats needs nats-server, and nats-py on PYTHONPATH.
"""

import asyncio
import itertools
import os
import statistics
import time

from aspenfs.control import protocol
from tools.harness.figures import new_samples, report
from tools.harness.fixtures import new_cluster, socket_of, start_peer

QUICK = "--rounds 1 --seconds 0.1"
PAYLOAD = os.urandom(256)
MODES = ("competing", "partitioned")
now = time.perf_counter


class Connection:
    """To a control socket. The requests of one turn of the loop share a write, as in nats-py."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer
        self.numbers, self.waiting, self.unsent = itertools.count(1), {}, []
        writer.write(protocol.encode(protocol.hello(os.urandom(16))))
        self.task = asyncio.create_task(self.read())

    async def read(self):
        while True:
            size = protocol.payload_size(await self.reader.readexactly(protocol.HEADER_BYTES))
            message = protocol.decode(await self.reader.readexactly(size))
            if "item" in message:
                self.waiting[message["id"]][1].append(message["item"])
            elif "id" in message:
                self.waiting.pop(message["id"])[0].set_result(message)

    def flush(self):
        self.writer.write(b"".join(self.unsent))
        self.unsent.clear()

    async def __call__(self, method, topic, **params):
        number = next(self.numbers)
        future, items = self.waiting[number] = asyncio.Future(), []
        request = {"id": number, "method": f"topic.{method}", "params": {"topic": topic, **params}}
        if not self.unsent:
            asyncio.get_running_loop().call_soon(self.flush)
        self.unsent.append(protocol.encode(request))
        message = await future
        if "error" in message:
            raise protocol.decode_error(message["error"])
        return items or message["result"]


class Aspen:
    def __init__(self, nodes):
        self.nodes = nodes

    async def publish(self, node, topic, count=1):
        await self.nodes[node % 3]("publish", topic, messages=[{"payload": PAYLOAD}] * count)

    async def consumer(self, node, topic, mode):
        """A function that waits for a message and returns the function that acknowledges it."""
        call, group = self.nodes[node % 3], f"{mode}{node}"
        await call("create_group", topic, group=group, mode=mode, from_end=True, timeout_ms=3_600_000)
        member = await call("join", topic, group=group, name="one") if mode == "partitioned" else 0

        async def receive():
            (found,) = await call("receive", topic, group=group, member=member, wait_ms=30_000)
            return lambda: call("ack", topic, group=group, ids=[found["id"]])

        return receive


class Nats:
    def __init__(self, connections):
        self.nodes = [one.jetstream(timeout=30) for one in connections]

    async def publish(self, node, topic):
        await self.nodes[node % 3].publish(f"bench.{topic}", PAYLOAD)

    async def consumer(self, node, topic, mode):
        """A replicated pull consumer, whatever the mode."""
        subscription = await self.nodes[node % 3].pull_subscribe(f"bench.{topic}", topic, "BENCH")
        while not (await subscription.consumer_info()).cluster.leader:  # noqa: ASYNC110 – NATS has no event
            await asyncio.sleep(0.1)

        async def receive():
            return (await subscription.fetch(1, timeout=30))[0].ack_sync

        return receive


async def rate(publish, first, clients, seconds):
    async def loop(node):
        count = 0
        while now() < began + seconds:
            await publish(node, "put")
            count += 1
        return count

    began = now()
    return sum(await asyncio.gather(*map(loop, range(first, first + clients)))) / (now() - began)


async def delivery_ms(system, node, topic, mode, seconds):
    """From before the publish until a consumer, which waits at another node, has the message."""
    receive, times, end = await system.consumer(node + 1, topic, mode), [], now() + seconds
    while now() < end or not times:
        waiting = asyncio.create_task(receive())
        await asyncio.sleep(0.005)
        began, published = now(), asyncio.create_task(system.publish(node, topic))
        acknowledge = await waiting
        times.append(now() - began)
        await published
        await acknowledge()
    return 1000 * statistics.median(times)


async def rebalance_ms(nodes, group):
    """From the first of 100 joins until each member owns one of 100 partitions."""
    settled = False

    async def consume(number):
        call = nodes[number % 3]
        member = await call("join", "wide", group=group, name=f"m{number}")
        while not settled:
            await call("receive", "wide", group=group, member=member, wait_ms=1000)

    await nodes[0]("create_group", "wide", group=group, mode="partitioned")
    began, consumers = now(), asyncio.gather(*map(consume, range(100)))
    while not settled and not consumers.done():
        await asyncio.sleep(0.01)
        (found,) = await nodes[0]("groups", "wide", group=group)
        settled = len({one["owner"] for one in found["partitions"]}) == 100
    took = now() - began
    await consumers
    await nodes[0]("delete_group", "wide", group=group)
    return 1000 * took


async def speed(aspen, arguments, results):
    systems, seconds, call = {"aspenfs": aspen}, arguments.seconds, aspen.nodes[0]
    if arguments.nats:
        import nats

        connections = [await nats.connect(url) for url in start_peer("nats").endpoints]
        systems["nats"] = Nats(connections)
        await (
            systems["nats"]
            .nodes[0]
            .add_stream(name="BENCH", subjects=["bench.*"], num_replicas=3, storage="file")
        )
    await call("create", "put")
    await call("create", "wide", partitions=100)
    for turn in range(arguments.rounds):
        for clients, (name, system) in itertools.product((1, 16, 128), systems.items()):
            results[f"publishes/s, {clients} at once"][name].append(
                await rate(system.publish, turn, clients, seconds)
            )
        for mode in MODES:
            await call("create", f"{mode}{turn}")
            for name, system in systems.items():
                took = await delivery_ms(system, turn, f"{mode}{turn}", mode, seconds)
                results[f"publish to consume, {mode}, p50 ms"][name].append(took)
        batches = await rate(lambda node, topic: aspen.publish(node, topic, 100), turn, 1, seconds)
        results["messages/s, batches of 100, 1 at once"]["aspenfs"].append(100 * batches)
        results["rebalance of 100 consumers, ms"]["aspenfs"].append(
            await rebalance_ms(aspen.nodes, f"g{turn}")
        )
    if arguments.nats:
        await asyncio.gather(*(one.close() for one in connections))


async def growth(aspen, arguments, results):
    """The topics are filled with payloads of 16 bytes, in batches of 1,000."""
    sizes, batch = (10_000, arguments.growth), [{"payload": PAYLOAD[:16]}] * 1000

    async def fill(call, topic, turns):
        for _ in turns:
            await call("publish", topic, messages=batch)

    async def timed(call, method, size, **params):
        began = now()
        answer = await call(method, str(size), **params)
        results[f"{method}, p50 ms"][f"{size:,} messages"].append(1000 * (now() - began))
        return answer

    for size in sizes:
        await aspen.nodes[0]("create", str(size))
        await aspen.nodes[0]("create_group", str(size), group="g")
        turns = iter(range(size // len(batch)))
        await asyncio.gather(*(fill(call, str(size), turns) for call in aspen.nodes * 2))
    for turn, size in itertools.product(range(300), sizes):
        call = aspen.nodes[turn % 3]
        await timed(call, "publish", size, messages=[{"payload": PAYLOAD}])
        await timed(call, "read", size, offsets=[size * turn // 300])
        (found,) = await timed(call, "receive", size, group="g")
        await timed(call, "ack", size, group="g", ids=[found["id"]])
        await timed(call, "groups", size)


async def measure(cluster, arguments, results):
    nodes = [Connection(*await asyncio.open_unix_connection(socket_of(node))) for node in cluster]
    await (growth if arguments.growth else speed)(Aspen(nodes), arguments, results)


def add_arguments(parser):
    parser.add_argument("--nats", action="store_true", help="also start and measure three servers of NATS")
    parser.add_argument("--growth", type=int, metavar="MESSAGES")
    parser.add_argument("--seconds", type=float, default=2, help="of each measurement")
    parser.add_argument("--rounds", type=int, default=3)


def run(arguments):
    results = new_samples()
    asyncio.run(measure(new_cluster().start(), arguments, results))
    report(arguments, "median", results)
