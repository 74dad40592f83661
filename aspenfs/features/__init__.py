"""The trees of a mount: one record says everything about each (docs/dev/adding-a-tree.md).

Belongs here: the list of records. The daemon, the control socket, the `aspen` command, `aspen check` and
the figures loop over it. A record's module is imported by its name, so that this package stays quick to
import, and a record can name its command without importing it.
"""

import functools
import importlib
from collections.abc import Sequence
from typing import Final

from aspenfs.features.record import TreeRecord

# In the order in which the root directory lists them. Each module has its record as `TREE`.
MODULES: Final = (
    "aspenfs.features.files.feature",
    "aspenfs.features.kv.feature",
    "aspenfs.features.secrets.feature",
    "aspenfs.features.forge.feature",
    "aspenfs.features.topics.feature",
    "aspenfs.features.status.feature",
)


@functools.cache
def records() -> Sequence[TreeRecord]:
    return tuple(importlib.import_module(module).TREE for module in MODULES)


__all__ = ["TreeRecord", "records"]
