"""The wire format between nodes: frames, greetings, requests and errors (`docs/dev/design/peers.md`).

Belongs here: encoding, decoding and validation, for both ends. Not here: sockets (`tls_stream.py`), the order
of frames (`links.py`, `server.py`).

A frame is a big-endian u32 length, a type byte, and msgpack. Malformed bytes of any kind raise ProtocolError.
Arrays are decoded as tuples.
"""

from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.control.protocol import decode_error, encode_error
from aspenfs.control.protocol import pack as pack
from aspenfs.host.state_directory.identity import CLUSTER_ID_BYTES, INCARNATION_MAX
from aspenfs.limits import (
    PEER_ADDRESS_BYTES_MAX,
    PEER_ADDRESSES_MAX,
    PEER_FRAME_BYTES_MAX,
    PEER_GREETING_BYTES_MAX,
    PEER_ITEMS_MAX,
    PEER_PREVIOUS_NONCES_MAX,
    PEER_REQUEST_BYTES_MAX,
)
from aspenfs.state_machine import levels

MAGIC: Final = "aspen-peer"
VERSION: Final = 1
HEADER_BYTES: Final = 5  # the length (4 bytes) and the type; the length includes the type byte

_GREETING_ITEMS_MAX = 64
_NUMBER_MAX = (1 << 64) - 1
_KIND_BYTES_MAX = 64
_ARRAY32 = b"\xdd"  # msgpack: an array, whose count follows in 4 bytes


class PeerFrameType(IntEnum):
    HELLO = 1  # the first frame of the connecting end
    WELCOME = 2  # the answer to it
    REFUSED = 3  # an error; the last frame of a connection
    MESSAGES = 4  # Raft messages
    REQUEST = 5
    ANSWER = 6
    FAILURE = 7
    CANCEL = 8  # nobody waits for that request any more
    PING = 9
    PONG = 10
    AUTHORITIES = 11  # lists the CAs, for a client without a certificate
    JOIN = 12  # the join request of a client without a certificate
    ADMITTED = 13
    ATTACH = 14  # the greeting of a client mount (docs/dev/design/clients.md), and three more of its frames
    ATTACHED = 15
    NOTICE = 16
    GOODBYE = 17
    LOGIN = 18  # a client mount's request for a token, and the answer
    LOGOUT = 19
    DIAL_BACK = 20  # asks the connecting end for a reversed connection


class LinkKind(IntEnum):
    MESSAGES = 1  # Raft messages and small requests: nothing in it is ever long
    BULK = 2


class Direction(IntEnum):
    """Which end of a connection sends the requests."""

    FORWARD = 0  # the connecting end, whose release does not know DIAL_BACK
    OFFERS_REVERSAL = 1  # the connecting end, which answers DIAL_BACK
    REVERSED = 2  # the accepting end


class PeerHello(NamedTuple):
    link: LinkKind
    cluster_id: bytes
    node_id: int
    incarnation: int
    process: int  # drawn at each start: tells two processes of one incarnation apart
    addresses: tuple[str, ...] = ()  # HOST:PORT in this incarnation; older releases send none
    former: tuple[int, ...] = ()  # `process` of earlier incarnations, latest first; likewise optional
    level: int = levels.FIRST  # the highest feature level that its release supports
    direction: Direction = Direction.FORWARD


class PeerWelcome(NamedTuple):
    incarnation: int
    process: int
    former: tuple[int, ...] = ()
    level: int = levels.FIRST


class PeerRequest(NamedTuple):
    number: int
    kind: str
    body: Any


# --- encoding ---


def encode(kind: PeerFrameType, value: Any) -> bytes:
    """Encodes one frame. Raises TooLarge, or InvalidArgument for a value that msgpack cannot carry."""
    payload = pack(value)
    if len(payload) >= PEER_FRAME_BYTES_MAX:
        raise errors.TooLarge(
            f"the frame is too large: {len(payload)} bytes, the limit is {PEER_FRAME_BYTES_MAX}"
        )
    return b"%b%c%b" % ((len(payload) + 1).to_bytes(4, "big"), kind, payload)


def encode_messages(messages: Sequence[bytes]) -> bytes:
    """Returns one MESSAGES frame of Raft messages that are already packed."""
    payload = b"".join(messages)
    length = (len(payload) + 6).to_bytes(4, "big")  # with the type byte, and the array's header of five
    count = len(messages).to_bytes(4, "big")
    return b"%b%c%b%b%b" % (length, PeerFrameType.MESSAGES, _ARRAY32, count, payload)


Parts = tuple[bytes, ...]  # the pieces of one frame: head and payload stay apart, which saves a copy


def encode_request(number: int, kind: str, body: Any) -> Parts:
    return _parts(PeerFrameType.REQUEST, (number, kind, body), kind)


def encode_answer(number: int, kind: str, body: Any) -> Parts:
    return _parts(PeerFrameType.ANSWER, (number, body), kind)


def _parts(kind: PeerFrameType, value: Any, name: str) -> Parts:
    payload = pack(value)
    if len(payload) > PEER_REQUEST_BYTES_MAX + 128:  # its number and kind are not counted
        what = f"{kind.name.lower()} {name}"
        raise errors.TooLarge(
            f"the {what} is too large: {len(payload)} bytes, the limit is {PEER_REQUEST_BYTES_MAX}"
        )
    return b"%b%c" % ((len(payload) + 1).to_bytes(4, "big"), kind), payload


def encode_failure(number: int, error: errors.AspenError) -> Parts:
    return (encode(PeerFrameType.FAILURE, (number, encode_error(error))),)


def encode_refusal(error: errors.AspenError) -> bytes:
    return encode(PeerFrameType.REFUSED, encode_error(error))


def encode_hello(hello: PeerHello) -> bytes:
    return encode(PeerFrameType.HELLO, (MAGIC, (VERSION,), *hello))


def encode_welcome(welcome: PeerWelcome) -> bytes:
    return encode(PeerFrameType.WELCOME, (VERSION, *welcome))


def encode_authorities_request() -> bytes:
    """Encodes a joining node's request for the cluster's CAs."""
    return encode(PeerFrameType.AUTHORITIES, (MAGIC, (VERSION,)))


class JoinRequest(NamedTuple):
    cluster_id: bytes
    secret: bytes  # of the ticket
    request: bytes  # for a certificate, DER
    log_id: bytes
    name: str
    addresses: tuple[str, ...]
    promote: bool
    level: int = levels.FIRST  # as in Hello


def encode_join(join: JoinRequest) -> bytes:
    return encode(PeerFrameType.JOIN, (MAGIC, (VERSION,), *join))


class JoinResponse(NamedTuple):
    """The answer to a successful join: the new node's id and certificate, the CAs, and the members."""

    node: int
    cluster_name: str
    certificate: bytes  # DER
    bundle: tuple[bytes, ...]  # DER
    members: tuple[tuple[int, tuple[str, ...], bytes], ...]  # id, addresses and log id of each


def encode_admitted(admitted: JoinResponse) -> bytes:
    return encode(PeerFrameType.ADMITTED, (VERSION, *admitted))


def encode_authorities(cluster_id: bytes, bundle: Iterable[bytes], *endorsements: Sequence[Any]) -> bytes:
    more = (endorsements,) if endorsements else ()
    return encode(PeerFrameType.AUTHORITIES, (VERSION, cluster_id, tuple(bundle), *more))


# --- decoding ---


def split(frame: memoryview) -> tuple[int, memoryview]:
    """Splits a frame without its length into type byte (not validated) and payload."""
    return frame[0], frame[1:]


def unpack(payload: memoryview | bytes, items_max: int = PEER_ITEMS_MAX) -> Any:
    """Decodes untrusted msgpack. Raises ProtocolError.

    Arrays and maps are bounded at each level, so that a short frame cannot announce nested arrays that fill
    the memory before their first element is read.
    """
    items_max = min(items_max, len(payload))  # each has a byte at least
    try:
        return msgpack.unpackb(
            payload,
            raw=False,
            use_list=False,
            strict_map_key=True,
            max_array_len=items_max,
            max_map_len=items_max,
            max_ext_len=0,
        )
    except (ValueError, msgpack.exceptions.UnpackException) as error:  # UnicodeDecodeError is a ValueError
        raise errors.ProtocolError(f"invalid or unsupported msgpack data: {error}") from None


def unpack_greeting(payload: memoryview | bytes) -> Any:
    """Decodes msgpack with the tighter size limits for an unauthenticated peer."""
    if len(payload) > PEER_GREETING_BYTES_MAX:
        raise errors.ProtocolError(
            f"the greeting is too large: {len(payload)} bytes, the limit is {PEER_GREETING_BYTES_MAX}"
        )
    return unpack(payload, _GREETING_ITEMS_MAX)


def decode_hello(payload: memoryview) -> PeerHello:
    """Decodes the connecting end's greeting. Raises NotSupported if no protocol version is shared."""
    (link, cluster_id, node_id, incarnation, process), more = _after_magic(payload, 5)
    if link not in (LinkKind.MESSAGES, LinkKind.BULK) or type(link) is not int:
        raise errors.ProtocolError(f"unknown link kind {link!r}")
    if type(cluster_id) is not bytes or len(cluster_id) != CLUSTER_ID_BYTES:
        raise errors.ProtocolError("invalid cluster id")
    _check_numbers((node_id, process))
    _check_incarnation(incarnation)
    # The rest is optional, since older releases send less: addresses, former, level, direction.
    addresses = more[0] if more else ()
    if type(addresses) is not tuple or len(addresses) > PEER_ADDRESSES_MAX:
        raise errors.ProtocolError(f"addresses must be a list of at most {PEER_ADDRESSES_MAX} items")
    if not all(type(address) is str and len(address) <= PEER_ADDRESS_BYTES_MAX for address in addresses):
        raise errors.ProtocolError(
            f"an address must be a string of at most {PEER_ADDRESS_BYTES_MAX} characters"
        )
    former = _check_former(more[1] if len(more) > 1 else ())
    level = _read_level(more[2:])
    direction = Direction(more[3]) if len(more) > 3 and more[3] in tuple(Direction) else Direction.FORWARD
    return PeerHello(
        LinkKind(link), cluster_id, node_id, incarnation, process, addresses, former, level, direction
    )


def _check_version(versions: Any) -> None:
    if type(versions) is not tuple or not all(type(version) is int for version in versions):
        raise errors.ProtocolError("versions must be a list of numbers")
    if VERSION not in versions:
        raise errors.NotSupported(
            f"this node speaks version {VERSION} of the peer protocol, the other one "
            f"{versions}: bring both to the same release of aspenfs"
        )


def decode_welcome(payload: memoryview) -> PeerWelcome:
    value = unpack_greeting(payload)
    if type(value) is not tuple or len(value) < 3:
        raise errors.ProtocolError("malformed reply to the greeting")
    # The fields: version, incarnation, process, and optionally former and level.
    _check_version(value[:1])
    _check_incarnation(value[1])
    _check_numbers(value[2:3])
    former = _check_former(value[3] if len(value) > 3 else ())
    return PeerWelcome(value[1], value[2], former, _read_level(value[4:]))


def decode_authorities_request(payload: bytes) -> None:
    _after_magic(payload, 0)


def _after_magic(payload: bytes | memoryview, count: int) -> tuple[tuple[Any, ...], tuple[Any, ...]]:
    """Checks the magic and versions of a greeting, and returns the next `count` values and the rest.

    Raises NotSupported if no protocol version is shared.
    """
    value = unpack_greeting(payload)
    if type(value) is not tuple or len(value) < 2 + count or value[0] != MAGIC:
        raise errors.ProtocolError("the first frame must be a greeting")
    _check_version(value[1])
    return value[2 : 2 + count], value[2 + count :]


def decode_join(payload: bytes) -> JoinRequest:
    """Decodes a join request. It checks only the types; the caller must validate the values."""
    # The last field, `level`, is optional.
    fields, more = _after_magic(payload, len(JoinRequest._fields) - 1)
    match fields:
        case (bytes(), bytes(), bytes(), bytes(), str(), tuple() as addresses, bool()):
            if all(type(address) is str for address in addresses):
                return JoinRequest(*fields, _read_level(more))  # type: ignore[call-arg]  # eight
    raise errors.ProtocolError("malformed join request")


def read_admitted(value: Any) -> JoinResponse:
    """Builds the answer to a join from decoded msgpack. The caller must verify the certificates."""
    match value:
        case (int() as node, str(), bytes(), tuple() as bundle, tuple() as members):
            if all(type(der) is bytes for der in bundle) and all(map(_is_contact, members)):
                _check_numbers((node,))
                return JoinResponse(*value)
    raise errors.ProtocolError("malformed reply to the join request")


def _is_contact(value: Any) -> bool:
    match value:
        case (int() as node, tuple() as addresses, bytes()):
            return node > 0 and all(type(address) is str for address in addresses)
    return False


def decode_admitted(payload: memoryview) -> JoinResponse:
    value = unpack(payload)
    if type(value) is not tuple or not value:
        raise errors.ProtocolError("malformed reply to the join request")
    _check_version(value[:1])
    return read_admitted(value[1 : 1 + len(JoinResponse._fields)])


def decode_authorities(payload: memoryview) -> tuple[bytes, tuple[bytes, ...]]:
    """Decodes a cluster id and CA certificates (DER), which are not authenticated."""
    match unpack_greeting(payload):
        case (int() as version, bytes() as cluster_id, tuple() as bundle, *_):
            _check_version((version,))
            if all(type(der) is bytes for der in bundle):
                return cluster_id, bundle
    raise errors.ProtocolError("malformed reply to the request for CAs")


def decode_endorsements(payload: memoryview) -> tuple[Any, ...]:
    """Returns the endorsements in an answer about CAs, which `endorsements.follow` must check."""
    match unpack_greeting(payload):
        case (_, _, _, tuple() as endorsements, *_):
            return endorsements
    return ()


def decode_messages(payload: memoryview) -> tuple[Any, ...]:
    """Decodes a MESSAGES frame into raw values, which `from_wire` must validate."""
    value = unpack(payload)
    if type(value) is not tuple:
        raise errors.ProtocolError("messages must be an array")
    return value


def decode_request(payload: memoryview) -> PeerRequest:
    value = unpack(payload)
    if type(value) is not tuple or len(value) != 3:
        raise errors.ProtocolError("a request must have a number, a kind and a body")
    number, kind, body = value
    _check_numbers((number,))
    if type(kind) is not str or not 0 < len(kind) <= _KIND_BYTES_MAX:
        raise errors.ProtocolError("a request must have a kind")
    return PeerRequest(number, kind, body)


def decode_answer(payload: memoryview) -> tuple[int, Any]:
    value = unpack(payload)
    if type(value) is not tuple or len(value) != 2:
        raise errors.ProtocolError("a response must have a number and a body")
    _check_numbers(value[:1])
    return value


def decode_failure(payload: memoryview) -> tuple[int, errors.AspenError]:
    number, body = decode_answer(payload)
    return number, _error(body)


def decode_refusal(payload: memoryview) -> errors.AspenError:
    return _error(unpack_greeting(payload))


def _error(body: Any) -> errors.AspenError:
    if type(body) is not dict:
        raise errors.ProtocolError("an error must be a map")
    return decode_error(body)


def decode_numbers(payload: memoryview, count: int) -> tuple[int, ...]:
    """Decodes the first `count` numbers of a CANCEL, PING or PONG frame."""
    value = unpack_greeting(payload)
    if type(value) is not tuple or len(value) < count:
        raise errors.ProtocolError(f"malformed frame: expected {count} numbers")
    _check_numbers(value[:count])
    return value[:count]


def _check_numbers(values: Iterable[Any]) -> None:
    for value in values:
        if type(value) is not int or not 0 <= value <= _NUMBER_MAX:
            raise errors.ProtocolError(f"invalid number {value!r} in a frame: it must be from 0 to 2^64 - 1")


def _read_level(rest: tuple[Any, ...]) -> int:
    """Returns a peer's feature level from the optional fields of its greeting. Release 0.1.0 sends none."""
    if not rest:
        return levels.FIRST
    if type(rest[0]) is not int or rest[0] < levels.FIRST:
        raise errors.ProtocolError(f"invalid feature level {rest[0]!r}")
    return rest[0]


def _check_former(value: Any) -> tuple[int, ...]:
    if type(value) is not tuple or len(value) > PEER_PREVIOUS_NONCES_MAX:
        raise errors.ProtocolError(
            f"the nonces of earlier starts must be a list of at most {PEER_PREVIOUS_NONCES_MAX} items"
        )
    _check_numbers(value)
    return value


def _check_incarnation(value: Any) -> None:
    if type(value) is not int or not 0 < value <= INCARNATION_MAX:
        raise errors.ProtocolError(f"invalid incarnation {value!r}")
