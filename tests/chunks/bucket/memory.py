"""The Bucket port in memory, for tests under virtual time."""

import io
from collections import Counter
from collections.abc import Callable

import trio

from aspenfs import errors
from aspenfs.chunks.bucket.port import ListedObject, Read
from aspenfs.limits import BUCKET_PAGE_NAMES


class MemoryBucket:
    def __init__(self, url: str = "s3://memory/demo", time_ns: Callable[[], int] = lambda: 0) -> None:
        self.url, self._time_ns = url, time_ns
        self.objects: dict[str, bytes] = {}
        self.modified_ns: dict[str, int] = {}
        self.requests: Counter[str] = Counter()  # by method
        self.failure: errors.BucketError | None = None  # raised by every request
        self.delay_s = 0.0
        self.is_sending = False
        self.has_conditional_writes = True
        self.unlisted: set[str] = set()

    async def _request(self, method: str) -> None:
        self.requests[method] += 1
        await trio.sleep(self.delay_s)
        if self.failure is not None:
            raise self.failure

    async def put(self, name: str, data: bytes | bytearray, *, exclusive: bool = False, rename=None) -> None:
        await self._request("put")
        if exclusive and name in self.objects:
            raise errors.AlreadyExists(name)
        self.objects[name], self.modified_ns[name] = bytes(data), self._time_ns()

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        await self._request("get")
        if name not in self.objects:
            raise errors.NotFound(f"{self.url}/{name} does not exist")
        if offset + (length or 0) > len(self.objects[name]):
            raise errors.OutOfRange(f"{self.url}/{name} is too short")
        return self.objects[name][offset:][:length]

    async def stream[T](self, name: str, offset: int, length: int, consume: Callable[[Read], T]) -> T:
        return consume(io.BytesIO(await self.get(name, offset, length)).read)

    async def delete(self, name: str) -> None:
        await self._request("delete")
        self.objects.pop(name, None)

    async def list(self, prefix: str = "", after: str = "") -> list[ListedObject]:
        await self._request("list")
        names = sorted(one for one in self.objects.keys() - self.unlisted if one.startswith(prefix))
        page = [name for name in names if name > after][:BUCKET_PAGE_NAMES]
        return [ListedObject(name, len(self.objects[name]), self.modified_ns.get(name, 0)) for name in page]

    def close(self) -> None:
        pass
