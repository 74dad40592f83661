"""Declares the feature kv/: the key-value store, with one file for each key."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from aspenfs.features.record import Feature

if TYPE_CHECKING:
    from aspenfs.control.command import Command
    from aspenfs.events.core.decoder import EventDecoder
    from aspenfs.features.resources import Resources
    from aspenfs.vfs.tree import Tree


def _make(resources: Resources) -> Tree:
    from aspenfs.features.files.tree.tree import FilesTree
    from aspenfs.features.kv.tree.tree import KVTree

    return KVTree(
        resources.store,
        resources.clock,
        resources.uid,
        resources.gid,
        resources.usage,
        resources.mount,
        resources.part(FilesTree).locks,
    )


def _control(resources: Resources, tree: Tree) -> Mapping[str, Command]:
    from aspenfs.features.kv.service.rpc import kv_commands

    return kv_commands(resources.store, resources.clock)


def _events(resources: Resources, tree: Tree) -> EventDecoder:
    from aspenfs.events.core.kv_events import DECODER

    return DECODER


FEATURE: Final = Feature(
    name="kv",
    requires=("files",),
    make=_make,
    events=_events,
    commands={
        "kv": ("aspenfs.features.kv.cli.kv", "kv", "Keys: get, put, delete, cas, ls, txn, watch, lease."),
        "lock": ("aspenfs.features.kv.cli.lock", "lock", "Run a command on one host at a time."),
        "election": (
            "aspenfs.features.kv.cli.lock",
            "election",
            "A leader among your processes: campaign, observe.",
        ),
    },
    control=_control,
)
