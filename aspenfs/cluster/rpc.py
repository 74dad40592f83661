"""The control socket's methods for the cluster: tickets, members, leadership and the CA.

Belongs here: checking parameters and building results. Not here: connections and access
(`control/server.py`), managing members (`members/manager.py`), printing.

    ticket.create
        params  ttl_s; seed: 20 or more random bytes, with which a repetition gets the same ticket; listen,
                advertise: of a node without a network, "" and [] to choose them
        result  {ticket, id, expires_ns, began: it listens only now, listen, advertise}
    ticket.list
        items   {id, created_ns, expires_ns, state: open|used|expired, node: that used it, or 0}
        result  {count}
    ticket.revoke
        params  ticket: its id, the beginning of it, or the ticket
        result  {id}; error NotFound
    member.list
        params  removed: include removed ones
        result  {members: [{id, name, role, state, lag, topology, addresses, since_ns, cause, code, refused,
                release}]}
    member.change
        params  act: promote|demote|remove, member: id or name; force: demote or remove without waiting for
                the member, and even if the other voters lack files
        result  {node, name, role, warnings: of members that cannot reach each other, of voters that lack
                files, or of lost duties}
    member.check
        result  {incomplete: [{name, cause}]}: the voters that do not confirm that they have all files
    member.find
        params  addresses: where members may be, for 60 s
        result  {found, missing: names}; when none is missing, after 10 s at the latest
    leader.transfer
        params  member: id or name, or "" for the voter that lags least
        result  {node, name, warnings}
    ca.rotate, ca.overlap
        params  none; overlap_s
        items   a line of text about the progress
        result  {expires_ns: of this node's certificate}

Requests about tickets, members, leadership and the CA can go to any node, which forwards them to the leader
if necessary; `ca.rotate` needs a voter. In `member.list`, `role` is leader, voter, learner or none. `state`
is here (the answering node), connected, unreachable (with `since_ns` and `cause`) or removed. `lag` is the
number of entries behind the leader, nil if unknown. If one of the two nodes refuses the other, `code` is the
reason and `refused` the refused node.
"""

import hashlib
import logging
from collections.abc import Mapping
from functools import partial
from typing import Any, Final, Protocol

import trio

from aspenfs import errors
from aspenfs.cluster.consensus.replication_lag import ReplicationLag
from aspenfs.cluster.members.manager import Act, Member, MemberManager
from aspenfs.cluster.members.overview import member_rows, name_of
from aspenfs.cluster.members.reach import describe_apart
from aspenfs.cluster.members.reports import MemberReports
from aspenfs.cluster.peers import addresses, tickets
from aspenfs.cluster.peers import settings as peer_settings
from aspenfs.cluster.peers.certificate_manager import CertificateManager
from aspenfs.cluster.peers.network import PeerNetwork
from aspenfs.cluster.peers.settings import PeerSettings
from aspenfs.cluster.peers.tickets import TicketRow
from aspenfs.control.command import Call, Command
from aspenfs.errors import AspenError, InvalidArgument, NotSupported
from aspenfs.host.state_directory.identity import NodeIdentity
from aspenfs.limits import CA_CERTIFICATE_S, PEER_ADDRESSES_MAX, PEER_SEEK_ADDRESSES_MAX
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine.clocks.cluster_time import agreed_clock
from aspenfs.state_machine.store import Store

log = logging.getLogger(__name__)

TICKET_ID_BYTES: Final = 5  # of its hash: ten digits to type
_NS_PER_S: Final = 1_000_000_000
_FIND_S: Final = 10.0  # for members to connect from where they are
_HAS_ADDRESSES: Final = (
    f"this node already has addresses: change them in {peer_settings.FILE_NAME} of the state directory, or "
    "with the mount options listen= and advertise=, and mount again"
)
_ACTS: Final[Mapping[str, Act]] = {"promote": "promote", "demote": "demote", "remove": "remove"}
# The answering node may apply a change later than the leader, and a demoted leader still leads for a moment.
_ROLE_AFTER: Final = {"promote": "voter", "demote": "learner", "remove": "none"}


class PeerServicePort(Protocol):
    """The parts of `PeerService` that the methods use. Its properties are None until there is a network."""

    @property
    def settings(self) -> PeerSettings | None: ...

    @property
    def network(self) -> PeerNetwork | None: ...

    @property
    def certificates(self) -> CertificateManager | None: ...

    async def begin(self, settings: PeerSettings) -> None:
        """Starts the network: makes a CA and certificate if needed, listens, and saves the settings.

        Raises Busy or InvalidArgument if it cannot listen.
        """


class ClusterControl:
    """The handlers of the cluster's control methods; see `docs/dev/design/control-socket.md`."""

    def __init__(
        self,
        *,
        node: NodeIdentity,
        store: Store,
        members: MemberManager,
        lags: ReplicationLag,
        peering: PeerServicePort,
        reports: MemberReports,
        clock: Clock,
        entropy: Entropy,
    ) -> None:
        self._node = node
        self._store = store
        self._members = members
        self._lags = lags
        self._reports = reports
        self._peering = peering
        self._clock = clock
        self._entropy = entropy

    @property
    def commands(self) -> dict[str, Command]:
        return {
            "ticket.create": Command(self.ticket_create, audited=True),
            "ticket.list": Command(self.ticket_list),
            "ticket.revoke": Command(self.ticket_revoke, audited=True),
            "member.list": Command(self.member_list),
            "member.change": Command(self.member_change, audited=True),
            "member.check": Command(self.member_check),
            "member.find": Command(self.member_find, audited=True),
            "leader.transfer": Command(self.leader_transfer, drained=True, audited=True),
            "ca.rotate": Command(self.ca_rotate, audited=True),
            # A daemon that would ignore `overlap_s` refuses this name.
            "ca.overlap": Command(self.ca_rotate, audited=True),
        }

    # --- tickets ---

    async def ticket_create(self, call: Call) -> dict[str, Any]:
        """Creates a join ticket valid for `ttl_s`, and returns it with this node's addresses.

        A node without a network starts one first, with the parameters `listen` and `advertise`; `began`
        reports that. A request with the `seed` of an earlier one gets the same ticket.
        """
        ttl_s = call.params.get("ttl_s")
        if type(ttl_s) is not int:
            raise InvalidArgument("ttl_s must be a number")
        seed = call.params.get("seed") or self._entropy.random_bytes(tickets.SECRET_BYTES)
        if type(seed) is not bytes or len(seed) < tickets.SECRET_BYTES:
            raise InvalidArgument(f"seed must be at least {tickets.SECRET_BYTES} random bytes")
        secret = hashlib.sha256(seed).digest()[: tickets.SECRET_BYTES]
        ticket_hash = tickets.secret_hash(self._node.cluster_id, secret)
        # The first request has started the network, so the addresses of a repetition would be refused.
        is_repeated = tickets.find(self._store, ticket_hash) is not None
        began = await self._begin({} if is_repeated else call.params)
        certificates = self._peering.certificates
        settings = self._peering.settings
        assert certificates is not None
        assert settings is not None
        await self._store.barrier()
        now_ns = agreed_clock(self._clock).time_ns()
        ticket = tickets.new(
            self._node.cluster_id,
            self._node.name,
            self._addresses(),
            certificates.signing_fingerprint,
            ttl_s,
            now_ns,
            self._entropy,
        )._replace(secret=secret)
        while (stored := tickets.find(self._store, ticket_hash)) is None:
            await self._store.txn(*tickets.create(self._store, ticket, now_ns))
            log.info("ticket=%s created ttl_s=%d", ticket_id(ticket_hash), ttl_s)
        row, revision = stored
        await self._store.committed(revision)
        ticket = ticket._replace(expires_s=row.expires_ns // _NS_PER_S)
        return {
            "ticket": ticket.encode(),
            "id": ticket_id(ticket.hash),
            "expires_ns": ticket.expires_s * _NS_PER_S,
            "began": began,
            "listen": settings.listen,
            "advertise": list(settings.advertise),
        }

    async def _begin(self, params: Mapping[str, Any]) -> bool:
        """Starts this node's network if it has none. Returns whether it did."""
        listen = params.get("listen") or ""
        advertise = params.get("advertise") or ()
        if type(listen) is not str or not all(type(text) is str for text in advertise):
            raise InvalidArgument("listen must be an address, and advertise a list of addresses")
        if self._peering.network is not None:
            if listen or advertise:
                raise InvalidArgument(_HAS_ADDRESSES)
            return False
        await self._peering.begin(peer_settings.decide("", listen, advertise))
        return True

    def _addresses(self) -> list[str]:
        """Returns the addresses for a ticket: this node's first, then one of each other voter."""
        own_row = self._members.table().get(self._node.node_id)
        settings = self._peering.settings
        assert settings is not None
        own_addresses = own_row.addresses if own_row is not None else ()
        contacts = list(own_addresses or settings.advertise)
        for node, member in sorted(self._members.table().items()):
            if node != self._node.node_id and self._members.role(node) in ("voter", "leader"):
                contacts += member.addresses[:1]
        return list(dict.fromkeys(contacts))[:PEER_ADDRESSES_MAX]

    async def ticket_list(self, call: Call) -> dict[str, Any]:
        """Sends an item {id, created_ns, expires_ns, state, node} for each ticket, the newest first."""
        await self._store.barrier()
        known = sorted(tickets.all_rows(self._store), key=lambda item: -item[1].created_ns)
        for ticket_hash, ticket in known:
            await call.item(
                {
                    "id": ticket_id(ticket_hash),
                    "created_ns": ticket.created_ns,
                    "expires_ns": ticket.expires_ns,
                    "node": ticket.node,
                    "state": self._state(ticket),
                }
            )
        return {"count": len(known)}

    def _state(self, ticket: TicketRow) -> str:
        if ticket.node:
            return "used"
        return "open" if ticket.expires_ns > self._clock.time_ns() else "expired"

    async def ticket_revoke(self, call: Call) -> dict[str, Any]:
        """Deletes the ticket whose id or text is the parameter `ticket`. Returns {id}, or raises NotFound."""
        text = call.params.get("ticket")
        if type(text) is not str or not text:
            raise InvalidArgument("ticket must be an id or a ticket")
        await self._store.barrier()
        ticket_hash = self._known_hash(text)
        done = await self._store.txn([], [tickets.withdraw(ticket_hash)])
        await self._store.committed(done.revision)
        log.info("ticket=%s revoked", ticket_id(ticket_hash))
        return {"id": ticket_id(ticket_hash)}

    def _known_hash(self, text: str) -> bytes:
        """Returns the hash of the stored ticket that `text` is, or whose id begins with `text`."""
        text = text.strip()
        if tickets.TEXT_PREFIX in text:
            wanted = tickets.decode(text).hash
            matches = [wanted] if tickets.find(self._store, wanted) is not None else []
        else:
            known = (ticket_hash for ticket_hash, _ in tickets.all_rows(self._store))
            matches = [candidate for candidate in known if candidate.hex().startswith(text.lower())]
        if len(matches) != 1:
            raise errors.NotFound(
                f"{'several tickets are' if matches else 'no ticket is'} called {text[:20]}: `aspen ticket "
                "list` shows the tickets"
            )
        return matches[0]

    # --- members ---

    async def member_list(self, call: Call) -> dict[str, Any]:
        """Returns {members} as `member_rows` has them; removed ones only with the parameter `removed`."""
        removed = bool(call.params.get("removed"))
        rows = member_rows(
            self._members,
            self._lags,
            self._peering.network,
            self._node.node_id,
            self._reports.causes(self._node.node_id),
            self._reports.releases(self._node.node_id),
        )
        return {"members": [row for row in rows if removed or row["state"] != "removed"]}

    async def member_change(self, call: Call) -> dict[str, Any]:
        """Promotes, demotes or removes (`act`) the `member` with that id or name.

        Returns {node, name, role, warnings}.
        """
        act = _ACTS.get(call.params.get("act", ""))
        word = call.params.get("member")
        if act is None or type(word) is not str:
            raise InvalidArgument("act must be promote, demote or remove, and member must be an id or a name")
        force = call.params.get("force", False)
        if type(force) is not bool or (force and act == "promote"):
            raise InvalidArgument("force must be true or false, and applies only to demote and remove")
        member = self._find(word)
        sources = self._members.removal_warnings if act == "remove" else ()
        warnings = [warning for source in sources for warning in source(member.node)]
        warnings += await self._members.change(act, member.node, force)
        log.info("node=%d name=%s force=%s: %s", member.node, member.name, force, act)
        if act == "promote":
            warnings = self._warnings(member.node, self._members.leader)
        return {"node": member.node, "name": member.name, "role": _ROLE_AFTER[act], "warnings": warnings}

    async def member_check(self, call: Call) -> dict[str, Any]:
        """Queries each voter, and returns {incomplete}: those that do not confirm having all files."""
        incomplete = await self._members.incomplete(self._members.configuration.voters)
        return {"incomplete": [{"name": member.name, "cause": member.cause} for member in incomplete]}

    def _warnings(self, voter: int, leader: int) -> list[str]:
        """Returns what it costs that `voter` cannot reach other members while `leader` leads."""
        pairs = self._reports.reach(self._node.node_id).apart()
        name = partial(name_of, self._members)
        voters = [*{voter, *self._members.configuration.voters}]
        warnings = []
        for pair in pairs:
            if voter in pair:
                cause_and_advice, _ = describe_apart(pair, pairs, voters, leader, name)
                warnings.append("; ".join(cause_and_advice))
        return warnings

    async def member_find(self, call: Call) -> dict[str, Any]:
        """Looks for disconnected members at `addresses`, until none is missing or ten seconds have passed.

        Returns {found, missing}, both lists of names.
        """
        texts: Any = call.params.get("addresses")
        network = self._peering.network
        if type(texts) not in (list, tuple) or not all(type(text) is str for text in texts):
            raise InvalidArgument("addresses must be a list of strings")
        if not 0 < len(texts) <= PEER_SEEK_ADDRESSES_MAX:
            raise InvalidArgument(f"expected 1 to {PEER_SEEK_ADDRESSES_MAX} addresses, not {len(texts)}")
        if network is None:
            raise NotSupported("cannot look for other members: this node has no cluster network")
        before = network.connected()
        network.seek([addresses.parse(text) for text in texts])
        with trio.move_on_after(_FIND_S):
            while self._missing(network):  # noqa: ASYNC110 – what connects has no event for this
                await trio.sleep(0.1)
        name = partial(name_of, self._members)
        return {
            "found": [name(node) for node in sorted(network.connected() - before)],
            "missing": [name(node) for node in sorted(self._missing(network))],
        }

    def _missing(self, network: PeerNetwork) -> set[int]:
        members = {node for node, member in self._members.table().items() if member.state != "removed"}
        return members - network.connected() - {self._node.node_id}

    def _find(self, word: str) -> Member:
        member = self._members.find(word)
        if member.state == "removed":
            raise InvalidArgument(f"node {member.node} ({member.name}) was removed, and cannot rejoin")
        return member

    async def leader_transfer(self, call: Call) -> dict[str, Any]:
        """Transfers leadership to `member`: an id, a name, or "" for the voter that lags least.

        Returns {node, name, warnings}.
        """
        word = call.params.get("member")
        if type(word) is not str:
            raise InvalidArgument("member must be an id or a name")
        node = self._find(word).node if word else self._best_follower()
        await self._members.change("lead", node)
        return {"node": node, "name": name_of(self._members, node), "warnings": self._warnings(node, node)}

    def _best_follower(self) -> int:
        """Returns the follower that misses the fewest members, and then lags least. Raises Busy if none."""
        configuration = self._members.configuration
        followers = [node for node in configuration.voters if self._members.role(node) != "leader"]
        lags = {node: lag for node in followers if (lag := self._lags.of(node)) is not None}
        if not lags:
            raise errors.Busy(
                "no other voter can become the leader now: `aspen member list` shows the voters"
            )
        return min(lags, key=lambda node: (len(self._warnings(node, node)), lags[node], node))

    # --- certificates ---

    async def ca_rotate(self, call: Call) -> dict[str, Any]:
        """Rotates the cluster's CA, and sends progress lines as items. A repeated call resumes a rotation."""
        certificates = self._peering.certificates
        if certificates is None:
            raise NotSupported("this cluster has no CA yet: `aspen ticket create` creates it")
        overlap_s = call.params.get("overlap_s", 0)
        if type(overlap_s) is not int or not 0 <= overlap_s <= CA_CERTIFICATE_S:
            raise InvalidArgument("overlap_s must be a number of seconds, and at most 20 years")
        outbox, lines = trio.open_memory_channel[str](64)
        failure: AspenError | None = None

        async def rotate() -> None:
            nonlocal failure
            with outbox:
                try:
                    await certificates.rotate(outbox.send_nowait, overlap_s)
                except AspenError as error:
                    failure = error

        async with trio.open_nursery() as nursery:
            nursery.start_soon(rotate)
            async for line in lines:
                await call.item(line)
        if failure is not None:
            raise failure
        return {"expires_ns": certificates.expires_ns}


def ticket_id(ticket_hash: bytes) -> str:
    return ticket_hash[:TICKET_ID_BYTES].hex()
