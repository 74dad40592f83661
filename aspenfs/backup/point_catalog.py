"""Lists the points of continuous backups in a bucket, and chooses one. It needs no private key.

A stolen host can overwrite, delete and add objects, but Object Lock keeps every version. A member never
replaces an object, so a point is the oldest version of its name, and a delete marker hides nothing. Anybody
can encrypt for the public key. Only the time at which the store received a version cannot be forged, so that
is what excludes the points which a thief has added.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from aspenfs import errors
from aspenfs.backup.continuous import format as fmt
from aspenfs.chunks.bucket.port import ObjectVersion
from aspenfs.chunks.bucket.s3_bucket import S3Bucket


class StoredPoint(NamedTuple):
    """A point with its oldest version, and what has happened to its name since."""

    name: fmt.PointName
    version: ObjectVersion
    is_deleted: bool = False  # by the expiry, or by a thief
    is_overwritten: bool = False


class PointChoice(NamedTuple):
    """Which point is meant: by default the newest."""

    at_ns: int | None = None  # the last one taken up to this time, by its member's clock
    stored_before_ns: int | None = None  # by the store's clock


class VersionLister:
    """Lists the versions of objects, or only the current ones if store or credentials allow no more."""

    def __init__(self, bucket: S3Bucket, warn: Callable[[str], object]) -> None:
        self._bucket = bucket
        self._warn = warn
        self._sees_versions = True

    async def list(self, prefix: str) -> Sequence[ObjectVersion]:
        """Returns the versions and delete markers below `prefix`, the oldest first. Raises BucketError."""
        return sorted(await self._unsorted(prefix), key=_order_of_storing)

    async def _unsorted(self, prefix: str) -> Sequence[ObjectVersion]:
        if not self._sees_versions:
            return await self._current(prefix)
        try:
            # S3 lists a name's newest version first, and its times may be whole seconds.
            return (await self._bucket.versions(prefix))[::-1]
        except (errors.NotSupported, errors.BucketRefused) as refusal:
            versions = await self._current(prefix)  # which reports wrong credentials
            self._sees_versions = False
            if isinstance(refusal, errors.BucketRefused):
                self._warn(
                    "these credentials may not list versions, so deleted and overwritten objects stay "
                    "hidden; allow s3:ListBucketVersions and s3:GetObjectVersion"
                )
            return versions

    async def _current(self, prefix: str) -> Sequence[ObjectVersion]:
        versions: list[ObjectVersion] = []
        while page := await self._bucket.list(prefix, versions[-1].name if versions else ""):
            for name, size, modified_ns in page:
                versions.append(
                    ObjectVersion(name, "", size, modified_ns, is_latest=True, is_delete_marker=False)
                )
        return versions


def _order_of_storing(version: ObjectVersion) -> tuple[int, bool]:
    return version.modified_ns, version.is_latest


async def list_points(lister: VersionLister, stored_before_ns: int | None = None) -> list[StoredPoint]:
    """Returns the points in the order in which they were taken, whatever the members' clocks did."""
    versions = await lister.list(fmt.POINTS)
    if stored_before_ns is not None:
        versions = [version for version in versions if version.modified_ns < stored_before_ns]
    points: dict[fmt.PointName, StoredPoint] = {}
    for version in versions:
        name = fmt.parse_point_name(version.name)
        if name is None:
            continue
        if name in points and version.is_delete_marker:
            points[name] = points[name]._replace(is_deleted=True)
        elif name in points:
            points[name] = points[name]._replace(is_overwritten=True)
        elif not version.is_delete_marker:
            points[name] = StoredPoint(name, version)
    return sorted(points.values())


def choose(points: Sequence[StoredPoint], at_ns: int | None) -> StoredPoint | None:
    """Returns the newest of the listed points, or the last one up to `at_ns`."""
    if at_ns is not None:
        points = [point for point in points if point.name.time_s * 10**9 <= at_ns]
        points.sort(key=lambda point: point.name.time_s)
    return points[-1] if points else None
