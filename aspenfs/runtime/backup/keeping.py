"""Keeps the objects that a backup needs: while it is written and, for a thin backup, afterwards."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace

from aspenfs import errors
from aspenfs.runtime.backup.placing import borrowed
from aspenfs.runtime.bucket import settings
from aspenfs.runtime.objects.service import Objects
from aspenfs.runtime.store.node_store import NodeStore


@asynccontextmanager
async def keeping(store: NodeStore, objects: Objects, until_ns: int) -> AsyncIterator[None]:
    """No object is deleted during the block, nor before `until_ns`. NoQuorum, InvalidArgument."""
    if until_ns:
        await store.barrier()
        if not settings.read(store).places:
            raise errors.InvalidArgument("this cluster has no object store: leave out --keep-objects")
        if foreign := borrowed(store, store.identity.cluster_id):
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
