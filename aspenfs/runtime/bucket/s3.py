"""Single, blocking S3 requests through botocore, and the meaning of their failures.

Not here: threads, retries and deadlines (`retrying.py`). Messages contain the store's error code and never
its text, because stores repeat access keys and signatures in it.
"""

import base64
import hashlib
import io
import re
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from email.utils import parsedate_to_datetime
from typing import Any, Final, TypeVar

import urllib3.exceptions
from botocore import exceptions as boto
from botocore.parsers import ResponseParserError
from botocore.utils import parse_timestamp

from aspenfs import errors
from aspenfs.limits import BUCKET_ANSWER_BYTES_MAX, BUCKET_PAGE_NAMES, KIB
from aspenfs.runtime.bucket.logins import Login
from aspenfs.runtime.bucket.port import Address, Listed, Read
from aspenfs.runtime.bucket.session import make_client

T = TypeVar("T")

_PIECE_BYTES: Final = 512 * KIB
_LOG_IN: Final = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
_LOG_IN_AGAIN: Final = f"{_LOG_IN}; `aspen chunks login` passes them to a running node"
_LOOK: Final = "check that the store is running and that this host can reach it"
_FULL: Final = re.compile("Quota|StorageFull|Insufficient(Storage|Capacity)")
_PASSING: Final = {"SlowDown", "RequestTimeout", "OperationAborted", "ConditionalRequestConflict",
                   "BadDigest", "IncompleteBody"}  # fmt: skip
_ADVICE: Final = {
    "NoSuchBucket": "create the bucket, or correct its name",
    "AccessDenied": f"allow these credentials to get, put, delete and list there, or {_LOG_IN_AGAIN}",
    "RequestTimeTooSkewed": "correct the clock of this host or of the store",
    "ExpiredToken": _LOG_IN_AGAIN,
    "InvalidToken": _LOG_IN_AGAIN,
    "InvalidObjectState": "restore the archived objects, and exempt this prefix from lifecycle rules",
}


class _Body(io.RawIOBase):
    """The body of an upload. It calls `check` before each piece, so that an abandoned upload ends."""

    def __init__(self, data: bytes | bytearray, check: Callable[[], None]) -> None:
        self._data, self._check, self._position = memoryview(data), check, 0

    def close(self) -> None:
        """Lets go of the data: a request that has failed lives on in reference cycles."""
        self._data = memoryview(b"")
        super().close()

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = (0, self._position, len(self._data))[whence] + offset
        return self._position

    def read(self, size: int = -1) -> Any:
        """A view, larger than the HTTP client asks for: after each piece its thread waits for the GIL."""
        self._check()
        piece = self._data[self._position :][: None if size < 0 else _PIECE_BYTES]
        self._position += len(piece)
        return piece


class S3:
    """The methods of `Bucket` as single attempts. After BucketUnavailable another attempt may succeed."""

    def __init__(self, address: Address, login: Login, stall_s: float) -> None:
        self._address = address
        with self._translated(""):
            self._client = make_client(address, login, stall_s)

    def close(self) -> None:
        self._client.close()

    def put(self, name: str, data: bytes | bytearray, exclusive: bool, check: Callable[[], None]) -> None:
        # With a checksum in a header, botocore does not use trailers, which many stores do not support.
        if self._client.meta.config.request_checksum_calculation == "when_required":
            more = {"ContentMD5": _base64(hashlib.md5(data, usedforsecurity=False).digest())}
        else:
            more = {"ChecksumCRC32": _base64(zlib.crc32(data).to_bytes(4, "big"))}
        if exclusive:
            more["IfNoneMatch"] = "*"
        with self._translated(name, (412,) if exclusive else ()), _Body(data, check) as body:
            self._client.put_object(**self._object(name), Body=body, **more)

    def get(self, name: str, offset: int, length: int | None) -> bytes:
        if length is not None:
            return self.stream(name, offset, length, lambda read: read(length))
        with self._download(name, offset, None) as (body, size):
            return bytes(body.read(BUCKET_ANSWER_BYTES_MAX if size is None else None))

    def stream(self, name: str, offset: int, length: int, consume: Callable[[Read], T]) -> T:
        def read(count: int) -> bytes:
            piece: bytes = body.read(count)
            if len(piece) < count:
                raise self._unavailable("breaks off its answers")
            return piece

        with self._download(name, offset, length) as (body, size):
            if size is not None and size < length:
                raise errors.OutOfRange(f"{self._address.url}/{name} is too short")
            return consume(read)

    @contextmanager
    def _download(self, name: str, offset: int, length: int | None) -> Iterator[tuple[Any, int | None]]:
        """The body of a GET, and its size if the store states one."""
        last = "" if length is None else offset + length - 1
        more = {"Range": f"bytes={offset}-{last}"} if offset or length else {}
        with self._translated(name, (404, 416)):
            answer = self._client.get_object(**self._object(name), **more)
            with answer["Body"]:
                most, size = length or BUCKET_ANSWER_BYTES_MAX, answer.get("ContentLength")
                is_placed = not offset or answer.get("ContentRange", "").startswith(f"bytes {offset}-")
                if not is_placed or (size or 0) > most:
                    raise errors.BucketRefused(
                        f"{self._address} sends other bytes than were requested; "
                        "check that the store and its proxies support range requests"
                    )
                yield answer["Body"], size

    def delete(self, name: str) -> None:
        with self._translated(name, (404,)):
            self._client.delete_object(**self._object(name))

    def list(self, prefix: str, after: str, check: Callable[[], None]) -> list[Listed]:
        root = f"{self._address.prefix}/"
        more = {"StartAfter": root + after} if after else {}
        with self._translated(prefix):
            while True:  # a page may be empty although more follow
                check()
                page = self._client.list_objects_v2(
                    Bucket=self._address.bucket, Prefix=root + prefix, MaxKeys=BUCKET_PAGE_NAMES, **more
                )
                found = [
                    Listed(one["Key"][len(root) :], one["Size"], _time_ns(one["LastModified"]))
                    for one in page.get("Contents", ())
                    if one["Key"] != root + after and not one["Key"].endswith("/")  # consoles make "folders"
                ]
                if found or not page.get("NextContinuationToken"):
                    return found
                more = {"ContinuationToken": page["NextContinuationToken"]}

    def _object(self, name: str) -> dict[str, str]:
        return {"Bucket": self._address.bucket, "Key": f"{self._address.prefix}/{name}"}

    @contextmanager
    def _translated(self, name: str, expected: tuple[int, ...] = ()) -> Iterator[None]:
        """Every failure becomes a BucketError, except the HTTP statuses that this request can expect."""
        try:
            yield
        except boto.ClientError as error:
            raise self._answered(name, error.response, expected) from None
        except errors.AspenError:
            raise
        except Exception as error:  # parsers and credential providers raise anything on unexpected input
            raise self._unanswered(error) from None

    def _answered(
        self, name: str, response: Mapping[str, Any], expected: tuple[int, ...]
    ) -> errors.AspenError:
        metadata = response.get("ResponseMetadata", {})
        status = metadata.get("HTTPStatusCode", 0)
        code = re.sub("[^A-Za-z]", "", str(response.get("Error", {}).get("Code") or ""))[:64]
        answer, path = f"{status} {code}".strip(), f"{self._address.url}/{name}"
        if status in expected and code == "NoSuchKey":  # another 404 may be a proxy's, whose store is down
            return errors.NotFound(f"{path} does not exist")
        if status in expected and status == 412:
            return errors.AlreadyExists(f"{path} exists already")
        if status in expected and status == 416:
            return errors.OutOfRange(f"{path} is too short")
        if status == 507 or _FULL.search(code):
            return errors.BucketFull(f"{self._address} is full ({answer}); make room or raise its quota")
        if status in (408, 429) or (status >= 500 and status != 501) or code in _PASSING:
            return errors.BucketUnavailable(
                f"{self._address} answers {answer}; check the store's load, free space and log",
                _seconds(metadata.get("HTTPHeaders", {}).get("retry-after", "0")),
            )
        otherwise = _LOG_IN_AGAIN if status in (401, 403) else "check AWS_ENDPOINT_URL and AWS_REGION"
        return errors.BucketRefused(f"{self._address} refuses ({answer}); {_ADVICE.get(code, otherwise)}")

    def _unanswered(self, error: Exception) -> errors.BucketError:
        match error:
            case boto.NoCredentialsError() | boto.PartialCredentialsError():
                return errors.BucketRefused(f"there are no credentials for {self._address}; {_LOG_IN_AGAIN}")
            case boto.SSLError() if "CERTIFICATE_VERIFY_FAILED" in str(error):
                return errors.BucketRefused(
                    f"the certificate of {self._address} is not trusted; name its CA in AWS_CA_BUNDLE"
                )
            case boto.SSLError():
                return self._unavailable("fails in TLS")
            case boto.ReadTimeoutError() | boto.ConnectTimeoutError():
                return self._unavailable("does not answer in time")
            case boto.ConnectionError():
                return self._unavailable("cannot be reached")
            case boto.HTTPClientError() | boto.IncompleteReadError() | urllib3.exceptions.HTTPError():
                return self._unavailable("breaks off its answers")
            case ResponseParserError() | KeyError():
                return self._unavailable("sends answers that are not S3")
        # Only the type is shown: the text may be the output of a credential_process.
        return errors.BucketRefused(
            f"the AWS configuration for {self._address} fails with {type(error).__name__}; {_LOG_IN_AGAIN}"
        )

    def _unavailable(self, cause: str) -> errors.BucketUnavailable:
        return errors.BucketUnavailable(f"{self._address} {cause}; {_LOOK}")


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _time_ns(date: str) -> int:
    return int(parse_timestamp(date).timestamp() * 1e9)


def _seconds(retry_after: str) -> float:
    """The delay in a Retry-After header, a number or a date (RFC 9110 §10.2.3); 0 if it is neither."""
    if retry_after.isdecimal():
        return float(retry_after)
    try:
        return max(0.0, parsedate_to_datetime(retry_after).timestamp() - time.time())
    except (ValueError, OverflowError):
        return 0.0
