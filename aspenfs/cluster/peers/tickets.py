"""Join tickets: the text that admits one new node, and the rows in which the cluster records it.

Belongs here: the text, the secret and its hash, the rows and their transactions. Not here: presenting a
ticket (`join.py`) and accepting one (`admission.py`).

The text is `aspen1-` and unpadded base64url of a msgpack array, followed by 4 bytes of its SHA-256 against
typing errors. The array: cluster id, cluster name, addresses of members, SHA-256 of the CA's public key,
secret, expiry (s since the epoch), and `true` if the ticket sets the host up, which earlier releases refuse.
The cluster keeps only a hash of the secret, so a reader of the store or of a backup cannot reconstruct a
ticket:

    c/ticket/<hash, 32 bytes>  ->  msgpack map {expires_ns, created_ns, node, born, key}

`node` is 0 until the ticket is used, then the id of the node that used it. Only that node may repeat its
request, with the same key, if it missed the answer. A row is deleted TICKET_KEPT_S after its expiry.
"""

import hashlib
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple, Protocol

import msgpack

from aspenfs.cluster.peers import addresses as peer_addresses
from aspenfs.cluster.peers.ca import FINGERPRINT_BYTES
from aspenfs.errors import InvalidArgument, TicketMalformed
from aspenfs.formats import pasted_text
from aspenfs.host.state_directory import identity
from aspenfs.limits import PEER_ADDRESSES_MAX, TICKET_KEPT_S, TICKET_TTL_S_MAX, TICKETS_MAX, TXN_OPS_MAX
from aspenfs.seams import Entropy
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Operation,
    Record,
    absent,
    compare_mod_revision,
    delete,
    prefix_end,
    put,
)

PREFIX: Final = b"c/ticket/"
PREFIX_END: Final = prefix_end(PREFIX)
TEXT_PREFIX: Final = "aspen1-"
TEXT_BYTES_MAX: Final = 10_000  # more than any ticket has, with the text around it
SECRET_BYTES: Final = 20  # 160 bits: guessing is hopeless even at the speed of the hash

_NS_PER_S = 1_000_000_000
_ADVICE = "create a new one with `aspen ticket create` on a node of the cluster"


class TicketStore(Protocol):
    """The read methods of the store that tickets need."""

    def get(self, key: bytes) -> Record | None: ...

    def range(self, start: bytes, end: bytes) -> list[tuple[bytes, Record]]: ...


class JoinTicket(NamedTuple):
    cluster_id: bytes
    cluster_name: str
    addresses: tuple[str, ...]  # of members, where the joiner may ask
    fingerprint: bytes  # of the CA that signs for them
    secret: bytes
    expires_s: int  # since the epoch
    sets_up: bool = False  # only informs the joining host: `features/setup/` has the right to the secrets

    def encode(self) -> str:
        fields = tuple(self) if self.sets_up else self[:-1]  # earlier releases refuse the last field
        return pasted_text.encode(TEXT_PREFIX, msgpack.packb(fields))

    @property
    def hash(self) -> bytes:
        return secret_hash(self.cluster_id, self.secret)


def secret_hash(cluster_id: bytes, secret: bytes) -> bytes:
    return hashlib.sha256(b"aspenfs join ticket\0" + cluster_id + secret).digest()


def new(
    cluster_id: bytes,
    cluster_name: str,
    addresses: Sequence[str],
    fingerprint: bytes,
    ttl_s: int,
    now_ns: int,
    entropy: Entropy,
) -> JoinTicket:
    """Makes a ticket with a fresh secret, for `create` to store. Raises InvalidArgument for bad arguments."""
    if not 0 < ttl_s <= TICKET_TTL_S_MAX:
        raise InvalidArgument(
            f"the lifetime of a ticket must be between 1 s and {TICKET_TTL_S_MAX // 86400} days"
        )
    peer_addresses.parse_all(addresses)
    expires_s = now_ns // _NS_PER_S + ttl_s
    secret = entropy.random_bytes(SECRET_BYTES)
    return JoinTicket(cluster_id, cluster_name, tuple(addresses), fingerprint, secret, expires_s)


def decode(text: str) -> JoinTicket:
    """Finds and decodes the ticket in `text`. Raises TicketMalformed.

    It tolerates quotes, the rest of the line that `aspen ticket create` prints, and line breaks inside the
    ticket.
    """
    try:
        packed = pasted_text.find(TEXT_PREFIX, text)
    except ValueError:
        raise TicketMalformed("the join ticket is damaged or cut off: copy all of it again") from None
    if packed is None:
        hint = "; this is a client's line, for `aspen attach`" if "aspenclient" in text else ""
        raise TicketMalformed(f"not a join ticket: it must begin with {TEXT_PREFIX}{hint}")
    return _unpack_ticket(packed)


def _unpack_ticket(packed: bytes) -> JoinTicket:
    try:
        return _validate_fields(msgpack.unpackb(packed, use_list=False, max_array_len=16, max_map_len=0))
    except (ValueError, TypeError, InvalidArgument, msgpack.exceptions.UnpackException) as error:
        raise TicketMalformed(f"not a join ticket of this release ({error}): {_ADVICE}") from None


def _validate_fields(value: Any) -> JoinTicket:
    cluster_id, cluster_name, addresses, fingerprint, secret, expires_s, *more = value
    sets_up = len(more) == 1 and more[0] is True
    checks = (
        _is_bytes(cluster_id, identity.CLUSTER_ID_BYTES),
        type(cluster_name) is str,
        _is_address_list(addresses),
        _is_bytes(fingerprint, FINGERPRINT_BYTES),
        _is_bytes(secret, SECRET_BYTES),
        type(expires_s) is int and 0 < expires_s < 1 << 40,
        sets_up or not more,
    )
    if not all(checks):
        raise ValueError("a field of the ticket is invalid")
    identity.check_name(cluster_name)
    peer_addresses.parse_all(addresses)
    return JoinTicket(cluster_id, cluster_name, addresses, fingerprint, secret, expires_s, sets_up)


def _is_bytes(value: object, size: int) -> bool:
    return type(value) is bytes and len(value) == size


def _is_address_list(value: object) -> bool:
    if type(value) is not tuple or len(value) > PEER_ADDRESSES_MAX:
        return False
    return all(type(address) is str for address in value)


# --- what the cluster knows ---


class TicketRow(NamedTuple):
    """The stored row of a ticket. `node` is 0 until the ticket is used."""

    expires_ns: int
    created_ns: int
    node: int = 0  # that joined with it
    log_id: bytes = b""  # of that node
    key: bytes = b""  # and the fingerprint of its key


_STORED: Final = ("expires_ns", "created_ns", "node", "born", "key")  # the keys of those fields in a row


def key_of(ticket_hash: bytes) -> bytes:
    return PREFIX + ticket_hash


def pack(known: TicketRow) -> bytes:
    packed: bytes = msgpack.packb(dict(zip(_STORED, known, strict=True)))
    return packed


def unpack(value: bytes) -> TicketRow:
    """Decodes a ticket's row, ignoring fields that a later release has added."""
    fields = msgpack.unpackb(value)
    return TicketRow(*(fields[key] for key in _STORED))


def find(store: TicketStore, ticket_hash: bytes) -> tuple[TicketRow, int] | None:
    """Returns a ticket's row and its mod revision, or None."""
    record = store.get(key_of(ticket_hash))
    return (unpack(record.value), record.mod_revision) if record is not None else None


def all_rows(store: TicketStore) -> Iterator[tuple[bytes, TicketRow]]:
    """Yields the hash and row of every ticket."""
    for key, record in store.range(PREFIX, PREFIX_END):
        yield key[len(PREFIX) :], unpack(record.value)


Transaction = tuple[list[Compare], list[Operation]]


def create(store: TicketStore, ticket: JoinTicket, now_ns: int) -> Transaction:
    """Returns the transaction that stores a ticket and deletes long-expired ones.

    Raises InvalidArgument if too many tickets are open.
    """
    outdated = []
    open_tickets = 0
    for ticket_hash, known in all_rows(store):
        if known.expires_ns + TICKET_KEPT_S * _NS_PER_S < now_ns:
            outdated.append(delete(key_of(ticket_hash)))
        elif known.expires_ns > now_ns and not known.node:
            open_tickets += 1
    if open_tickets >= TICKETS_MAX:
        raise InvalidArgument(
            f"too many tickets are open (limit {TICKETS_MAX}): revoke some before you create another one"
        )
    key = key_of(ticket.hash)
    known = TicketRow(ticket.expires_s * _NS_PER_S, now_ns)
    return [absent(key)], [put(key, pack(known)), *outdated[: TXN_OPS_MAX // 2]]


def withdraw(ticket_hash: bytes) -> Operation:
    return delete(key_of(ticket_hash))


def use(
    ticket_hash: bytes, known: TicketRow, mod_revision: int, *, node: int, log_id: bytes, key: bytes
) -> Transaction:
    """Returns the transaction that marks a ticket as used by `node`; it fails if the row has changed."""
    row = key_of(ticket_hash)
    used = known._replace(node=node, log_id=log_id, key=key)
    return [compare_mod_revision(row, EQUAL, mod_revision)], [put(row, pack(used))]
