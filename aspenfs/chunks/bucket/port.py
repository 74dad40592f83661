"""The Bucket port: the objects under one prefix of an object store, and the address of such a prefix.

Every implementation passes `tests/chunks/bucket/test_port.py`.
"""

import re
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from aspenfs import errors

Read = Callable[[int], bytes]  # blocks, and returns exactly so many further bytes
Rename = Callable[[bytes | bytearray], tuple[str, bytearray]]  # returns a new name and content, in any thread

_URL: Final = re.compile(r"s3://([A-Za-z0-9][\w.-]{2,254})((?:/[\w.=-]+)+)/?", re.ASCII)
_PREFIX_BYTES_MAX: Final = 512  # half of the longest key in S3


class BucketAddress(NamedTuple):
    """The address of a prefix in an object store. It contains no credentials."""

    bucket: str
    prefix: str  # without a slash at either end
    endpoint: str = ""  # empty: Amazon's, for the region
    region: str = ""

    @property
    def url(self) -> str:
        return f"s3://{self.bucket}/{self.prefix}"

    def __str__(self) -> str:
        return f"{self.url} at {self.endpoint}" if self.endpoint else self.url


def parse_url(url: str) -> BucketAddress:
    """Parses s3://BUCKET/PREFIX. Raises InvalidArgument.

    The error does not repeat the URL, which may contain a password as other tools accept it.
    """
    match = _URL.fullmatch(url)
    if match is None or len(match[2]) > _PREFIX_BYTES_MAX or {".", ".."} & {*match[2].split("/")}:
        raise errors.InvalidArgument(
            "the object store must have the form s3://BUCKET/PREFIX, with letters, digits and . _ - = / in "
            "the prefix; the server's address belongs in AWS_ENDPOINT_URL"
        )
    return BucketAddress(match[1], match[2][1:])


class ListedObject(NamedTuple):
    name: str
    size: int
    modified_ns: int  # by the store's clock


class ObjectVersion(NamedTuple):
    """One version of an object, or a delete marker, which hides the versions before it."""

    name: str
    version_id: str
    size: int
    modified_ns: int  # by the store's clock
    is_latest: bool
    is_delete_marker: bool


class LockRule(NamedTuple):
    """The Object Lock that a bucket gives to each new version."""

    mode: str  # GOVERNANCE or COMPLIANCE
    days: int


class Bucket(Protocol):
    """The objects under one prefix of an object store. Names are relative to the prefix.

    Each call retries for a bounded time, then raises a BucketError. A change whose call failed or was
    cancelled may still take effect.
    """

    @property
    def url(self) -> str: ...

    @property
    def is_sending(self) -> bool:
        """Whether an upload is under way that has neither stalled nor failed, however slow it is."""

    @property
    def has_conditional_writes(self) -> bool:
        """False once the store has refused the condition of an exclusive `put`, as Backblaze B2 does."""

    async def put(
        self, name: str, data: bytes | bytearray, *, exclusive: bool = False, rename: Rename | None = None
    ) -> None:
        """Stores an object atomically. If the call fails or is cancelled, the caller must never change `data`
        again.

        With `exclusive` it raises AlreadyExists for a name in use, which is atomic only if the store supports
        conditional writes. Otherwise it first looks for the object.

        `rename` is called with the last attempt's data before each retry, so that an attempt which ends late
        cannot replace the object.
        """

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        """Reads exactly `length` (> 0) bytes from `offset`, or the rest of the object.

        Raises NotFound, or OutOfRange if the object is too short.
        """

    async def stream[T](self, name: str, offset: int, length: int, consume: Callable[[Read], T]) -> T:
        """Reads a range like `get`, but passes `consume` a function to read it in pieces. Returns its result.

        `consume` may run in any thread. It starts again with each retry, so it must have no side effects.
        """

    async def delete(self, name: str) -> None:
        """Deletes an object. A missing object is no error. A locked one has the reason OBJECT_LOCKED."""

    async def list(self, prefix: str = "", after: str = "") -> list[ListedObject]:
        """Returns the next page of objects after `after`, the last name of the previous page; [] at the end.

        The listing may be stale. Its order is the store's: some versions of rclone sort by time.
        """

    def close(self) -> None:
        """Closes idle connections."""
