"""The marker object `owner`, which assigns a prefix to one cluster id.

    owner  ->  JSON {"cluster": name, "cluster_id": hex, "mark": hex}

A cluster deletes objects that its rows do not name, so two clusters must never write under one prefix.

The marker is written with `If-None-Match: *`. A store that ignores that condition can let two simultaneous
claims succeed. The cluster whose marker was overwritten then reports a problem and deletes nothing. The other
cluster deletes only objects that its own key decrypts.
"""

import json
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.chunks.bucket.port import Bucket
from aspenfs.chunks.bucket.settings import BucketPlace
from aspenfs.host.state_directory.identity import NodeIdentity
from aspenfs.seams import Entropy

MARKER: Final = "owner"
PROBE: Final = "probe"  # written and deleted again, to try the permissions
_ANOTHER: Final = "choose a prefix that is not in use"


class OwnerMarker(NamedTuple):
    cluster: str
    cluster_id: str
    mark: str


async def read_marker(bucket: Bucket) -> OwnerMarker | None:
    try:
        fields = json.loads(await bucket.get(MARKER))
        return OwnerMarker(*(str(fields[name])[:64] for name in OwnerMarker._fields))
    except errors.NotFound:
        return None
    except ValueError, TypeError, KeyError:
        raise errors.BucketRefused(f"{bucket.url}/{MARKER} was not written by aspenfs; {_ANOTHER}") from None


async def vet(bucket: Bucket, cluster_id: bytes = b"") -> OwnerMarker | None:
    """Checks that the prefix is writable, and empty or this cluster's. Returns its marker. Raises
    BucketError.
    """
    marker = await read_marker(bucket)
    names = {listed.name for listed in await bucket.list()} - {PROBE}
    if marker is not None:
        _check_owner(bucket, marker, cluster_id)
    elif names:
        raise errors.BucketRefused(f"{bucket.url} is not empty: it has {min(names)!r}; {_ANOTHER}")
    else:
        await _try_paging(bucket)
    await try_writing(bucket)
    return marker


async def _try_paging(bucket: Bucket) -> None:
    """Refuses a store on which the sweep of orphaned objects would fail later."""
    try:
        await bucket.list(after=PROBE)
    except errors.BucketRefused as error:
        raise errors.BucketRefused(
            f"{str(error).partition(';')[0]} to continue a listing with StartAfter; "
            "use a general purpose bucket, not a directory bucket (S3 Express)"
        ) from None


async def try_writing(bucket: Bucket) -> None:
    await bucket.put(PROBE, b"\n")
    await bucket.delete(PROBE)


async def claim(bucket: Bucket, cluster: NodeIdentity, entropy: Entropy) -> str:
    """Assigns the prefix to `cluster` if it has no owner, and returns its random `mark`. Raises
    BucketError.
    """
    marker = await vet(bucket, cluster.cluster_id)
    if marker is None:
        own_marker = OwnerMarker(cluster.name, cluster.cluster_id.hex(), entropy.random_bytes(16).hex())
        with suppress(errors.AlreadyExists):  # by a rival, or by an attempt whose answer was lost
            await bucket.put(MARKER, _encoded(own_marker), exclusive=True)
        marker = await read_marker(bucket)
        if marker is None:
            raise errors.BucketRefused(
                f"{bucket.url} did not return the object that was just written; try again"
            )
        _check_owner(bucket, marker, cluster.cluster_id)
    return marker.mark


async def confirm(bucket: Bucket, place: BucketPlace) -> None:
    """Checks by the marker that `bucket` is still `place`, with the same owner. Raises BucketError."""
    marker = await read_marker(bucket)
    if marker is None or (marker.cluster_id, marker.mark) != (place.owner.hex(), place.mark):
        mismatch = "missing" if marker is None else f"from another prefix, of the cluster {marker.cluster!r}"
        raise errors.BucketRefused(
            f"the marker {bucket.url}/{MARKER} is {mismatch}; check the endpoint, and whether the objects "
            "were deleted or moved"
        )


def _encoded(marker: OwnerMarker) -> bytes:
    return json.dumps(marker._asdict()).encode() + b"\n"


def _check_owner(bucket: Bucket, marker: OwnerMarker, cluster_id: bytes) -> None:
    if marker.cluster_id != cluster_id.hex():
        raise errors.BucketRefused(
            f"{bucket.url} belongs to another cluster, {marker.cluster!r} with id {marker.cluster_id!r}; "
            + _ANOTHER
        )
