"""Keeps a backup's objects in the object store from being deleted: while it is written and, if it is thin,
after.
"""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace

from aspenfs import errors
from aspenfs.backup.chunk_placement import borrowed_prefixes
from aspenfs.chunks.bucket import settings
from aspenfs.chunks.objects.service import ObjectService
from aspenfs.cluster.store.node_store import NodeStore


@asynccontextmanager
async def pin_objects(store: NodeStore, objects: ObjectService, until_ns: int) -> AsyncIterator[None]:
    """Prevents the deletion of objects during the block, and until `until_ns` if that is not 0.

    Raises NoQuorum without a majority, and InvalidArgument if `until_ns` is set but the cluster has no object
    store or depends on that of another cluster.
    """
    if until_ns:
        await store.barrier()
        if not settings.read(store).places:
            raise errors.InvalidArgument("this cluster has no object store: leave out --keep-objects")
        if foreign := borrowed_prefixes(store, store.identity.cluster_id):
            raise errors.InvalidArgument(
                f"{foreign[0]} belongs to another cluster, which may delete its objects: leave out "
                "--keep-objects, or copy them first with `aspen chunks move`"
            )
        await settings.change(store, lambda now: replace(now, keep_until_ns=max(now.keep_until_ns, until_ns)))
    async with AsyncExitStack() as stack:
        # A full disk must not prevent a backup. Without the hold, it fails if it misses a chunk.
        with suppress(errors.NoSpace):
            await stack.enter_async_context(objects.holding())
        yield
