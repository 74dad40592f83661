"""Connects each tree that snapshots have to its reader, its diff and its restore."""

from collections.abc import Mapping
from functools import partial

from aspenfs.features.files import api as files
from aspenfs.features.forge import api as forge
from aspenfs.features.kv import api as kv
from aspenfs.features.resources import Resources
from aspenfs.features.snapshots.core.catalog import Catalog
from aspenfs.features.snapshots.core.history import FileHistory
from aspenfs.features.snapshots.tree.tree import SnapshotsTree
from aspenfs.stored.reader import TreeSupport


def supported(resources: Resources) -> Mapping[bytes, TreeSupport]:
    """Returns what snapshots need of each tree, by its name."""
    return {reader.name: reader.snapshots(resources) for reader in (files.READER, kv.READER, forge.READER)}


def make_tree(resources: Resources) -> SnapshotsTree:
    filesystem = resources.filesystem
    catalog = Catalog(resources.store, resources.clock, partial(files.settle, resources))
    return SnapshotsTree(
        catalog,
        {name: support.part for name, support in supported(resources).items()},
        files.live_reader(resources),
        None if filesystem is None else filesystem.coherence,
        resources.mount,
        yield_to_loop=resources.chunks.yield_to_loop,
        history=FileHistory(catalog, partial(files.has_changed, resources.store)),
    )
