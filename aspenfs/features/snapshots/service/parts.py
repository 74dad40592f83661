"""Connects each tree that snapshots have to its reader, its diff and its restore."""

from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.features.forge.service.host import GitHost
from aspenfs.features.forge.tree.tree import ForgeTree
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.features.resources import Resources
from aspenfs.features.snapshots.core.catalog import Catalog, Snapshot
from aspenfs.features.snapshots.service import keys, repositories_diff
from aspenfs.features.snapshots.service.files_diff import FilesDiff
from aspenfs.features.snapshots.service.files_restore import FilesRestore
from aspenfs.features.snapshots.service.job import Diff, Restore
from aspenfs.features.snapshots.service.repositories_restore import RepositoriesRestore
from aspenfs.features.snapshots.tree.files import FilesReader, OldFiles
from aspenfs.features.snapshots.tree.keys import OldKeys
from aspenfs.features.snapshots.tree.nodes import Part
from aspenfs.features.snapshots.tree.repositories import OldRepositories
from aspenfs.features.snapshots.tree.tree import SnapshotsTree


class TreeSupport(NamedTuple):
    part: Callable[[Snapshot], Part]
    diff: Callable[[Diff], Awaitable[None]]
    restore: Callable[[Restore], Awaitable[None]]


def supported(resources: Resources) -> Mapping[bytes, TreeSupport]:
    """Returns what snapshots need of each tree, by its name."""
    return {b"files": _files(resources), b"kv": _keys(resources), b"forge": _repositories(resources)}


def make_tree(resources: Resources) -> SnapshotsTree:
    files, filesystem = resources.part(FilesTree), resources.filesystem

    async def settle() -> None:
        await files.gate.sync()
        await files.volume.delegations.ask_all()

    return SnapshotsTree(
        Catalog(resources.store, resources.clock, settle),
        {name: support.part for name, support in supported(resources).items()},
        FilesReader(files.volume),
        None if filesystem is None else filesystem.coherence,
        resources.mount,
    )


def _files(resources: Resources) -> TreeSupport:
    tree, volume = resources.part(FilesTree), resources.volume

    def part(snapshot: Snapshot) -> OldFiles:
        return OldFiles(snapshot.reader(resources.store), volume)

    def diff(job: Diff) -> Awaitable[None]:
        return FilesDiff(job, part(job.earlier), part(job.later) if job.later else FilesReader(volume)).run()

    def restore(job: Restore) -> Awaitable[None]:
        assert resources.filesystem is not None
        return FilesRestore(job, part(job.snapshot), tree, resources.filesystem).run()

    return TreeSupport(part, diff, restore)


def _keys(resources: Resources) -> TreeSupport:
    store, space = resources.store, resources.part(KVTree).space

    def part(snapshot: Snapshot) -> OldKeys:
        rows = snapshot.reader(store, pauses=True)
        return OldKeys(rows, space, snapshot.time_ns, resources.chunks.yield_to_loop)

    return TreeSupport(part, keys.diff, lambda job: keys.KeysRestore(job, store).run())


def _repositories(resources: Resources) -> TreeSupport:
    tree = resources.part(ForgeTree)

    def part(snapshot: Snapshot) -> OldRepositories:
        return OldRepositories(snapshot, tree, resources.mount.barrier)

    def restore(job: Restore) -> Awaitable[None]:
        assert isinstance(tree.host, GitHost)
        return RepositoriesRestore(job, tree.forge, tree.host).run()

    return TreeSupport(part, repositories_diff.diff, restore)
