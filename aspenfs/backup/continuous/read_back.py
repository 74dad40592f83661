"""Makes the requests of a restore on a stored point, as far as they need no private key.

Writing needs other rights and other requests than reading, so backups that succeed prove nothing of the way
back. `point_catalog.py` and `point_reader.py` have the real reader.
"""

from collections.abc import Awaitable, Callable

from aspenfs import errors
from aspenfs.backup.continuous import format as fmt
from aspenfs.backup.continuous.access import reworded
from aspenfs.backup.point_catalog import VersionLister
from aspenfs.chunks.bucket.s3_bucket import S3Bucket


async def read_back(bucket: S3Bucket, point_name: str) -> list[str]:
    """Lists and reads the point and one part. Returns a warning for each request that fails."""
    warnings: list[str] = []
    lister = VersionLister(bucket, warnings.append)

    async def attempt(action: str, right: str, request: Callable[[], Awaitable[object]]) -> None:
        try:
            await request()
        except errors.AspenError as error:
            warnings.append(f"a restore could not {action}, which needs {right}: {reworded(error)}")

    async def read(name: str, version_id: str) -> None:
        if not (await bucket.get_version(name, version_id, fmt.POINT_BYTES_MAX)).startswith(fmt.OBJECT_START):
            raise errors.Unavailable(
                f"{bucket.url}/{name} differs from what was uploaded; check the store's proxies"
            )

    async def try_object(kind: str, name: str) -> None:
        async def read_versions() -> None:
            versions = [version for version in await lister.list(name) if not version.is_delete_marker]
            if not versions:
                raise errors.NotFound(
                    f"the uploaded object {name} is missing from the listing of {bucket.url}"
                )
            if version_id := versions[-1].version_id:
                action = f"read a version of a {kind}"
                await attempt(action, "s3:GetObjectVersion", lambda: read(name, version_id))

        await attempt(f"read a {kind}", "s3:GetObject", lambda: read(name, ""))
        await attempt(f"list the {kind}s", "s3:ListBucket", read_versions)

    async def try_part() -> None:
        for listed in (await bucket.list(fmt.PARTS))[:1]:
            await try_object("part", listed.name)

    await try_object("restore point", point_name)
    await attempt("list the parts", "s3:ListBucket", try_part)
    return warnings
