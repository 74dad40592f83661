"""Rebuilds the rows about objects that `aspen check --offline --repair` has given up.

Without its settings a cluster has no key for any object, and a chunk without its location is collected.
Not here: manifests, which the leader reads from the objects (`strays.py`).
"""

from collections import Counter

from aspenfs.filesystem.layout import BLOB_PREFIX, I64
from aspenfs.filesystem.locations import LOCATION
from aspenfs.kv.keys import pack_u64
from aspenfs.kv.types import NO_ATTRIBUTES, Record, RowReader
from aspenfs.runtime.bucket import settings
from aspenfs.runtime.objects import rows


def rebuilt_rows(state: RowReader, revision: int) -> list[tuple[bytes, Record]]:
    """The missing rows that follow from the others. A chunk gets the count 0, which `Check` corrects."""
    row = state.get(settings.KEY) or state.get(settings.COPY)
    if row is None:
        return []
    values = {settings.KEY: row.value, settings.COPY: row.value}
    counts, sizes = Counter[int](), Counter[int]()
    for manifest in rows.objects(state):
        counts[manifest.place] += 1
        sizes[manifest.place] += manifest.size
        if state.get(manifest.deferral_key) is None:  # else the object may be gone already
            for digest, location in manifest.locations().items():
                if state.get(BLOB_PREFIX + digest) is None:
                    values[BLOB_PREFIX + digest] = I64(0) + LOCATION.pack(*location)
    for place in settings.unpack(row.value).places:
        values[rows.TOTALS + pack_u64(place)] = I64(counts[place]) + I64(sizes[place])
        values[rows.GENERATIONS + pack_u64(place)] = I64(revision)  # each generation took a revision
    return [
        (key, Record(value, revision, revision, 1, 0, 0, NO_ATTRIBUTES))
        for key, value in values.items()
        if state.get(key) is None
    ]
