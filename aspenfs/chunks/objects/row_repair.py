"""Rebuilds the rows about objects that `aspen check --offline --repair` could not salvage.

Without its settings a cluster has no key for any object, and a chunk without its location is collected.
Manifests are restored by the leader, from the objects themselves (`orphan_objects.py`).
"""

from collections import Counter

from aspenfs.chunks.bucket import settings
from aspenfs.chunks.core.locations import LOCATION
from aspenfs.chunks.core.rows import CHUNK_PREFIX, I64
from aspenfs.chunks.objects import rows
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.types import NO_ATTRIBUTES, Record, RowReader


def rebuilt_rows(state: RowReader, revision: int) -> list[tuple[bytes, Record]]:
    """Returns the missing rows that can be derived from the remaining ones.

    A chunk's row gets the reference count 0, which `FilesystemCheck` corrects.
    """
    row = state.get(settings.KEY) or state.get(settings.COPY)
    if row is None:
        return []
    values = {settings.KEY: row.value, settings.COPY: row.value}
    counts = Counter[int]()
    sizes = Counter[int]()
    for manifest in rows.objects(state):
        counts[manifest.place] += 1
        sizes[manifest.place] += manifest.size
        if state.get(manifest.deferral_key) is None:  # else the object may be gone already
            for digest, location in manifest.locations().items():
                if state.get(CHUNK_PREFIX + digest) is None:
                    values[CHUNK_PREFIX + digest] = I64(0) + LOCATION.pack(*location)
    for place in settings.unpack(row.value).places:
        values[rows.TOTALS + pack_u64(place)] = I64(counts[place]) + I64(sizes[place])
        values[rows.GENERATIONS + pack_u64(place)] = I64(revision)  # each generation took a revision
    return [
        (key, Record(value, revision, revision, 1, 0, 0, NO_ATTRIBUTES))
        for key, value in values.items()
        if state.get(key) is None
    ]
