"""Mounts the second tree of the feature kv, the unlisted `.kv-history/`, by a record of its own."""

from typing import TYPE_CHECKING, Final

from aspenfs.features.record import Feature
lazy from aspenfs.features.kv.api import history_tree

if TYPE_CHECKING:
    from aspenfs.features.resources import Resources
    from aspenfs.vfs.tree import Tree


def _make(resources: Resources) -> Tree:
    return history_tree(resources)


FEATURE: Final = Feature(name="kv_history", requires=("kv",), make=_make)
