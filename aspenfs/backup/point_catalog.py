"""Lists the points of continuous backups in a bucket, and chooses one. It needs no private key.

A stolen host can overwrite, delete and add objects, but Object Lock keeps every version. A member never
replaces an object, so a point is the oldest version of its name, and a delete marker hides nothing. Anybody
can encrypt for the public key. Only the time at which the store received a version cannot be forged, so that
is what excludes the points which a thief has added.

A prefix that was emptied and used again has two *series* of points, each with its own generations. A thief
can fake either of them, so the user must choose.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.backup.continuous import format as fmt
from aspenfs.chunks.bucket.port import ObjectVersion
from aspenfs.chunks.bucket.s3_bucket import S3Bucket
from aspenfs.formats.display import utc

_HIDDEN: Final = "so a restore reads only the current objects, and cannot undo a deletion or an overwrite"


class StoredPoint(NamedTuple):
    """A point with its oldest version, and what has happened to its name since."""

    name: fmt.PointName
    version: ObjectVersion
    deleted_ns: int | None = None  # by the expiry, or by a thief
    is_overwritten: bool = False
    series: int = 1

    @property
    def is_deleted(self) -> bool:
        return self.deleted_ns is not None


class PointChoice(NamedTuple):
    """Which point is meant: by default the newest."""

    at_ns: int | None = None  # the last one taken up to this time, by its member's clock
    stored_before_ns: int | None = None  # by the store's clock
    series: int | None = None  # from 1, in the order of storing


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
            if versions := (await self._bucket.versions(prefix))[::-1]:
                return versions
        except errors.BucketRefused:
            advice = "allow s3:ListBucketVersions and s3:GetObjectVersion"
            return await self._fall_back(
                prefix, f"these credentials may not list versions, {_HIDDEN}; {advice}"
            )
        except errors.NotSupported:
            return await self._fall_back(prefix, f"this store does not list versions, {_HIDDEN}")
        if not await self._bucket.list(prefix):
            return []
        # Some stores without versions answer with an empty listing.
        return await self._fall_back(prefix, f"this store does not list versions, {_HIDDEN}")

    async def _fall_back(self, prefix: str, warning: str) -> Sequence[ObjectVersion]:
        versions = await self._current(prefix)  # first, since it reports wrong credentials
        if self._sees_versions:
            self._warn(warning)
        self._sees_versions = False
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
    """Returns the points by series, and in the order in which they were taken, whatever the clocks did."""
    versions = await lister.list(fmt.POINTS)
    if stored_before_ns is not None:
        versions = [version for version in versions if version.modified_ns < stored_before_ns]
    points: dict[fmt.PointName, StoredPoint] = {}
    for version in versions:
        name = fmt.parse_point_name(version.name)
        if name is None:
            continue
        if name in points and version.is_delete_marker:
            points[name] = points[name]._replace(deleted_ns=version.modified_ns)
        elif name in points:
            points[name] = points[name]._replace(is_overwritten=True)
        elif not version.is_delete_marker:
            points[name] = StoredPoint(name, version)
    return sorted(_numbered(points.values()), key=lambda point: (point.series, point.name))


def _numbered(points: Iterable[StoredPoint]) -> Iterator[StoredPoint]:
    """Gives each point the number of its series.

    The order of storing alone proves nothing, since a store's clock jumps and a copy of a bucket has any
    order. A new series begins with a point that no writer of the former one can have stored: its number is
    not above the highest, and either the highest point was deleted by then, or another point has its number.
    """
    series = 1
    highest: StoredPoint | None = None
    generations: set[int] = set()  # of this series; after a takeover, two points can share one
    numbers: set[int] = set()
    for point in sorted(points, key=lambda point: (point.version.modified_ns, point.name)):
        name = point.name
        if highest is not None and name.number <= highest.name.number and name.generation not in generations:
            follows_emptying = (
                highest.deleted_ns is not None and highest.deleted_ns < point.version.modified_ns
            )
            # Only the highest number repeats in one series: when a clone races with its source, and stops.
            repeats_number = name.number in numbers and name.number < highest.name.number
            if follows_emptying or repeats_number:
                series += 1
                highest = None
                generations.clear()
                numbers.clear()
        if highest is None or name > highest.name:
            highest = point
        generations.add(name.generation)
        numbers.add(name.number)
        yield point._replace(series=series)


def choose(points: Sequence[StoredPoint], choice: PointChoice, url: str) -> StoredPoint:
    """Returns the newest of the listed points, or the last one up to `choice.at_ns`.

    Raises NotFound if there is none, and InvalidArgument if the choice leaves the series open.
    """
    if not points and choice.stored_before_ns is None:
        raise errors.NotFound(f"{url} has no backups; check its prefix, and AWS_ENDPOINT_URL")
    if points and choice.series is None and points[-1].series > 1:
        raise errors.InvalidArgument(
            f"{url} has {points[-1].series} series of restore points, because it was emptied and used "
            f"again, or a third party has written to it; choose one:{_described_series(points)}"
        )
    if points and (choice.series or 1) > points[-1].series:
        raise errors.NotFound(f"{url} has no series {choice.series}; it has:{_described_series(points)}")
    candidates = [point for point in points if point.series == (choice.series or 1)]
    if choice.at_ns is not None:
        candidates = [point for point in candidates if point.name.time_s * 10**9 <= choice.at_ns]
        candidates.sort(key=lambda point: point.name.time_s)
    if not candidates:
        raise errors.NotFound(f"{url} has no restore point that old; `aspen backup points` lists them")
    return candidates[-1]


def _described_series(points: Sequence[StoredPoint]) -> str:
    """Returns a line for each series, with the store's times, which nobody can forge."""
    lines = []
    for series, group in groupby(points, lambda point: point.series):
        members = list(group)
        times_ns = [point.version.modified_ns for point in members]
        deleted_count = sum(point.is_deleted for point in members)
        lines.append(
            f"\n  --series {series}: stored from {_stamp(min(times_ns))} to {_stamp(max(times_ns))}, "
            f"{len(members)} in all, {deleted_count} deleted"
        )
    return "".join(lines)


def incompleteness(points: Sequence[StoredPoint], chosen: StoredPoint) -> str:
    """Returns a warning for an incomplete point, which names the last complete one before it."""
    warning = (
        f"the restore point of {_stamp(chosen.name.time_s * 10**9)} is incomplete, and lacks parts of files"
    )
    for point in reversed(points):
        if point.series == chosen.series and point.name < chosen.name and point.name.is_complete:
            return f"{warning}; for the last complete one, use --at {_stamp(point.name.time_s * 10**9)}"
    return f"{warning}; no earlier restore point is complete"


def _stamp(time_ns: int) -> str:
    return f"{utc(time_ns)[:19]}Z"
