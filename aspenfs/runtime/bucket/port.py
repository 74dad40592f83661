"""The Bucket port: the objects under one prefix of an object store, and the address of such a prefix.

Every implementation passes `tests/runtime/bucket/test_port.py`.
"""

import re
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol, TypeVar

from aspenfs import errors

T = TypeVar("T")
Read = Callable[[int], bytes]  # blocks, and returns exactly so many further bytes

_URL: Final = re.compile(r"s3://([A-Za-z0-9][\w.-]{2,254})((?:/[\w.=-]+)+)/?", re.ASCII)
_PREFIX_BYTES_MAX: Final = 512  # half of the longest key in S3


class Address(NamedTuple):
    """Where objects are. It contains no credentials."""

    bucket: str
    prefix: str  # without a slash at either end
    endpoint: str = ""  # empty: Amazon's, for the region
    region: str = ""

    @property
    def url(self) -> str:
        return f"s3://{self.bucket}/{self.prefix}"

    def __str__(self) -> str:
        return f"{self.url} at {self.endpoint}" if self.endpoint else self.url


def parse_url(url: str) -> Address:
    """The bucket and prefix of s3://BUCKET/PREFIX.

    InvalidArgument does not repeat the URL, because other tools accept a password in it."""
    found = _URL.fullmatch(url)
    if found is None or len(found[2]) > _PREFIX_BYTES_MAX or {".", ".."} & {*found[2].split("/")}:
        raise errors.InvalidArgument(
            "write the object store as s3://BUCKET/PREFIX, with letters, digits and . _ - = / in the prefix; "
            "the server's address belongs in AWS_ENDPOINT_URL"
        )
    return Address(found[1], found[2][1:])


class Listed(NamedTuple):
    name: str
    size: int
    modified_ns: int  # by the store's clock


class Bucket(Protocol):
    """Names are relative to the prefix. Each call retries for a bounded time, and then raises a BucketError.

    A change whose call failed or was cancelled may still take effect.
    """

    @property
    def url(self) -> str: ...

    @property
    def is_sending(self) -> bool:
        """Whether an upload is under way that has neither stalled nor failed, however slow it is."""

    async def put(self, name: str, data: bytes | bytearray, *, exclusive: bool = False) -> None:
        """Stores the whole object or nothing. The caller must not change `data` again, unless this returns.

        With `exclusive`, AlreadyExists for a name in use; only conditional writes make that atomic."""

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        """Exactly `length` (> 0) bytes, or the rest of the object. NotFound; OutOfRange if it is shorter."""

    async def stream(self, name: str, offset: int, length: int, consume: Callable[[Read], T]) -> T:
        """As `get`, without a buffer for the whole range: returns what `consume` makes of its pieces.

        `consume` may run in any thread. It starts again with each retry, so it must have no side effects."""

    async def delete(self, name: str) -> None:
        """Succeeds also if there is no such object."""

    async def list(self, prefix: str = "", after: str = "") -> list[Listed]:
        """The page that follows `after`, the last name of the previous page; empty at the end.

        It may lag behind changes. The order is the store's: some versions of rclone sort by time."""

    def close(self) -> None:
        """Closes idle connections."""
