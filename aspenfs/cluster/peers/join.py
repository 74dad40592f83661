"""The new node's side of a join: turns a ticket and an empty state directory into a member.

Not here: the cluster's side (`admission.py`), the output of `aspen join`, starting the node. After a crash at
any step the same call continues with the same key and log id, and the cluster recognises the node.

1. Create `node.key` and `wal/born`, unless they exist.
2. Request the CAs from an address of the ticket, over unauthenticated TLS. One must have the ticket's
   fingerprint, or another cluster is listening. No secret has been sent so far.
3. Connect again, trusting only that CA, and send the secret with a signing request.
4. Check the answer, and write `ca.crt`, `node.crt`, and last `cluster.json`, which makes this a node.
"""

from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import trio
from cryptography import x509

from aspenfs import errors
from aspenfs.cluster.peers import addresses, ca, credentials, frames
from aspenfs.cluster.peers.addresses import PeerAddress
from aspenfs.cluster.peers.admission import check_node_name
from aspenfs.cluster.peers.ca import NodeName
from aspenfs.cluster.peers.frames import JoinRequest, JoinResponse, PeerFrameType
from aspenfs.cluster.peers.tickets import JoinTicket
from aspenfs.cluster.peers.tls_stream import Broken, TlsStream
from aspenfs.errors import AspenError, InvalidArgument, PeerRefused, PeerUnreachable, ProtocolError
from aspenfs.host import presence
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.identity import NodeIdentity
from aspenfs.limits import (
    PEER_FRAME_BYTES_MAX,
    PEER_GREETING_BYTES_MAX,
    PEER_HANDSHAKE_S,
    PROPOSAL_TIMEOUT_MS,
)
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine import levels

_NS_PER_S = 1_000_000_000
_HERE = "this host"
_ONLY_HERE = (
    " (the ticket has only loopback addresses, which lead to this host: if the cluster is on another host, "
    "give it a network address and create a new ticket)"
)
# After these errors no further address is tried, since every member would answer the same.
_FINAL = (
    errors.TicketExpired, errors.TicketUsed, errors.TicketUnknown, InvalidArgument, errors.NotSupported,
    errors.UpgradeNeeded,
)  # fmt: skip


class BootstrapPeer(NamedTuple):
    """A member to contact until the members' rows have arrived; implements `MemberContact`."""

    addresses: tuple[str, ...]
    log_id: bytes
    state: str = "member"

    @property
    def topology(self) -> int:
        """Always 0, so that addresses from the member's own greeting take precedence."""
        return 0


class JoinResult(NamedTuple):
    identity: NodeIdentity
    members: dict[int, BootstrapPeer]  # by node id, at the time of the join; includes this node


async def join(
    ticket: JoinTicket,
    directory: Path,
    name: str,
    own_addresses: Sequence[str],
    clock: Clock,
    entropy: Entropy,
    *,
    promote: bool = True,
    save: Callable[[dict[int, BootstrapPeer]], None] = lambda members: None,
) -> JoinResult:
    """Joins the ticket's cluster as a learner. With `promote` it becomes a voter once it has caught up.

    The caller holds the directory's lock. Raises AlreadyExists if the directory belongs to a node;
    TicketExpired, TicketUsed, TicketUnknown, ForeignCluster; or PeerUnreachable with the failure of each
    address. `save` writes all else that the node needs to start, before the directory counts as a node.
    """
    check_node_name(name)
    addresses.parse_all(own_addresses)
    addresses.require_extra(ticket.addresses)
    if ticket.expires_s * _NS_PER_S <= clock.time_ns():
        raise errors.TicketExpired(
            "the ticket has expired (or the clock of this host is wrong): create a new one with `aspen "
            "ticket create`"
        )
    log_id, key = await trio.to_thread.run_sync(_prepare, directory, entropy)
    request = ca.request(key, name)
    wish = JoinRequest(
        ticket.cluster_id, ticket.secret, request, log_id, name, tuple(own_addresses), promote, levels.KNOWN
    )
    admitted, bundle = await _try_addresses(ticket, wish, clock)
    return await trio.to_thread.run_sync(
        _install_identity, directory, ticket, admitted, log_id, bundle, clock, save
    )


def _prepare(directory: Path, entropy: Entropy) -> tuple[bytes, bytes]:
    """Returns the new node's log id and key (PEM), and creates them unless an earlier attempt has."""
    if identity.read(directory) is not None or presence.exists(directory / "state"):
        raise errors.AlreadyExists(f"{directory} already belongs to a node: choose another state directory")
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    log_id = identity.create_log_id(directory, entropy)
    return log_id, ca.keys_pem([credentials.make_node_key(directory)])


async def _try_addresses(
    ticket: JoinTicket, wish: JoinRequest, clock: Clock
) -> tuple[JoinResponse, list[x509.Certificate]]:
    """Sends the join request to the ticket's addresses in turn. Returns the first answer and its CAs."""
    failures: list[AspenError] = []
    for text in ticket.addresses:
        address = addresses.parse(text)
        try:
            authority = await _fetch_authority(address, ticket)
            admitted = await _request_admission(address, ticket, authority, wish, clock)
            return admitted, ca.load_certificates(admitted.bundle)
        except _FINAL:
            raise
        except AspenError as error:
            failures.append(error)
    # An error that a node sent is more useful than a failure to connect.
    for failure in failures:
        if not isinstance(failure, PeerUnreachable):
            raise failure
    causes = "; ".join(str(error) for error in failures)
    if len(failures) > 1:
        causes = f"cannot join through any address in the ticket: {causes}"
    if all(addresses.parse(text).is_loopback for text in ticket.addresses):
        causes += _ONLY_HERE
    raise PeerUnreachable(causes)


async def _fetch_authority(address: PeerAddress, ticket: JoinTicket) -> x509.Certificate:
    """Fetches the ticket's CA certificate from `address`. Raises ForeignCluster if it has another CA."""

    async def ask(stream: TlsStream) -> tuple[bytes, tuple[bytes, ...]]:
        payload = await _answer(
            stream, frames.encode_authorities_request(), PeerFrameType.AUTHORITIES, PEER_GREETING_BYTES_MAX
        )
        return frames.decode_authorities(payload)

    _, bundle = await _exchange_over_tls(address, [], ask, PEER_HANDSHAKE_S)
    for certificate in ca.load_certificates(bundle):
        if ca.fingerprint(certificate) == ticket.fingerprint:
            return certificate
    raise errors.ForeignCluster(
        f"{address}: the server does not have the ticket's CA: it belongs to a cluster other than "
        f"{ticket.cluster_name!r}, or the CA has been rotated; create a new ticket with `aspen ticket "
        "create`"
    )


async def _request_admission(
    address: PeerAddress, ticket: JoinTicket, authority: x509.Certificate, wish: JoinRequest, clock: Clock
) -> JoinResponse:
    """Sends the join request with the ticket's secret, once the server has proved to be of its cluster."""

    async def ask(stream: TlsStream) -> JoinResponse:
        certificate = stream.peer_certificate(clock.time_ns(), _HERE)
        name = ca.name_of(certificate) if certificate is not None else None
        if name is None or name.cluster_id != ticket.cluster_id:
            raise errors.ForeignCluster(f"{address}: the server is not a node of the ticket's cluster")
        payload = await _answer(
            stream, frames.encode_join(wish), PeerFrameType.ADMITTED, PEER_FRAME_BYTES_MAX
        )
        return frames.decode_admitted(payload)

    return await _exchange_over_tls(
        address, [authority], ask, PEER_HANDSHAKE_S + 2 * PROPOSAL_TIMEOUT_MS / 1000
    )


async def _exchange_over_tls[T](
    address: PeerAddress,
    bundle: Sequence[x509.Certificate],
    ask: Callable[[TlsStream], Awaitable[T]],
    timeout_s: float,
) -> T:
    """Connects over TLS and returns the result of `ask(stream)`. An empty `bundle` accepts any server."""
    sock = await addresses.connect(address)
    stream = TlsStream(sock, credentials.client_context(bundle), server=False)
    try:
        with trio.move_on_after(timeout_s):
            await stream.handshake()
            return await ask(stream)
    except Broken as error:
        raise PeerUnreachable(f"{address}: {error}") from None
    finally:
        stream.close()
    raise PeerUnreachable(f"{address}: no answer within {timeout_s:g} s")


async def _answer(stream: TlsStream, frame: bytes, wanted: PeerFrameType, bytes_max: int) -> memoryview:
    """Sends `frame`, and returns the payload of the answer of type `wanted`. Raises a refusal as an error."""
    await stream.send([frame])
    received = await stream.receive(bytes_max)
    kind, payload = frames.split(received[0])
    if kind == PeerFrameType.REFUSED:
        refusal = frames.decode_refusal(payload)
        if isinstance(refusal, errors.ClusterError | InvalidArgument | errors.NotSupported):
            raise refusal
        raise PeerRefused(str(refusal))
    if kind != wanted:
        raise ProtocolError(f"unexpected frame of type {kind}")
    return payload


def _install_identity(
    directory: Path,
    ticket: JoinTicket,
    admitted: JoinResponse,
    log_id: bytes,
    bundle: Sequence[x509.Certificate],
    clock: Clock,
    save: Callable[[dict[int, BootstrapPeer]], None],
) -> JoinResult:
    """Checks the certificate that came, and writes the files that make the directory a node (step 4)."""
    (certificate,) = ca.load_certificates([admitted.certificate])
    ca.check_time(certificate, clock.time_ns(), _HERE)  # the leader's clock may be years behind
    if ca.name_of(certificate) != NodeName(ticket.cluster_id, admitted.node, log_id):
        raise ProtocolError("the received certificate is not for this node")
    credentials.install(directory, certificate, bundle)
    here = NodeIdentity(ticket.cluster_id, admitted.cluster_name, admitted.node)
    members = {node: BootstrapPeer(places, peer_log_id) for node, places, peer_log_id in admitted.members}
    save(members)
    identity.write(directory, here)
    return JoinResult(here, members)
