"""Starts and wires this node's peer networking: links, certificates and admission.

A node may get its network while it runs. Not here: the parts themselves (`cluster/peers/network.py` and its
folder), the members (`manager.py`), the addresses to listen on (`cluster/peers/settings.py`).
"""

import functools
import logging
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence, Set
from pathlib import Path
from typing import Any

import trio
from cryptography import x509

from aspenfs import errors
from aspenfs.cluster.consensus.replication_lag import KIND as LAGS
from aspenfs.cluster.consensus.replication_lag import ReplicationLag
from aspenfs.cluster.members.manager import CHANGE, MemberManager
from aspenfs.cluster.peers import addresses, ca, contacts, credentials
from aspenfs.cluster.peers import settings as peer_settings
from aspenfs.cluster.peers.address_book import MemberContact
from aspenfs.cluster.peers.admission import JoinServer
from aspenfs.cluster.peers.certificate_manager import CertificateManager
from aspenfs.cluster.peers.credentials import NodeCredentials
from aspenfs.cluster.peers.network import LinkStates, PeerNetwork
from aspenfs.cluster.peers.server import AtOnce, ClientHandler
from aspenfs.cluster.peers.settings import PeerSettings
from aspenfs.cluster.raft.types import NodeId
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.host.loop.listeners import Listeners
from aspenfs.host.state_directory.identity import Incarnation
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine import levels

logger = logging.getLogger(__name__)

_INTRODUCE_AGAIN_S = 5.0
_LOOK_AT_ADDRESSES_S = 5.0
_FORWARD = "member.forward"  # the body is a member, and the kind and body of a request for it
# The kinds of request that a third member may forward: small ones, whose handlers ignore the sender.
_FORWARDED = ("delegation.", "secrets.unseal", "inotify.", "blob.lacks")

Handler = Callable[[NodeId, Any], Awaitable[Any]]


@functools.lru_cache(1)
def _in_der(bundle: tuple[x509.Certificate, ...]) -> tuple[bytes, ...]:
    return tuple(map(ca.der, bundle))


class DeferredPeers:
    """`PeerRequests` of a node that may get its network later. Until then no peer is connected."""

    def __init__(self) -> None:
        self._network: PeerNetwork | None = None
        self._handlers: dict[str, Handler] = {_FORWARD: self._forward}
        # Returns a third member that reaches the given one, if this node cannot.
        self.detour: Callable[[int], int | None] = lambda to: None
        self._handlers_at_once: dict[str, AtOnce] = {}

    def attach(self, network: PeerNetwork) -> None:
        self._network = network
        network.handlers_at_once.update(self._handlers_at_once)
        for kind, handler in self._handlers.items():
            network.handle(kind, handler)  # type: ignore[arg-type]  # NodeId is an int

    def handle(self, kind: str, handler: Handler) -> None:
        """Registers the handler of a kind of request, also before there is a network."""
        assert kind not in self._handlers, kind
        self._handlers[kind] = handler
        if self._network is not None:
            self._network.handle(kind, handler)  # type: ignore[arg-type]

    async def request(self, to: int, kind: str, body: Any, *, timeout_s: float) -> Any:
        """Sends a request and returns its answer. Raises PeerUnreachable, or the peer's error."""
        if self._network is None:
            raise errors.PeerUnreachable(f"cannot reach node {to}: this node has no cluster network")
        if kind.startswith(_FORWARDED) and to not in self.connected() and (third := self.detour(to)):
            return await self._network.request(third, _FORWARD, (to, kind, body), timeout_s=timeout_s)
        return await self._network.request(to, kind, body, timeout_s=timeout_s)

    async def _forward(self, sender: NodeId, request: Any) -> Any:
        """Answers `member.forward`. It ends when the sender gives up."""
        assert self._network is not None
        match request:
            case (int() as to, str() as kind, body) if kind.startswith(_FORWARDED) and to in self.connected():
                return await self._network.request(to, kind, body, timeout_s=math.inf)
        raise errors.PeerUnreachable("the request cannot be forwarded to its destination node")

    def handle_at_once(self, kind: str, handler: AtOnce) -> None:
        self._handlers_at_once[kind] = handler
        if self._network is not None:
            self._network.handlers_at_once[kind] = handler

    def start_request(
        self, to: int, kind: str, body: Any, done: Callable[[Any], object], *, timeout_s: float
    ) -> bool:
        network = self._network
        return network is not None and network.start_request(to, kind, body, done, timeout_s=timeout_s)

    def connected(self) -> Set[Any]:
        return self._network.connected() if self._network is not None else frozenset()

    def delivered_bytes(self, peer: int) -> int:
        return self._network.delivered_bytes(peer) if self._network is not None else 0

    def reached_at(self) -> Mapping[int, str]:
        return self._network.reached_at() if self._network is not None else {}

    def link_states(self) -> LinkStates:
        return self._network.link_states() if self._network is not None else LinkStates()

    def add_relayed_addresses(self, reached_at: Mapping[int, str]) -> None:
        if self._network is not None:
            self._network.add_relayed_addresses(reached_at)


class PeerService:
    """Runs this node's network, certificate manager and join server. `begin` adds them to a running node."""

    def __init__(
        self,
        *,
        directory: Path,
        store: NodeStore,
        members: MemberManager,
        lags: ReplicationLag,
        peers: DeferredPeers,
        incarnation: Incarnation,
        clock: Clock,
        entropy: Entropy,
        settings: PeerSettings | None,
        listeners: Listeners | None = None,
    ) -> None:
        """Without `settings` there is no network until `begin`. Raises Corrupt for a bad `contacts.json`."""
        self._directory = directory
        self._store = store
        self._members = members
        self._lags = lags
        self._peers = peers
        self._incarnation = incarnation
        self._clock = clock
        self._entropy = entropy
        self.settings: PeerSettings | None = None
        self.network: PeerNetwork | None = None
        self.certificates: CertificateManager | None = None
        self._wanted = settings
        self._listeners = listeners or Listeners()
        self._known = contacts.read(directory)
        self._nursery: trio.Nursery | None = None
        self._beginning = trio.Lock()
        self._clients: ClientHandler | None = None
        peers.handle(CHANGE, members.answer)
        peers.handle(LAGS, lags.answer)
        members.changed.append(self._members_changed)
        store.replaced.append(self._members_changed)
        store.level_changed.append(self._level_changed)

    async def run(self, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Runs until cancelled. Reports `started` after the first attempt to listen, if there is a network.

        Raises IdentityLost or Corrupt if the certificate does not fit the rest of the state directory.
        """
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            if self._wanted is not None:
                await self._begin(self._wanted)
            task_status.started()
            await trio.sleep_forever()

    async def begin(self, settings: PeerSettings) -> None:
        """Starts the network: makes a CA and certificate if needed, listens, and saves the settings.

        Raises Busy or InvalidArgument if it cannot listen; then only the CA and certificate remain.
        """
        async with self._beginning:
            if self.network is None:
                await self._begin(settings)
                await trio.to_thread.run_sync(peer_settings.write, self._directory, settings)

    async def _begin(self, settings: PeerSettings) -> None:
        assert self._nursery is not None, "begin before run"
        node_credentials: NodeCredentials = await trio.to_thread.run_sync(
            credentials.establish, self._directory, self._clock, self._entropy
        )
        if settings.uses_iroh:
            self._check_iroh()
            settings = await trio.to_thread.run_sync(peer_settings.with_key, settings, self._directory)
        consensus = self._store.consensus
        network = PeerNetwork(
            node_credentials,
            self._incarnation,
            self._clock,
            deliver=consensus.receive,
            unreachable=consensus.unreachable,
            advertise=settings.advertise,
            gathers=True,
        )
        certificates = CertificateManager(network, self._store, self._members, self._clock)
        # It registers its handlers with the network, which keeps it alive.
        JoinServer(network, certificates, self._store, self._members, self._clock, self._entropy)
        network.clients = self._clients
        network.set_members(self._table())
        network.set_level(self._store.level)
        unopened: Sequence[str] = ()
        try:
            await self._nursery.start(network.run, settings.listeners)
        except errors.AspenError:
            if self._wanted is None or self._listeners.is_new("listen"):
                raise
            # A node that has had this address before runs without a listener, and tries again below.
            unopened = settings.listeners
            await self._nursery.start(network.run, ())
        self._peers.attach(network)
        consensus.connect(network)
        consensus.configuration_changed.append(lambda _: certificates.stir())
        self.network = network
        self.certificates = certificates
        self.settings = settings
        logger.info("listening on=%s found at=%s", settings.listen, ",".join(settings.advertise))
        self._nursery.start_soon(certificates.run)
        self._nursery.start_soon(self._lags.run, network)
        self._nursery.start_soon(self._follow_addresses, network, node_credentials)
        self._listeners.ports.open["cluster"] = [] if unopened else list(settings.listeners)
        for where in unopened:
            await self._listeners.open("listen", functools.partial(self._listen, network, where))
        if self._store.alone:
            try:
                await self._introduce(node_credentials)
            except errors.NoSpace:  # a new release or address changes the row
                if self._store.node_id not in self._members.table():
                    raise
                self._nursery.start_soon(self._introduce_with_retries, node_credentials)
            await certificates.establish()
        else:
            self._nursery.start_soon(self._introduce_with_retries, node_credentials)

    async def _listen(self, network: PeerNetwork, where: str) -> None:
        assert self._nursery is not None
        await self._nursery.start(network.listen, where)
        self._listeners.ports.open["cluster"].append(where)

    def _check_iroh(self) -> None:
        """Raises UpgradeNeeded if this member is changing to Iroh while another one has an older release."""
        own_row = self._members.table().get(self._store.node_id)
        if own_row is None:
            return
        had_iroh = any(map(addresses.is_iroh, own_row.addresses))
        if had_iroh or self._store.level >= levels.IROH:
            return
        outdated = [name for check in self._store.level_checks for name in check(levels.IROH)]
        if outdated and not self._store.alone:
            raise errors.UpgradeNeeded(
                f"an iroh: address needs feature level {levels.IROH}: mount without it until this release of "
                f"aspenfs runs on {', '.join(outdated)}"
            )

    async def _introduce(self, node_credentials: NodeCredentials) -> None:
        settings = self.settings
        assert settings is not None
        if settings.uses_iroh:
            await self._store.require_level(levels.IROH)
        await self._members.introduce(
            settings.name, settings.advertise, node_credentials.name.log_id, self._incarnation.number
        )

    async def _introduce_with_retries(self, node_credentials: NodeCredentials) -> None:
        """Writes this node's current addresses into its row, and retries until there is a quorum."""
        node = self._store.node_id
        while True:
            try:
                await self._store.barrier()
                if node in self._members.table():  # else it has not caught up with its own admission
                    await self._introduce(node_credentials)
                    return
            except errors.AspenError as error:
                logger.debug("not introduced yet: %s", error)
            await trio.sleep(_INTRODUCE_AGAIN_S)

    async def _follow_addresses(self, network: PeerNetwork, node_credentials: NodeCredentials) -> None:
        """Polls this host's addresses, and advertises them again whenever they change."""
        while True:
            await trio.sleep(_LOOK_AT_ADDRESSES_S)
            assert self.settings is not None
            assert self._nursery is not None
            current = await trio.to_thread.run_sync(peer_settings.current, self.settings)
            if current != self.settings:
                logger.info("found at=%s now", ",".join(current.advertise))
                self.settings = current
                network.set_advertise(current.advertise)
                self._nursery.start_soon(self._introduce_with_retries, node_credentials)

    # --- `features.resources.ClientPort` ---

    def accept_clients(self, handler: ClientHandler) -> None:
        """Registers the handler that admits client mounts. Call it before `run`."""
        self._clients = handler

    async def listen(self) -> bool:
        """Starts the network with the default settings if this node has none. Returns whether it did."""
        is_new = self.network is None
        if is_new:
            await self.begin(peer_settings.decide("", "", ()))
        return is_new

    def addresses(self) -> dict[int, tuple[str, ...]]:
        """Returns the addresses of each member, by node id."""
        members = self._members.configuration.members
        own_id = self._store.node_id
        by_node = {int(node): tuple(row.addresses) for node, row in self._table().items() if node in members}
        if self.settings is not None:
            by_node[own_id] = tuple(self.settings.advertise)
        return by_node

    def authorities(self) -> tuple[bytes, ...]:
        """Returns the certificates of the cluster's CAs, in DER."""
        return () if self.network is None else _in_der(self.network.credentials.bundle)

    # --- members ---

    def _table(self) -> dict[int, MemberContact]:
        """Returns the members' rows, completed from `contacts.json` where they have not arrived yet."""
        return {**self._known, **self._members.table()}

    def _members_changed(self) -> None:
        if self.network is not None:
            self.network.set_members(self._table())

    def _level_changed(self) -> None:
        if self.network is not None:
            self.network.set_level(self._store.level)

    def known_level(self, node: int) -> int | None:
        """Returns the highest feature level in the greeting of `node`, or None if it has not connected."""
        return self.network.known_level(node) if self.network is not None else None
