"""The requests about chunks that nodes send each other, and the validation of their bodies and answers.

Both are msgpack values, and a peer is not trusted to send the right shape: the functions below raise
ProtocolError. The receiver of a chunk verifies its digest.
"""

from enum import IntEnum
from typing import Any, Final

from aspenfs.chunks.local.format import DIGEST_BYTES
from aspenfs.errors import ProtocolError
from aspenfs.limits import CHUNK_ASK_MAX, CHUNK_BYTES_MAX, KIB, PEER_REQUEST_BYTES_MAX

PUT: Final = "blob.put"  # [[digest, bytes], ...]; the answer: a PutResult for each
HAVE: Final = "blob.have"  # [digest, ...]; the answer: bytes, one for each: 1 on disk and pinned, 0 not here
GET: Final = "blob.get"  # [digest, ...]; the answer: the bytes, or nil, of at least the first, in order
LACKS: Final = "blob.lacks"  # nil; the answer: [chunks known to be missing there, are these all?]
ROOM: Final = "blob.room"  # nil; the answer: its disk's space for new chunks, 0 if it refuses them

BATCH_BYTES_MAX: Final = PEER_REQUEST_BYTES_MAX - 64 * KIB  # chunks and what comes with them, in one message
CHUNK_OVERHEAD: Final = DIGEST_BYTES + 16  # what comes with a chunk, at most
BATCH_CHUNKS_MAX: Final = CHUNK_ASK_MAX


class PutResult(IntEnum):
    """A peer's answer for one pushed chunk."""

    STORED = 0  # it is on disk, and pinned for CHUNK_PIN_S
    FULL = 1  # there is no room for it
    DAMAGED = 2  # these are not the bytes of that digest
    BUSY = 3  # the peer has too many pins; retry later


def digests_of(body: Any) -> list[bytes]:
    """Validates the body of a HAVE or GET request, and returns its digests."""
    if type(body) not in (list, tuple) or len(body) > CHUNK_ASK_MAX:
        raise ProtocolError(f"blobs: expected a list of at most {CHUNK_ASK_MAX} digests")
    for digest in body:
        _check_digest(digest)
    return list(body)


def chunks_of(body: Any) -> list[tuple[bytes, bytes]]:
    """Validates the body of a PUT request, and returns its (digest, data) pairs."""
    if type(body) not in (list, tuple) or len(body) > BATCH_CHUNKS_MAX:
        raise ProtocolError(f"blobs: expected a list of at most {BATCH_CHUNKS_MAX} chunks")
    chunks = []
    for item in body:
        if type(item) not in (list, tuple) or len(item) != 2:
            raise ProtocolError("blobs: a chunk must be a pair of digest and data")
        digest, data = item
        _check_digest(digest)
        _check_data(data)
        chunks.append((digest, data))
    return chunks


def verdicts_of(answer: Any, count: int) -> list[PutResult]:
    if type(answer) not in (list, tuple) or len(answer) != count:
        raise ProtocolError("blobs: expected a verdict for each chunk")
    try:
        return [PutResult(verdict) for verdict in answer]
    except ValueError as error:
        raise ProtocolError(f"blobs: {error}") from error


def flags_of(answer: Any, count: int) -> bytes:
    if type(answer) is not bytes or len(answer) != count:
        raise ProtocolError("blobs: expected a flag for each chunk")
    return answer


def found_of(answer: Any, count: int) -> list[bytes | None]:
    """Validates the answer to a GET for `count` digests: the data or None for at least the first of them."""
    if type(answer) not in (list, tuple) or not 1 <= len(answer) <= count:
        raise ProtocolError("blobs: expected a list with the data of the requested chunks")
    for data in answer:
        if data is not None:
            _check_data(data)
    return list(answer)


def lack_of(answer: Any) -> tuple[int, bool]:
    """Validates the answer to LACKS. Returns the number of missing chunks, and whether that is all."""
    if type(answer) in (list, tuple) and len(answer) >= 2:
        missing, all_known = answer[:2]
        if type(missing) is int and missing >= 0 and type(all_known) is bool:
            return missing, all_known
    raise ProtocolError("blobs: malformed report of missing chunks")


def room_of(answer: Any) -> int:
    if type(answer) is not int:
        raise ProtocolError("blobs: the free space must be an integer")
    return answer


def _check_digest(digest: Any) -> None:
    if type(digest) is not bytes or len(digest) != DIGEST_BYTES:
        raise ProtocolError("blobs: a digest must be 32 bytes long")


def _check_data(data: Any) -> None:
    if type(data) is not bytes or not 1 <= len(data) <= CHUNK_BYTES_MAX:
        raise ProtocolError("blobs: the size of a chunk must be between 1 byte and 1 MiB")
