"""Connects each tree that snapshots have to its reader, its diff and its restore."""

import logging
import shutil
from collections.abc import Mapping
from functools import partial

from aspenfs.features.files import api as files
from aspenfs.features.forge import api as forge
from aspenfs.features.kv import api as kv
from aspenfs.features.resources import Resources
from aspenfs.features.snapshots.core.catalog import Catalog
from aspenfs.features.snapshots.core.history import FileHistory
from aspenfs.features.snapshots.core.history_cuts import Cause
from aspenfs.features.snapshots.core.history_disk import Disk
from aspenfs.features.snapshots.core.history_space import HistorySpace
from aspenfs.features.snapshots.core.history_survey import Choice
from aspenfs.features.snapshots.tree.tree import SnapshotsTree
from aspenfs.stored.reader import TreeSupport

log = logging.getLogger(__name__)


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
        history_space=_history_space(resources, catalog),
    )


def _history_space(resources: Resources, catalog: Catalog) -> HistorySpace:
    chunks = resources.chunks

    def disk() -> Disk | None:
        if chunks.replicas.objects is not None and chunks.replicas.objects.takes_chunks:
            return None
        usage = resources.usage()
        free_bytes = usage.blocks_free * usage.block_bytes
        return Disk(
            usage.blocks * usage.block_bytes, free_bytes, min(free_bytes, chunks.headroom.room_bytes())
        )

    def disk_bytes() -> int:
        return shutil.disk_usage(resources.directory).total

    def is_disk_full() -> bool:
        figures = disk()
        return figures is not None and figures.is_full

    history = FileHistory(catalog, partial(files.has_changed, resources.store), is_disk_full)
    former_files = files.FormerFiles(resources.store, chunks.yield_to_loop)
    return HistorySpace(history, chunks, former_files, disk, disk_bytes, _log_cut)


def _log_cut(cause: Cause, choice: Choice) -> None:
    log.info(
        "the history of files gives way: cause=%s versions=%d exempt_versions=%d moments=%d",
        cause,
        len(choice.versions),
        len(choice.exempt_versions),
        len(choice.moments),
    )
