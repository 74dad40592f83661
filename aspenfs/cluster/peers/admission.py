"""The cluster's side of a join: admits a new node that has a ticket but no certificate yet.

Belongs here: the two requests of a client without a certificate (list the CAs; join), checking its ticket,
forwarding to the leader, signing. Not here: the joining node's side (`join.py`), the text and rows of tickets
(`tickets.py`), adding the member (`AdmissionHost`).

1. Any node receives the ticket's secret, and forwards its *hash* to the leader (`member.join`).
2. The leader checks that the ticket is known, unused and unexpired, that the signing request is valid, and
   that no absent member has the node's address.
3. One transaction marks the ticket as used and writes the member's row. Then the node becomes a learner.
4. The leader signs a certificate for exactly that node; the answer goes back the way the request came.

The answer may get lost after step 3. The ticket's row records which node used it, and only that node gets the
same answer again.
"""

import logging
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

import trio

from aspenfs import errors
from aspenfs.cluster.peers import addresses, ca, frames, tickets
from aspenfs.cluster.peers.address_book import MemberContact
from aspenfs.cluster.peers.ca import NodeName
from aspenfs.cluster.peers.certificate_manager import CertificateManager
from aspenfs.cluster.peers.frames import JoinResponse, PeerFrameType
from aspenfs.cluster.peers.network import PeerNetwork
from aspenfs.errors import InvalidArgument, ProtocolError
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.refusals import outdated
from aspenfs.limits import (
    JOIN_FAILURE_S,
    JOIN_FAILURES_MAX,
    JOINS_MAX,
    MEMBERS_MAX,
    NODE_NAME_BYTES_MAX,
    PROPOSAL_TIMEOUT_MS,
)
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine import levels
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Compare, Operation

log = logging.getLogger(__name__)

JOIN: Final = "member.join"

_ATTEMPTS = 3
_HOSTS_MAX = 1024
_NS_PER_S = 1_000_000_000


class NewMember(NamedTuple):
    """A node that is about to be added as a member."""

    node: int
    name: str
    addresses: tuple[str, ...]
    log_id: bytes
    promote: bool  # becomes a voter when it has caught up
    level: int  # the highest feature level that its release knows


class NamedMember(MemberContact, Protocol):
    @property
    def name(self) -> str: ...


class AdmissionHost(Protocol):
    """The membership operations that admission needs; `MemberManager` implements them."""

    @property
    def leader(self) -> int:
        """The leader's id, or 0 if this node knows none."""

    def table(self) -> Mapping[int, NamedMember]: ...

    async def admit(
        self, newcomer: NewMember, compares: Sequence[Compare], operations: Sequence[Operation]
    ) -> None:
        """Writes the new member's row and `operations` in one transaction, then adds it as a learner.

        Raises Conflict if the row exists or `compares` fail, NotLeader, NoQuorum.
        """

    async def readmit(self, node: int, level: int) -> None:
        """Adds `node`, whose row exists, to the configuration if it is missing there. Only on the leader.

        `level` is the highest feature level that the node now supports.
        """


class JoinCandidate(NamedTuple):
    """A join request as it is forwarded to the leader, with the hash of the ticket's secret."""

    ticket: bytes  # hash of the secret
    request: bytes  # for a certificate, DER
    log_id: bytes
    name: str
    addresses: tuple[str, ...]
    promote: bool
    level: int  # as in `NewMember`


class JoinRateLimiter:
    """Limits failed joins per host: a burst of JOIN_FAILURES_MAX, then one each JOIN_FAILURE_S.

    It remembers a bounded number of hosts.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # Host -> the monotonic time in ns at which all its failures are forgiven. The host whose last failure
        # is the oldest comes first, and is dropped first.
        self._until: OrderedDict[str, int] = OrderedDict()

    def check(self, host: str) -> None:
        """Raises Overloaded if `host` has failed too often and must wait."""
        ahead_s = (self._until.get(host, 0) - self._clock.monotonic_ns()) / _NS_PER_S
        wait_s = ahead_s - (JOIN_FAILURES_MAX - 1) * JOIN_FAILURE_S
        if wait_s > 0:
            raise errors.Overloaded(f"too many invalid tickets from {host}: try again in {wait_s:.0f} s")

    def note(self, host: str) -> None:
        """Counts a failed join of `host`."""
        until = max(self._until.pop(host, 0), self._clock.monotonic_ns())
        self._until[host] = until + JOIN_FAILURE_S * _NS_PER_S
        if len(self._until) > _HOSTS_MAX:
            self._until.popitem(last=False)


class JoinServer:
    """Answers clients without a certificate, and `member.join`. It registers itself with `network`."""

    def __init__(
        self,
        network: PeerNetwork,
        certificates: CertificateManager,
        store: Store,
        cluster: AdmissionHost,
        clock: Clock,
        entropy: Entropy,
    ) -> None:
        self._network = network
        self._certificates = certificates
        self._store = store
        self._cluster = cluster
        self._clock = clock
        self._entropy = entropy
        self._failures = JoinRateLimiter(clock)
        self._under_way = 0
        network.strangers = self.answer
        network.handle(JOIN, self._passed_on)

    # --- clients without a certificate ---

    async def answer(self, kind: int, payload: bytes, host: str) -> bytes:
        """Returns the frame that answers a client without a certificate, or raises an AspenError."""
        if kind == PeerFrameType.AUTHORITIES:
            frames.decode_authorities_request(payload)
            cluster_id = self._network.credentials.name.cluster_id
            bundle = map(ca.der, self._certificates.bundle)
            return frames.encode_authorities(cluster_id, bundle, *self._certificates.endorsements())
        if kind != PeerFrameType.JOIN:
            raise ProtocolError("a certificate of this cluster, or a ticket, is required")
        self._failures.check(host)
        if self._under_way >= JOINS_MAX:
            raise errors.Overloaded(
                f"too many nodes are already joining (limit {JOINS_MAX}): try again later"
            )
        self._under_way += 1
        try:
            admitted = await self._admit(self._candidate(payload))
        except errors.TicketUnknown, errors.TicketUsed, ProtocolError:
            self._failures.note(host)
            raise
        finally:
            self._under_way -= 1
        return frames.encode_admitted(admitted)

    def _candidate(self, payload: bytes) -> JoinCandidate:
        join = frames.decode_join(payload)
        if join.cluster_id != self._network.credentials.name.cluster_id:
            raise errors.ForeignCluster(
                "the ticket is for a different cluster than this node's: correct the address, or use a "
                "ticket of this cluster"
            )
        ticket = tickets.secret_hash(join.cluster_id, join.secret)
        return _validate_candidate(JoinCandidate(ticket, *join[2:]))

    async def _admit(self, candidate: JoinCandidate) -> JoinResponse:
        """Admits a candidate on this node if it leads, else through the leader. Raises NoQuorum."""
        for attempt in range(_ATTEMPTS):
            if attempt:
                await trio.sleep(PROPOSAL_TIMEOUT_MS / 1000 / 10)
            leader = self._cluster.leader
            try:
                if leader == self._network.node_id:
                    return await self._admit_here(candidate)
                if leader:
                    return await self._forward(leader, candidate)
            except (errors.NotLeader, errors.PeerUnreachable) as error:
                log.info("join: name=%s not yet: %s", candidate.name, error)
        raise errors.NoQuorum(
            "the cluster currently has no leader: try again; `aspen status` on a member shows which members "
            "are unreachable"
        )

    async def _forward(self, leader: int, candidate: JoinCandidate) -> JoinResponse:
        answer = await self._network.request(leader, JOIN, candidate, timeout_s=PROPOSAL_TIMEOUT_MS / 1000)
        return frames.read_admitted(answer)

    # --- the leader ---

    async def _passed_on(self, peer: int, body: Any) -> JoinResponse:
        """Answers `member.join`: admits a candidate that another node has forwarded."""
        match body:
            case (bytes(), bytes(), bytes(), str(), tuple() as places, bool(), int()):
                if all(type(place) is str for place in places):
                    return await self._admit_here(_validate_candidate(JoinCandidate(*body)))
        raise InvalidArgument("malformed join request")

    async def _admit_here(self, candidate: JoinCandidate) -> JoinResponse:
        if self._cluster.leader != self._network.node_id:
            raise errors.NotLeader(leader=self._cluster.leader)
        public_key = ca.check_request(candidate.request)
        own_name = self._network.credentials.name
        self._certificates.check_signs()  # before anything is changed
        await self._store.barrier()
        retry = Retry(
            "another node has used the ticket: create a new one with `aspen ticket create`", _ATTEMPTS
        )
        while retry.attempt():
            try:
                node = await self._member_for(candidate, ca.key_fingerprint(public_key))
                break
            except errors.Conflict:  # the ticket, or the id, was taken meanwhile: look again
                continue
        certificate = self._certificates.sign(
            public_key, NodeName(own_name.cluster_id, node, candidate.log_id)
        )
        log.info("join: node=%d name=%s admitted", node, candidate.name)
        return JoinResponse(
            node,
            self._cluster_name(),
            ca.der(certificate),
            tuple(ca.der(authority) for authority in self._certificates.bundle),
            self._bootstrap_peers(),
        )

    async def _member_for(self, candidate: JoinCandidate, key: bytes) -> int:
        """Redeems the candidate's ticket, adds the candidate as a member, and returns its id.

        `key` is the fingerprint of its public key. After Conflict, the caller tries again.
        """
        ticket_row = tickets.find(self._store, candidate.ticket)
        if ticket_row is None:
            raise errors.TicketUnknown(
                "unknown ticket: it was revoked, or expired long ago; create a new one with `aspen ticket "
                "create`"
            )
        ticket, mod_revision = ticket_row
        self._check_level(candidate)
        if ticket.node:
            # The ticket was used. If this same node used it, its answer was lost, and it gets another.
            if (ticket.log_id, ticket.key) != (candidate.log_id, key):
                raise errors.TicketUsed(
                    f"node {ticket.node} has already joined with this ticket; each node needs its own: "
                    "create one with `aspen ticket create`"
                )
            await self._cluster.readmit(ticket.node, candidate.level)
            return ticket.node
        if ticket.expires_ns <= self._clock.time_ns():
            raise errors.TicketExpired("the ticket has expired; create a new one with `aspen ticket create`")
        if any(map(addresses.is_iroh, candidate.addresses)):
            await self._store.require_level(levels.IROH)
        self._check_addresses(candidate)
        node = self._free_id()
        compares, operations = tickets.use(
            candidate.ticket, ticket, mod_revision, node=node, log_id=candidate.log_id, key=key
        )
        newcomer = NewMember(
            node, candidate.name, candidate.addresses, candidate.log_id, candidate.promote, candidate.level
        )
        await self._cluster.admit(newcomer, compares, operations)
        return node

    def _check_level(self, candidate: JoinCandidate) -> None:
        if candidate.level < self._store.level:
            raise outdated(candidate.name, candidate.level, self._store.level)

    def _check_addresses(self, candidate: JoinCandidate) -> None:
        """Raises InvalidArgument if an unreachable member has one of the candidate's addresses.

        The candidate is then that member's reinstalled host, and the member would go on counting as a voter.
        A member that is connected is another host, as two behind different NATs may have one address.
        """
        running = {self._network.node_id, *self._network.connected()}
        # Only host and port are compared, since a reinstalled host has a new key for Iroh.
        places = {address[:2] for address in addresses.parse_all(candidate.addresses)}
        for node, member in self._cluster.table().items():
            clashing = [address for address in member.addresses if addresses.parse(address)[:2] in places]
            if clashing and member.state != "removed" and node not in running:
                raise InvalidArgument(
                    f"{clashing[0]} is the address of the member {member.name}, which is unreachable. If "
                    f"this host takes its place, run `aspen member remove {node}` on a member, and join "
                    "again with the same ticket; otherwise choose another port with --listen"
                )

    def _free_id(self) -> int:
        """Returns a random unused node id of 63 bits. Raises InvalidArgument if the cluster is full."""
        table = self._cluster.table()
        if sum(member.state != "removed" for member in table.values()) >= MEMBERS_MAX:
            raise InvalidArgument(
                f"the cluster already has {MEMBERS_MAX} members, which is the limit: remove one first with "
                "`aspen member remove`"
            )
        while True:
            node = int.from_bytes(self._entropy.random_bytes(8), "big") >> 1
            if node > 1 and node not in table:
                return node

    def _bootstrap_peers(self) -> tuple[tuple[int, tuple[str, ...], bytes], ...]:
        return tuple(
            (node, tuple(member.addresses), member.log_id)
            for node, member in sorted(self._cluster.table().items())
            if member.state != "removed"
        )

    def _cluster_name(self) -> str:
        here = identity.read(self._network.credentials.directory)
        assert here is not None
        return here.name


def check_node_name(name: str) -> None:
    """Raises InvalidArgument if `name` is not a valid node name."""
    has_valid_length = 0 < len(name.encode()) <= NODE_NAME_BYTES_MAX
    has_separator = any(separator in name for separator in "/ ,")
    if not has_valid_length or not name.isprintable() or has_separator:
        raise InvalidArgument(
            f"node name {name!r} must have 1 to {NODE_NAME_BYTES_MAX} bytes, without slashes, commas or "
            "spaces"
        )


def _validate_candidate(candidate: JoinCandidate) -> JoinCandidate:
    check_node_name(candidate.name)
    addresses.parse_all(candidate.addresses)
    if len(candidate.log_id) != identity.LOG_ID_BYTES:
        raise InvalidArgument(f"invalid log id: it must be {identity.LOG_ID_BYTES} bytes long")
    return candidate
