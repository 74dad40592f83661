"""The nodes by which .snapshots shows files. `tests/mount/snapshots/` has their attributes and contents."""

import tracemalloc

from aspenfs.features.files.stored.reader import OldFiles
from aspenfs.features.snapshots.core.catalog import Catalog
from tests.support.files.administration import Admin, alone_and_in_a_cluster


@alone_and_in_a_cluster
async def test_the_node_of_a_file_takes_under_500_bytes(a: Admin) -> None:
    await a.create(b"file", b"x" * 1000)
    snapshot = await Catalog(a.store, a.host.hosts.clock, a.files.gate.sync).create("s")
    root = await OldFiles(snapshot.reader(a.store), a.files.volume).root()
    tracemalloc.start()
    try:
        nodes = [await root.find(b"file", None) for _ in range(1000)]
        assert {node.attr.size for node in nodes} == {1000}
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept_bytes / len(nodes) < 500
