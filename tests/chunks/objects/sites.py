# mypy: allow-untyped-defs, allow-untyped-calls, no-check-untyped-defs
"""The nodes of `blob_cluster` with their object tiers, and two buckets in memory. Time is virtual."""

import random
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import wraps
from types import SimpleNamespace

import trio
import trio.testing

from aspenfs.chunks.bucket import ownership, settings
from aspenfs.chunks.bucket.buckets import Buckets
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.chunks.core.locations import location_in
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.chunks.local.format import digest_of
from aspenfs.chunks.objects import rows
from aspenfs.chunks.objects.service import ObjectService
from aspenfs.limits import KIB, MIB, OBJECT_GRACE_S
from tests.chunks.bucket.memory import MemoryBucket
from tests.support.cluster.chunk_cluster import TrioClock, chunk, cluster, run
from tests.support.files.volumes import CALLER

CLUSTER_ID = b"c" * 16
CACHE_BYTES = MIB


def virtual(test):
    return wraps(test)(lambda **arguments: run(lambda: test(**arguments)))


def chunks(count, first=0, size=20 * KIB):
    return [chunk(number, size) for number in range(first, first + count)]


async def _inline(function, *arguments):
    """Virtual time would run away during the work of a thread."""
    await trio.lowlevel.checkpoint()
    return function(*arguments)


async def later(seconds=OBJECT_GRACE_S * 1.1):
    await trio.sleep(2)
    await trio.testing.wait_all_tasks_blocked()  # or the jump falls between periodic tasks of one instant
    trio.lowlevel.current_clock().jump(seconds)
    await trio.sleep(3)


class Site:
    def __init__(self, nodes):
        self.nodes, self.network = nodes, nodes.network
        self.entropy = SimpleNamespace(random_bytes=random.Random(1).randbytes)
        self.buckets = {place: MemoryBucket(time_ns=TrioClock().time_ns) for place in (1, 2)}
        self.bucket = self.buckets[1]
        self.disk_size = (1 << 40, 1 << 39)

    def __getitem__(self, number):
        return self.nodes[number]

    def __iter__(self):
        return iter(self.nodes.nodes.values())

    async def serve(self, node, cache_bytes=None, task_status=trio.TASK_STATUS_IGNORED):
        buckets = Buckets(node.store, CLUSTER_ID, lambda one: self.buckets[one.id], cache_bytes=cache_bytes)
        node.objects = ObjectService(
            buckets,
            node.replicator,
            self.network.ports[node.number],
            TrioClock(),
            self.entropy,
            is_in_use=node.volume.chunks.pinned.__contains__,
            leads=lambda: node.leads,
            sync=node._sync,
            disk_size=lambda: self.disk_size,
            in_thread=_inline,
        )
        with trio.CancelScope() as node.objects_scope:
            await node.objects.run(task_status)

    def kill(self, node):
        node.objects_scope.cancel()
        node.stop()
        node.leads, node.store.lagging = False, True
        self.network.down.add(node.number)

    async def change(self, **fields):
        await settings.change(self[1].store, lambda old: replace(old, **fields))

    async def connect(self, owner=CLUSTER_ID, **fields):
        identity, places = SimpleNamespace(name="demo", cluster_id=CLUSTER_ID), {}
        for place, bucket in self.buckets.items():
            mark = await ownership.claim(bucket, identity, self.entropy)
            places[place] = settings.BucketPlace(
                place, BucketAddress("memory", f"p{place}"), owner, bytes([place]) * 32, mark
            )
            bucket.requests.clear()
        await self.change(**{"places": places, "target": 1, "cache_bytes": CACHE_BYTES, **fields})

    def names(self, place=1):
        return [name for name in self.buckets[place].objects if name.startswith(rows.NAMES)]

    def location(self, data, at=1):
        return location_in(self[at].store.get(CHUNK_PREFIX + digest_of(data)))

    async def store(self, **files):
        """Writes files, waits for their upload, and empties all caches."""
        for name, pieces in files.items():
            await self[1].create(name.encode(), *pieces)
        await trio.sleep(2)
        assert all(self.location(piece) for pieces in files.values() for piece in pieces)
        self.drop_caches()

    def drop_caches(self):
        for node in self:
            node.chunk_store.delete(list(node.chunk_store.digests()))

    async def remove(self, name):
        await self[1].tree.unlink(1, name)

    async def open(self, name):
        return (await self[1].tree.create(1, name, 0o644, 2, CALLER))[1]


@asynccontextmanager
async def site(voters=1, *, connected=True, caches=(), **fields):
    async with cluster(voters) as nodes:
        made = Site(nodes)
        for node in made:
            await nodes.nursery.start(made.serve, node, dict(caches).get(node.number))
        if connected:
            await made.connect(**fields)
        yield made
