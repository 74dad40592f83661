"""Receives events that other clusters forward, and manages the tickets that admit those senders.

It listens at an address separate from that of the cluster's members, and accepts one kind of request, whose
reply holds no data. So a ticket can neither join nor read. The cluster keeps only the ticket's certificate.
"""

import json
import logging
import ssl
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgpack
import trio

from aspenfs import errors
from aspenfs.cluster.peers import addresses, ca, credentials
from aspenfs.cluster.peers.tls_stream import ALPN, Broken, TlsStream
from aspenfs.cluster.tunnel import key as iroh_key
from aspenfs.control import protocol as control_protocol
from aspenfs.errors import Reason
from aspenfs.features.events.core.envelope import StreamEvent, from_envelope
from aspenfs.features.hooks.core import rows
from aspenfs.features.hooks.core.declaration import check_name
from aspenfs.features.hooks.core.rows import TICKET
from aspenfs.features.hooks.service import forward
from aspenfs.features.hooks.service.handlers import HookHandlers
from aspenfs.features.resources import Resources
from aspenfs.host.state_directory import identity
from aspenfs.limits import MIB, PEER_ADDRESSES_MAX, PEER_HANDSHAKE_S
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import absent, delete, exists, prefix_end, put

log = logging.getLogger(__name__)

TICKETS_MAX: Final = 64
HANDSHAKES_MAX: Final = 32  # in the handshake; the oldest one makes room
LINKS_MAX: Final = 16  # of one ticket
IDLE_S: Final = 60.0
_FRAME_BYTES_MAX: Final = 2 * MIB
_SERIES_CHARS_MAX: Final = 64


def read_tickets(store: Store) -> dict[str, dict[str, Any]]:
    records = store.range(TICKET, prefix_end(TICKET))
    return {key.removeprefix(TICKET).decode(): msgpack.unpackb(record.value) for key, record in records}


class ForwardReceiver:
    """The listener for forwarded events on one node, and the cluster's tickets.

    `trouble` is the error that keeps this node from listening although the host's file enables it.
    """

    def __init__(self, resources: Resources, handlers: HookHandlers, source: str) -> None:
        self._resources = resources
        self._store = resources.store
        self._handlers = handlers
        self._source = source
        self.trouble = ""
        self._listening = ""  # the address, as the host's file has it
        self._scope = trio.CancelScope()  # of the listener and its connections
        self._strangers: dict[trio.CancelScope, None] = {}  # the handshakes under way, the oldest first
        self._links: Counter[bytes] = Counter()  # the number of connections, by a ticket's certificate
        self._tls: tuple[object, ssl.SSLContext] | None = None  # the cached context, after its inputs

    @property
    def _key_file(self) -> Path:
        return self._resources.directory / iroh_key.FORWARD_FILE

    # --- tickets ---

    def tickets(self) -> dict[str, dict[str, Any]]:
        return read_tickets(self._store)

    async def create(self, name: str, topic: str, places: Sequence[str], ttl_s: int) -> forward.ForwardTicket:
        """Creates a ticket that may publish to `topic` for `ttl_s`.

        `places` are the addresses that senders connect to. By default they are derived from this host's
        `forward.listen`.
        """
        key = rows.key(TICKET, check_name(name))
        now_ns = self._resources.clock.time_ns()
        await self._store.barrier()
        self._handlers.check_topic(topic)
        if len(self.tickets()) >= TICKETS_MAX:
            raise errors.NoSpace(
                f"a cluster cannot have more than {TICKETS_MAX} forwarding tickets: revoke one"
            )
        bundle = await trio.to_thread.run_sync(credentials.load_bundle, self._resources.directory)
        if not bundle:
            raise errors.NotSupported("this cluster has no certificates yet: run `aspen ticket create` first")
        parsed = addresses.parse_all(places or await self._own_places(), own=True)
        keyed = [address if address.key else await self._with_key(address) for address in parsed]
        private, certificate = forward.new_identity()
        row = {
            "topic": topic,
            "certificate": certificate,
            "created_ns": now_ns,
            "expires_ns": now_ns + ttl_s * 10**9,
        }
        if not (await self._store.txn([absent(key)], [put(key, msgpack.packb(row))])).succeeded:
            raise errors.AlreadyExists(
                f"there is a ticket called {name}: revoke it, or choose another name"
            ).because(Reason.TICKET_EXISTS)
        await self._store.committed(self._store.revision)
        return forward.ForwardTicket(
            tuple(map(str, keyed)), tuple(map(ca.der, bundle)), private + certificate
        )

    async def revoke(self, name: str) -> None:
        key = rows.key(TICKET, name)
        if not (await self._store.txn([exists(key)], [delete(key)])).succeeded:
            raise errors.NotFound(f"unknown ticket {name!r}: see `aspen hook ticket list`")
        await self._store.committed(self._store.revision)

    async def _own_places(self) -> list[str]:
        if not (listen := (await self._handlers.allowance()).listen):
            path = self._resources.options["hooks"]
            raise errors.InvalidArgument(f"this host does not accept forwards: set forward.listen in {path}")
        addresses.require_extra([listen])
        listener = addresses.parse(listen, listen=True)
        if listener.host not in ("", "0.0.0.0", "::"):
            return [str(listener)]
        members = self._resources.status()["members"]
        if listener.is_iroh:  # each host has its own key
            members = [member for member in members if member["state"] == "here"]
        known = [address for member in members for address in member["addresses"][:1]]
        return [
            str(listener._replace(host=addresses.parse(address).host))
            for address in known[:PEER_ADDRESSES_MAX]
        ]

    async def _with_key(self, address: addresses.PeerAddress) -> addresses.PeerAddress:
        return await trio.to_thread.run_sync(addresses.with_key, address, self._key_file)

    # --- listening ---

    async def adjust(self, nursery: trio.Nursery) -> None:
        """Starts, moves or stops the listener to match the host's file.

        It listens only while there are tickets and the file is valid.
        """
        try:
            wanted = (await self._handlers.allowance()).listen if self.tickets() else ""
            if wanted != self._listening:
                self._close()
                if wanted:
                    where = await self._with_key(addresses.parse(wanted, listen=True))
                    listeners = await addresses.listen(where, self._key_file)
                    nursery.start_soon(self._serve, listeners, self._scope)
                    log.info("hooks: receiving forwards on=%s", where)
            self._listening = wanted
            self.trouble = ""
        except (OSError, errors.AspenError) as error:
            self._close()
            self.trouble = str(error)
        if (ports := self._resources.ports) is not None:
            ports.open["forwards"] = [self._listening] if self._listening else []

    def _close(self) -> None:
        """Ends the listener and its connections."""
        self._scope.cancel()
        self._listening = ""
        self._scope = trio.CancelScope()

    async def _serve(self, listeners: Sequence[trio.abc.Listener[Any]], scope: trio.CancelScope) -> None:
        with scope:
            await trio.serve_listeners(self._accepted, list(listeners))

    async def _accepted(self, accepted: addresses.Accepted) -> None:
        try:
            context = self._context()
            stream = TlsStream(addresses.detach_socket(accepted.socket), context, server=True)
            try:
                if certificate := await self._meet(stream):
                    await self._receive(stream, certificate)
            finally:
                stream.close()
        except (Broken, OSError, errors.AspenError) as error:
            log.debug("hooks: a forward's connection was closed: %s", error)
        except Exception:
            log.exception("hooks: a forward's connection failed")

    def _context(self) -> ssl.SSLContext:
        """Returns a TLS context that presents the node's newest certificate, and trusts only the certificates
        of tickets.
        """
        trusted = b"".join(ticket["certificate"] for ticket in self.tickets().values())
        node_certificate = self._resources.directory / identity.NODE_CERTIFICATE_FILE
        inputs = trusted, node_certificate.stat().st_mtime_ns
        if self._tls is None or self._tls[0] != inputs:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.verify_mode = ssl.CERT_REQUIRED
            context.num_tickets = 0
            context.set_alpn_protocols([ALPN])
            context.load_cert_chain(node_certificate, node_certificate.with_name(identity.NODE_KEY_FILE))
            if trusted:
                context.load_verify_locations(cadata=trusted.decode())
            self._tls = inputs, context
        return self._tls[1]

    async def _meet(self, stream: TlsStream) -> bytes:
        """Performs the TLS handshake. Returns the sender's certificate in PEM, or b"" if the handshake takes
        too long.
        """
        if len(self._strangers) >= HANDSHAKES_MAX:
            oldest = next(iter(self._strangers))
            del self._strangers[oldest]
            oldest.cancel()
        with trio.move_on_after(PEER_HANDSHAKE_S) as scope:
            self._strangers[scope] = None
            try:
                await stream.handshake()
            finally:
                self._strangers.pop(scope, None)
            if shown := stream.peer_certificate(self._resources.clock.time_ns(), "this host"):
                return ca.bundle_pem([shown])
        return b""

    async def _receive(self, stream: TlsStream, certificate: bytes) -> None:
        self._links[certificate] += 1
        try:
            with trio.move_on_after(IDLE_S) as idle:
                try:
                    while True:
                        for frame in await stream.receive(_FRAME_BYTES_MAX):
                            await self._publish(certificate, control_protocol.decode(bytes(frame)))
                            await stream.send([control_protocol.encode({"committed": True})])
                        idle.relative_deadline = IDLE_S
                except errors.AspenError as error:
                    await stream.send(
                        [control_protocol.encode({"error": control_protocol.encode_error(error)})]
                    )
        finally:
            self._links -= Counter([certificate])  # which also drops a count of 0

    async def _publish(self, certificate: bytes, request: Mapping[str, Any]) -> None:
        if self._links[certificate] > LINKS_MAX:
            raise errors.Overloaded(
                f"a ticket may have at most {LINKS_MAX} connections: use an additional ticket"
            )
        await self._store.barrier()
        matching = [(name, row) for name, row in self.tickets().items() if row["certificate"] == certificate]
        if not matching:
            raise errors.TicketUnknown("the ticket was revoked")
        name, ticket = matching[0]
        if ticket["expires_ns"] <= self._resources.clock.time_ns():
            raise errors.TicketExpired(
                "the ticket has expired: create another with `aspen hook ticket create`"
            )
        series, event = _read(request)
        if event.source == self._source:
            raise errors.LoopDetected("the event comes from this same cluster: use a topic handler instead")
        await self._handlers.publish(ticket["topic"], event, series, "ticket", name)


def _read(request: Mapping[str, Any]) -> tuple[str, StreamEvent]:
    if request.get("forward") != forward.VERSION:
        raise errors.NotSupported(
            f"this address accepts only forwarded events of protocol version {forward.VERSION}"
        )
    with suppress(KeyError, TypeError, ValueError, OverflowError, RecursionError):
        series = request["series"]
        event = from_envelope(json.loads(request["event"]))
        event.envelope()  # its time may be out of range
        if isinstance(series, str) and len(series) <= _SERIES_CHARS_MAX:
            return series, event
    raise errors.ProtocolError("malformed forwarded event")
