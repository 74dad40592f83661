"""The prefix that receives a cluster's continuous backups: its marker, and the fence against copies.

    target  ->  JSON {"format", "cluster", "cluster_id", "mark", "period_s"}

The marker of chunks has another name, so neither kind of use accepts the other's prefix. Nothing here deletes
an object, or changes the content of one.

A copy of the state, such as the snapshot of a disk, has the cluster's id. So each point has a *generation*,
which is first written to a row and then into the point's name. A state whose row is below a point is a copy.
"""

import json
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.backup.continuous import format as fmt
from aspenfs.backup.continuous.rows import BackupSettings, RunRecord
from aspenfs.backup.point_catalog import VersionLister, list_points
from aspenfs.chunks.bucket import ownership
from aspenfs.chunks.bucket.port import Bucket, BucketAddress, ObjectVersion
from aspenfs.chunks.bucket.s3_bucket import S3Bucket
from aspenfs.seams import Entropy

MARKER: Final = "target"
FORMAT: Final = 1
NEW_PREFIX: Final = "`aspen backup continuous s3://BUCKET/NEW-PREFIX`"
_ANOTHER: Final = "choose a prefix that is not in use"


class TargetMarker(NamedTuple):
    cluster: str
    cluster_id: str
    mark: str
    period_s: int

    def encode(self) -> bytes:
        return json.dumps({"format": FORMAT, **self._asdict()}).encode() + b"\n"


def marker_of(settings: BackupSettings, cluster: str) -> TargetMarker:
    return TargetMarker(cluster, settings.owner.hex(), settings.mark, settings.period_s)


async def read_marker(bucket: Bucket) -> TargetMarker | None:
    """Returns the prefix's marker, or None if it has none. Raises BucketError, also for an unknown one."""
    try:
        fields = json.loads(await bucket.get(MARKER))
    except errors.NotFound:
        return None
    except ValueError:
        fields = None
    match fields:
        case {
            "cluster": str(cluster),
            "cluster_id": str(owner),
            "mark": str(mark),
            "period_s": int(period_s),
        }:
            if fields.get("format") == FORMAT and period_s > 0:
                return TargetMarker(cluster[:64], owner[:64], mark[:64], period_s)
    raise errors.BucketRefused(
        f"{bucket.url}/{MARKER} is not the marker that this release writes; delete it and repeat "
        f"`aspen backup continuous {bucket.url}` if it was overwritten, or {_ANOTHER}"
    )


async def claim(bucket: S3Bucket, wanted: TargetMarker) -> TargetMarker:
    """Assigns an unused prefix to the cluster of `wanted`, and returns its marker. Raises BucketError."""
    marker = await read_marker(bucket)
    names = {listed.name for listed in await bucket.list()} - {MARKER}
    if not names:
        await _refuse_hidden_versions(bucket)
    if marker is None and not names:
        await add_marker(bucket, wanted)
        marker = await read_marker(bucket)
    if marker is None and names:
        is_for_chunks = await bucket.list(ownership.MARKER)
        contents = "the chunks of a cluster" if is_for_chunks else repr(min(names))
        raise errors.BucketRefused(f"{bucket.url} is not empty: it has {contents}; {_ANOTHER}")
    if marker is None:
        raise errors.BucketRefused(f"{bucket.url} did not return the object that was just written; try again")
    if marker.cluster_id != wanted.cluster_id:
        raise errors.BucketRefused(
            f"{bucket.url} has the backups of another cluster, {marker.cluster!r} with id "
            f"{marker.cluster_id!r}; {_ANOTHER}"
        )
    if names:  # without their generation, this state cannot show that it is no copy of their writer
        raise errors.BucketRefused(f"{bucket.url} has earlier backups of this cluster; {_ANOTHER}")
    return marker


async def _refuse_hidden_versions(bucket: S3Bucket) -> None:
    """Refuses a prefix that only looks empty, since a restore also finds deleted points."""

    def is_content(version: ObjectVersion) -> bool:
        is_folder = not version.name or version.name.endswith("/")  # as the web consoles of stores make them
        return not version.is_delete_marker and not is_folder and version.name != MARKER

    try:
        versions = await bucket.versions("", until=is_content)
    except errors.NotSupported, errors.BucketError:  # writing needs no such listing; `read_back` warns
        return
    if hidden := next(filter(is_content, versions), None):
        raise errors.BucketRefused(
            f"{bucket.url} is not empty: it keeps hidden versions of deleted objects, such as "
            f"{hidden.name!r}, which a restore would mix with the new backups; {_ANOTHER}"
        )


async def check_return(bucket: S3Bucket, record: RunRecord) -> None:
    """Raises BucketRefused if a target has got a point since this state left it with `record`.

    Deleted points count too, if the credentials show them, since a restore would find them.
    """
    points = await list_points(VersionLister(bucket, warn=lambda _: None))
    if any(point.name.generation > record.generation for point in points):
        raise errors.BucketRefused(
            f"{bucket.url} has a restore point newer than this cluster's last one, so a copy of the cluster "
            f"or a third party has written to it; {_ANOTHER}"
        )


async def add_marker(bucket: Bucket, marker: TargetMarker) -> None:
    """Stores the marker unless there is one."""
    with suppress(errors.AlreadyExists):
        await bucket.put(MARKER, marker.encode(), exclusive=True)


async def prove_writing(bucket: Bucket, marker: TargetMarker) -> None:
    """Raises BucketError unless the credentials may add objects. The prefix must have `marker`, or none.

    A store checks the right before it answers that the name is in use or locked. But one without conditional
    writes may refuse the condition first, so it gets the same marker once more.
    """
    await add_marker(bucket, marker)
    if not bucket.has_conditional_writes:
        try:
            await bucket.put(MARKER, marker.encode())
        except errors.BucketRefused as refusal:
            if refusal.reason != errors.Reason.OBJECT_LOCKED:
                raise


async def confirm(bucket: Bucket, settings: BackupSettings) -> TargetMarker:
    """Checks that `bucket` is still the target of `settings`, and returns its marker. Raises BucketError."""
    marker = await read_marker(bucket)
    if marker is None:
        raise errors.BucketRefused(
            f"the marker {bucket.url}/{MARKER} is missing; check the endpoint, find out who deleted "
            f"the marker, then repeat `aspen backup continuous {bucket.url}`"
        )
    if marker != marker_of(settings, marker.cluster):
        raise errors.BucketRefused(
            f"the marker {bucket.url}/{MARKER} belongs to other backups, of the cluster {marker.cluster!r}; "
            f"check the endpoint, or run {NEW_PREFIX}"
        )
    return marker


def overlaps(address: BucketAddress, other: BucketAddress) -> bool:
    """Whether one prefix is, or lies within, the other."""
    is_same = (address.endpoint, address.url) == (other.endpoint, other.url)
    return is_same or lies_within(address, other) or lies_within(other, address)


def lies_within(inner: BucketAddress, outer: BucketAddress) -> bool:
    return inner.endpoint == outer.endpoint and inner.url.startswith(f"{outer.url}/")


def check_generation(url: str, recorded: int, stored: int) -> None:
    """Raises BucketRefused if the bucket has a point that this state has never begun."""
    if stored > recorded:
        raise errors.BucketRefused(
            f"{url} has a restore point newer than this cluster's last one, so either this cluster is a "
            "copy, or a copy or a third party writes to the bucket; nothing is written or deleted until "
            f"you run {NEW_PREFIX}"
        )


def next_generation(recorded: int, stored: int, entropy: Entropy) -> int:
    """Returns the generation of the next point, from that in the row and the greatest in the bucket."""
    if recorded > stored:
        # The last run has stored no point. A copy must not overtake its source while its uploads fail.
        return recorded
    random_bits = 8 * fmt.GENERATION_RANDOM_BYTES
    count = (stored >> random_bits) + 1
    return count << random_bits | int.from_bytes(entropy.random_bytes(fmt.GENERATION_RANDOM_BYTES))
