"""The control method `chunks.check`: verifies the object stores, and names the files that have lost data.

A single object is verified and repaired by `chunks/objects/check.py`.
"""

from typing import TYPE_CHECKING, Any

import trio

from aspenfs import errors
from aspenfs.chunks.objects.service import ObjectService
from aspenfs.chunks.rpc import ChunksControl
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.control.command import Call
from aspenfs.daemon.check.node import CheckFinding, TreesCheck

if TYPE_CHECKING:
    from aspenfs.chunks.objects.check import ObjectProblem


class ObjectsCheck:
    def __init__(self, store: NodeStore, objects: ObjectService, chunks: ChunksControl) -> None:
        self._store = store
        self._objects = objects
        self._chunks = chunks

    async def handle(self, call: Call) -> dict[str, Any]:
        """Verifies all objects, sends findings in the format of `OnlineCheck`, and returns the totals.

        The parameter `quick` checks only the objects' sizes. `cluster` also tests each member's access to the
        stores.
        """
        if not self._chunks.used():
            return {}
        lost: set[bytes] = set()

        async def report(flaw: ObjectProblem) -> None:
            lost.update(flaw.lost)
            await call.item([*CheckFinding("objects", flaw.where, flaw.text, flaw.is_mended, flaw.is_mended)])

        def progress(done: int, total: int) -> None:
            call.report("checking objects", done, total)

        probes = self._chunks.probes
        count = 0
        try:
            # At a wrong address every object would seem to be lost, and be uploaded again.
            for place in self._chunks.used():
                if cause := await probes.probe(place):
                    raise errors.BucketError(cause)
                if call.params.get("cluster"):
                    for name, cause in await self._chunks.failing_members(place):
                        await call.item([*CheckFinding("objects", name, cause)])
            count = await self._objects.verify(report, read=not call.params.get("quick"), progress=progress)
        except (errors.BucketError, errors.NoQuorum, errors.Corrupt) as error:
            await call.item([*CheckFinding("objects", "", f"not verified: {error}")])
        if lost:
            await self._store.applied(await self._store.committed())
            for finding in await trio.to_thread.run_sync(self._losses, lost):
                await call.item([*finding])
        return {"objects": count}

    def _losses(self, lost: set[bytes]) -> list[CheckFinding]:
        """Returns a finding for each file that contains a lost chunk, and no other findings. Runs in a
        thread.
        """
        names = {digest.hex() for digest in lost}
        with self._store.read_view() as read_view:
            look = TreesCheck(read_view, lambda digest: digest not in lost)
        # A finding about a missing chunk ends with its digest.
        return [finding for finding in look.findings() if finding.text.rpartition(" ")[2] in names]
