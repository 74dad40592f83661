"""kv/: the key-value store, one file a key."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from aspenfs.trees.record import TreeRecord

if TYPE_CHECKING:
    from aspenfs.events.stream.decoder import Decoder
    from aspenfs.runtime.control.command import Command
    from aspenfs.vfs.tree import Tree
    from aspenfs.views import Resources


def _make(resources: Resources) -> Tree:
    from aspenfs.views.files import FilesTree
    from aspenfs.views.kv import KVTree

    files = resources.trees["files"]
    assert isinstance(files, FilesTree)
    return KVTree(resources.store, resources.clock, resources.uid, resources.gid, resources.usage,
                  resources.mount, files.locks)  # fmt: skip


def _control(resources: Resources, tree: Tree) -> Mapping[str, Command]:
    from aspenfs.runtime.methods.kv import kv_commands

    return kv_commands(resources.store, resources.clock)


def _events(resources: Resources, tree: Tree) -> Decoder:
    from aspenfs.events.stream.keys import DECODER

    return DECODER


TREE: Final = TreeRecord(
    name="kv",
    make=_make,
    events=_events,
    commands={"kv": ("aspenfs.cli.kv", "kv", "Keys: get, put, delete, cas, ls, txn, watch, lease.")},
    control=_control,
)
