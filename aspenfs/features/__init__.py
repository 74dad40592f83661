"""The features: a folder for each, and in its `feature.py` one record (docs/dev/adding-a-tree.md).

Belongs here: the list of features. The daemon, the control socket, the `aspen` command, `aspen check` and
the metrics loop over their records. Each start of `aspen` imports every `feature.py`, so those import the
rest of their feature lazily.
"""

import functools
import importlib
from collections.abc import Sequence
from typing import Final

from aspenfs.features.record import Feature

# In the order in which they are made, and in which the root directory lists their trees.
MODULES: Final = (
    "aspenfs.features.files.feature",
    "aspenfs.features.access.feature",
    "aspenfs.features.kv.feature",
    "aspenfs.features.site.feature",
    "aspenfs.features.secrets.feature",
    "aspenfs.features.forge.feature",
    "aspenfs.features.snapshots.feature",
    "aspenfs.features.client_mounts.feature",
    "aspenfs.features.topics.feature",
    "aspenfs.features.events.feature",
    "aspenfs.features.cluster_status.feature",
    "aspenfs.features.kv.history_feature",
    "aspenfs.features.hooks.feature",
    "aspenfs.features.etcd.feature",
    "aspenfs.features.setup.feature",
    "aspenfs.features.changes.feature",
)


@functools.cache
def records() -> Sequence[Feature]:
    """Returns the records of all features. Raises ValueError if one comes before one that it requires."""
    features: dict[str, Feature] = {}
    for module in map(importlib.import_module, MODULES):
        record = module.FEATURE
        if missing := [name for name in record.requires if name not in features]:
            raise ValueError(f"{record.name} requires {missing[0]}, which must come before it in MODULES")
        if record.events and "events" in features:  # the stream is made with the decoders before it
            raise ValueError(f"{record.name} has events, so it must come before events in MODULES")
        features[record.name] = record
    return tuple(features.values())


__all__ = ["Feature", "records"]
