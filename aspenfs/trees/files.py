"""files/: the POSIX file system."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from aspenfs.trees.record import TreeRecord

if TYPE_CHECKING:
    from aspenfs.events.stream.decoder import Decoder
    from aspenfs.runtime.control.command import Command
    from aspenfs.vfs.tree import Tree
    from aspenfs.views import Resources
    from aspenfs.views.files import FilesTree


def _make(resources: Resources) -> Tree:
    from aspenfs.views.files import FilesTree

    return FilesTree(
        resources.volume, resources.usage, resources.mount, atime=resources.atime, sync=resources.sync
    )


def _essential() -> Sequence[bytes]:
    from aspenfs.filesystem import layout

    return (layout.SESSION_PREFIX, layout.HOLD_PREFIX, layout.ORPHAN_PREFIX, layout.LOCK_PREFIX,
            layout.GRANT_PREFIX)  # fmt: skip


def _control(resources: Resources, tree: FilesTree) -> Mapping[str, Command]:
    from aspenfs.runtime.methods.files import files_commands

    return files_commands(tree)


async def _begin(resources: Resources, tree: FilesTree) -> None:
    from aspenfs.trees import files_upkeep

    await files_upkeep.begin(resources, tree)


async def _run(resources: Resources, tree: FilesTree) -> None:
    from aspenfs.trees import files_upkeep

    await files_upkeep.run(resources, tree)


async def _end(resources: Resources, tree: FilesTree) -> None:
    from aspenfs.trees import files_upkeep

    await files_upkeep.end(resources, tree)


def _events(resources: Resources, tree: FilesTree) -> Decoder:
    from aspenfs.trees.files_events import decoder

    return decoder(resources.store, resources.directory)


# The chunks that its extents name are counted and checked by `filesystem/check.py`, for all trees.
TREE: Final = TreeRecord(
    name="files",
    make=_make,
    events=_events,
    essential=_essential,
    commands={
        "quota": ("aspenfs.cli.quota", "quota", "Limits for directories: set, list, remove."),
        "trash": ("aspenfs.cli.trash", "trash", "Removed files: keep, list, restore, empty."),
    },
    control=_control,
    begin=_begin,
    run=_run,
    end=_end,
    figures=lambda tree: tree.volume.delegations.figures(),
)
