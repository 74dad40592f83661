"""The control method `chunks.check`: verifies the object stores, and names the files that have lost bytes.

Not here: how an object is verified or repaired (`runtime/objects/verifying.py`).
"""

from typing import TYPE_CHECKING, Any

import trio

from aspenfs import errors
from aspenfs.daemon.checking import Finding, TreesCheck
from aspenfs.runtime.control.command import Call
from aspenfs.runtime.methods.chunks import ChunksControl
from aspenfs.runtime.objects.service import Objects
from aspenfs.runtime.store.node_store import NodeStore

if TYPE_CHECKING:
    from aspenfs.runtime.objects.verifying import Flaw


class ObjectsCheck:
    def __init__(self, store: NodeStore, objects: Objects, chunks: ChunksControl) -> None:
        self._store, self._objects, self._chunks = store, objects, chunks

    async def handle(self, call: Call) -> dict[str, Any]:
        """Sends findings as `OnlineCheck` does, and returns the totals.

        `quick` checks the sizes of objects and not their bytes. `cluster` also tries each member's access."""
        if not self._chunks.used():
            return {}
        lost: set[bytes] = set()

        async def report(flaw: "Flaw") -> None:
            lost.update(flaw.lost)
            await call.item([*Finding("objects", flaw.where, flaw.text, flaw.is_mended, flaw.is_mended)])

        probes, count = self._chunks.probes, 0
        try:
            # At a wrong address every object would seem to be lost, and be uploaded again.
            for place in self._chunks.used():
                if cause := await probes.probe(place):
                    raise errors.BucketError(cause)
                if call.params.get("cluster"):
                    for name, cause in await self._chunks.failing_members(place):
                        await call.item([*Finding("objects", name, cause)])
            count = await self._objects.verify(report, read=not call.params.get("quick"))
        except (errors.BucketError, errors.NoQuorum, errors.Corrupt) as error:
            await call.item([*Finding("objects", "", f"not verified: {error}")])
        if lost:
            await self._store.applied(await self._store.committed())
            for finding in await trio.to_thread.run_sync(self._losses, lost):
                await call.item([*finding])
        return {"objects": count}

    def _losses(self, lost: set[bytes]) -> list[Finding]:
        """Runs in a thread. Other findings of the walk are left to `OnlineCheck`."""
        names = {digest.hex() for digest in lost}
        with self._store.snapshot() as snapshot:
            look = TreesCheck(snapshot, lambda digest: digest not in lost)
        return [one for one in look.findings() if one.text.rpartition(" ")[2] in names]
