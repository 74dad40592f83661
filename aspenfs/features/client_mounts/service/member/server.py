"""Admits clients to this member, keeps checking their tokens, and ends their sessions.

A connection's calls are in `channel.py`, its open files in `session.py`, exports and tokens in `registry.py`.
"""

import hashlib
import hmac
import logging
import random
from collections import Counter, deque
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.cluster.peers import addresses, frames
from aspenfs.cluster.peers.frames import PeerFrameType
from aspenfs.cluster.peers.tls_stream import TlsStream
from aspenfs.features.access.core.router import AccessCore, OpenSession
from aspenfs.features.access.service import rechecks
from aspenfs.features.client_mounts.core import key_proof, protocol
from aspenfs.features.client_mounts.core.credentials import ADDRESSES_MAX, ClientCredentials, fingerprint
from aspenfs.features.client_mounts.core.export import FILES, SECRETS, check_name
from aspenfs.features.client_mounts.core.protocol import (
    SESSION_S,
    Attach,
    Attached,
    LoginAnswer,
    LoginRequest,
    Notice,
    Receipt,
    Recovered,
    SlotReport,
)
from aspenfs.features.client_mounts.service.member import older_clients, slot_table
from aspenfs.features.client_mounts.service.member.cache_reserve import CacheReserve
from aspenfs.features.client_mounts.service.member.change_feed import ChangeFeed
from aspenfs.features.client_mounts.service.member.channel import ClientChannel
from aspenfs.features.client_mounts.service.member.confirmations import PERIOD_S, Confirmations
from aspenfs.features.client_mounts.service.member.directories import ExportedDirectories
from aspenfs.features.client_mounts.service.member.kept_files import KeptFiles
from aspenfs.features.client_mounts.service.member.receipts import Receipts
from aspenfs.features.client_mounts.service.member.session import Member, Opened, Session
from aspenfs.features.client_mounts.service.member.slot_table import SlotTable
from aspenfs.features.client_mounts.service.member.write_marks import WriteMarks
from aspenfs.features.client_mounts.service.registry import Grant, Registry
from aspenfs.features.files import api as files
from aspenfs.features.kv import api as kv
from aspenfs.features.resources import Resources
from aspenfs.features.secrets.api import SecretsTree
from aspenfs.features.snapshots.api import SnapshotsTree
from aspenfs.file_locks.parking import make_tag
from aspenfs.host.loop import recurring
from aspenfs.limits import KIB, PEER_IDLE_MS
from aspenfs.monitoring import serving
from aspenfs.state_machine import levels
from aspenfs.state_machine.slots import Head
from aspenfs.vfs.kernel.coherence import Coherence
from aspenfs.vfs.records import RecoveryRecord, SessionRecord

log = logging.getLogger(__name__)

SESSIONS_MAX: Final = 1024  # one member serves at most this many
# One holder gets at most this many on each member, so that it cannot lock the others out.
TOKEN_SESSIONS_MAX: Final = 256
CHECK_S: Final = rechecks.PERIOD_S
_CERTIFICATE_ROUNDS: Final = 2  # each certificate is checked once in this many rounds of rechecks
_EXPIRY_S: Final = 2.0  # the first writing client waits this long for the member's kernel to drop old names
# Other members send these requests: to end a session whose client has moved, and before this one's removal.
_HAND_OVER = "clients.hand_over"
_LEAVE = "clients.leave"
_ENDING_S: Final = 8.0  # a member gets this long to end sessions in order
_KEEP_ALIVE_S: Final = 3600.0  # the lease of a table of slots is renewed this often
_MOVE_AGAIN_S: Final = 60.0  # a client that was sent to another member, and has come back, stays this long
_LINE_ADDRESSES_MAX: Final = 5  # a client learns the others
_UNSENT_BYTES: Final = 256 * KIB


class ClientServer:
    """All sessions of clients on this member. It is the part of the feature `client_mounts`."""

    def __init__(self, resources: Resources) -> None:
        filesystem = resources.filesystem
        port = resources.clients
        secrets = resources.part(SecretsTree)
        assert filesystem is not None
        assert port is not None
        self.resources = resources
        self.port = port
        self.registry = Registry(resources.part(AccessCore))
        assert resources.writers is not None
        files_scope = files.scope(resources)
        kv_scope = kv.scope(resources, filesystem.fronts)
        trees = files_scope.tree, kv_scope.tree, secrets
        self.member = Member(
            filesystem=filesystem,
            coherence=Coherence(filesystem.coherence.store),
            files=files_scope,
            kv=kv_scope,
            secrets=secrets,
            snapshots=resources.part(SnapshotsTree),
            clock=resources.clock,
            records=filesystem.inodes.table("exports.handles"),
            changes=ChangeFeed(resources.store, filesystem.fronts, trees, resources.writers),
            reserve=CacheReserve(files_scope),
            recover=self._recover,
            entrances=resources.entrances,
        )
        if (ledger := filesystem.inodes.ledger) is not None:
            ledger.keep_handles(record.fh for record in self.member.records.values())
        # Maps the key of each of `_sessions` to its `SessionRecord`, for the daemon's successor.
        self._records = filesystem.inodes.table("exports.sessions")
        self.directories = ExportedDirectories(self.member.files, filesystem.inodes)
        # Maps a key (`_key`) to its session, from its admission or inheritance until `_end`.
        self._sessions: dict[bytes, Session] = {}
        # Maps a session's key to its connection, until that and all its calls have ended.
        self._channels: dict[bytes, ClientChannel] = {}
        # Maps a session's key to the time at which it expires, while it has no connection.
        self._ends_at: dict[bytes, float] = {}
        # Maps a session's key to the time of its token's next renewal, which is infinite while one runs. An
        # entry lasts from an admission until `_end`.
        self._renews_at: dict[bytes, float] = {}
        self._tasks: trio.Nursery | None = None
        self._is_running = trio.Event()
        self._is_stopping = False
        # Maps a metric's name to its total. A connection's traffic is added when it ends.
        self._counts = Counter[str]()
        self._contact: tuple[Any, ...] = ()  # these addresses and CAs were last sent to the clients
        self._access = resources.part(AccessCore)
        # In the rechecks of tokens, this stands for all channels.
        self._connected = OpenSession(self._check_channels, self._send_elsewhere)
        self._rounds = 0
        self._certificates_due = trio.Event()
        # Maps a session's key to its `RecoveryRecord` for a successor, from its first recovery until `_end`.
        self._recoverable = filesystem.inodes.table("exports.recovery")
        self._receipts = Receipts(resources.store)
        self._marks = WriteMarks(self.member.files)
        # Maps a session's key to the fields of its `Head` for a successor, from `_take_slots` until `_end`.
        self._heads = filesystem.inodes.table("exports.slots")
        # Maps a session's key to the last renewal of its table's lease. An entry goes when the next one is
        # due.
        self._kept_alive_at: dict[bytes, float] = {}
        self.member.files.tree.volume.delegations.on_loss.append(self._on_loss)
        # Maps a session to the event for its close, from `_end` until its files are closed.
        self._endings: dict[Session, trio.Event] = {}
        # Maps a client's tag to the time at which it was sent away to write elsewhere, for `_MOVE_AGAIN_S`.
        self._moved_at: dict[int, float] = {}
        self._refuses_until = float("-inf")  # a member that is about to be removed admits no client
        if resources.peers is not None:
            resources.peers.handle(_HAND_OVER, self._hand_over)
            resources.peers.handle(_LEAVE, self._prepare_removal)
            resources.before_removal.insert(0, partial(self._ask, kind=_LEAVE))
        port.accept_clients(self._greeted)

    async def run(self) -> None:
        """Goes on with the sessions of the previous daemon, and serves clients until cancelled."""
        self._inherit_sessions()
        upkeep = recurring.CLIENT_SESSIONS
        async with trio.open_nursery() as self._tasks:
            self._is_running.set()
            self._tasks.start_soon(upkeep.repeat, CHECK_S / 4, self._expire)
            self._tasks.start_soon(upkeep.repeat, _KEEP_ALIVE_S / 60, self._keep_tables_alive)
            confirmations = Confirmations(self.member, self._channels.values())
            self._tasks.start_soon(upkeep.repeat, PERIOD_S, confirmations.round)
            self._tasks.start_soon(upkeep.repeat_unbounded, 0, self.member.changes.round)
            await upkeep.repeat_unbounded(0, self._check_certificates)

    def _inherit_sessions(self) -> None:
        """Restores the sessions that the ledger has. Each expires unless its client connects in time."""
        for key, (salt, revision) in self._records.items():
            self._sessions[key] = Session(self.member, key, salt, revision)
            self._ends_at[key] = trio.current_time() + SESSION_S
        for key, (name, tag, outcomes) in list(self._recoverable.items()):
            del self._recoverable[key]
            if (session := self._sessions.get(key)) is not None:
                session.name = name
                session.tag = tag
                # The outcomes leave the ledger, since they would be incomplete if this daemon crashed.
                self._recoverable[key] = RecoveryRecord(name, tag, None)
                session.outcomes = None if outcomes is None else deque(outcomes)
        for key, fields in list(self._heads.items()):
            if key in self._sessions:
                self._sessions[key].kept = KeptFiles(Head(self.resources.store, *fields), self.member.files)
            else:
                del self._heads[key]
        for (key, handle), record in list(self.member.records.items()):
            if not self._sessions[key].inherit(handle, record):
                del self.member.records[key, handle]

    # --- admission ---

    async def _greeted(self, stream: TlsStream, kind: int, payload: bytes, host: str) -> ClientChannel | None:
        """Serves the first frame of a connection. Returns the channel for an ATTACH, and None after it has
        answered a login or a logout.
        """
        answer: tuple[Any, ...] = ()
        try:
            greeting = frames.unpack_greeting(payload)
            await self._is_running.wait()
            if kind == PeerFrameType.ATTACH:
                return await self._admit(stream, protocol.check_attach(greeting), host)
            if kind == PeerFrameType.LOGIN:
                answer = await self._log_in(stream, protocol.check_login(greeting), host)
            else:
                token = protocol.check_logout(greeting)
                await self.resources.store.barrier()
                await self.registry.log_out(token, host)
        except errors.AspenError:
            self._counts["refused_total"] += 1
            raise
        await stream.send([frames.encode(PeerFrameType(kind), answer)])
        return None

    async def _log_in(self, stream: TlsStream, request: LoginRequest, host: str) -> LoginAnswer:
        """Makes a token. A connected session of the same client and holder goes on with it."""
        check_name(request.export, "an export")
        await self.resources.store.barrier()
        grant, ttl_s = await self.registry.log_in(request, await self._proven(request, stream), host)
        key = _key(request.id, grant)
        token = grant.identity.shown
        channel = self._channels.get(key)
        if channel is None or channel.address != host or channel.session.is_changed_by(grant):
            return LoginAnswer(token, ttl_s, is_in_use=False)
        channel.attach = channel.attach._replace(token=token)
        channel.session.admit(grant, host)
        self._renews_at[key] = 0.0
        return LoginAnswer(token, ttl_s, is_in_use=True)

    async def _admit(self, stream: TlsStream, attach: Attach, host: str) -> ClientChannel:
        """Checks a client's token, connects it to its former session or a new one, and answers ATTACHED."""
        await self.resources.store.barrier()
        grant = await self.registry.admit(attach.token, check_name(attach.export, "an export"), host)
        older_clients.check_admitted(attach, grant.client, self.resources.store)
        if grant.stored.export.by_login and "login mounts" not in attach.abilities:
            raise errors.AccessDenied(
                "an export with --trust login needs a client of release 0.11.0 or later"
            )
        grant = grant.with_certificates(await self._proven(attach, stream))
        await self.registry.check_certificate(grant.identity)
        if grant.stored.export.is_writable:
            await self.share_kernel_cache()
        usage = await self.member.files.tree.statfs()
        key = _key(attach.id, grant)
        session = await self._session(key, grant)
        if session.is_admitted and session.grant.identity.shown != grant.identity.shown:
            self._renews_at[key] = 0.0  # the schedule of the former token says nothing about this one
        session.admit(grant, host)
        session.has_all_acls = protocol.ALL_ACLS in attach.abilities
        assert self._tasks is not None
        channel = ClientChannel(stream, session, attach, host, self._tasks, self._ended, self._marks)
        self._channels[key] = channel
        session.may_reclaim = True
        session.set_login_wait(channel.wait_for_login if attach.method else None)
        session.directories.notify = channel.notify
        self._access.sessions.add(self._connected)
        self._ends_at.pop(key, None)
        self._renews_at.setdefault(key, 0.0)
        with suppress(OSError):  # the client has gone already
            addresses.tune(stream.socket, unsent_bytes=_UNSENT_BYTES, silence_ms=PEER_IDLE_MS)
        member_name = self.resources.node_names().get(self.resources.store.node_id, "")
        attached = Attached(
            member_name,
            grant.client,
            grant.stored.export,
            tuple(session.handles),
            *self.contact(),
            self._abilities(),
            tuple(usage),
        )
        channel.push(frames.encode(PeerFrameType.ATTACHED, attached))
        channel.report_write_refusal(serving.cause_of(self.resources.failing(), serving.CLIENTS_WRITE))
        self.directories.add(grant.stored.export, channel.notify)
        self._tasks.start_soon(self._renew, key, grant)
        log.info("clients: client=%s export=%s address=%s connected", grant.client, attach.export, host)
        return channel

    def _abilities(self) -> tuple[str, ...]:
        # COMPAT(0.11.0): a client may replay the call at a member that lacks it.
        if self.resources.store.level >= levels.SETATTR_BEHIND:
            return protocol.ABILITIES
        return tuple(name for name in protocol.ABILITIES if name != protocol.SETATTR_BEHIND)

    async def _proven(self, greeting: Attach | LoginRequest, stream: TlsStream) -> tuple[bytes, ...]:
        """Returns the certificates of a greeting, or none unless their key has signed for this connection."""
        if not greeting.chain:
            return ()
        check = partial(key_proof.is_proven, greeting.chain, greeting.signature, stream.binding())
        return greeting.chain if await trio.to_thread.run_sync(check) else ()

    async def share_kernel_cache(self) -> None:
        """Waits until this member's kernel has dropped the names that it has cached as the only writer."""
        coherence = self.member.filesystem.coherence
        coherence.admit_writing_clients()
        with trio.move_on_after(_EXPIRY_S):
            while coherence.has_long_timeouts:  # noqa: ASYNC110 – `CacheExpiry` polls too
                await trio.sleep(0.02)

    async def _session(self, key: bytes, grant: Grant) -> Session:
        """Returns the session to resume, or a new one. It has no connection, and the caller must give it one
        before any await.

        A session is resumed if its export is the same or wider, and this member has lost none of its work.
        Otherwise it is ended first. The loop checks again after each wait, since the client may connect
        meanwhile.
        """
        while True:
            session = self._sessions.get(key)
            if (former := self._channels.get(key)) is not None:
                former.end("the client has connected again")
                await former.is_idle.wait()
            elif session is None or not (session.is_changed_by(grant) or session.needs_replay):
                break
            elif not session.needs_replay and session.widen(grant):
                self._records[key] = SessionRecord(session.salt, session.revision)
                break
            else:
                session.may_reclaim = not session.is_narrowed_by(grant)
                await self._end(key).wait()
        if self._is_stopping or trio.current_time() < self._refuses_until:
            raise errors.Busy("this member is stopping")
        if session is None:
            self._check_room(grant)
            salt = self.member.secrets.core.entropy.random_bytes(protocol.ID_BYTES)
            session = self._sessions[key] = Session(self.member, key, salt, grant.stored.revision)
            self._records[key] = SessionRecord(salt, session.revision)
        return session

    def _check_room(self, grant: Grant) -> None:
        """Raises Overloaded if this member, or the holder of `grant`, may not have another session."""
        admitted = (session for session in self._sessions.values() if session.is_admitted)
        of_holder = sum(session.grant.holder == grant.holder for session in admitted)
        if len(self._sessions) >= SESSIONS_MAX or of_holder >= TOKEN_SESSIONS_MAX:
            raise errors.Overloaded(
                f"too many clients (limit {SESSIONS_MAX} per member, {TOKEN_SESSIONS_MAX} per identity)"
            )

    def contact(self) -> tuple[tuple[str, ...], tuple[bytes, ...]]:
        """Returns the members' addresses and the CAs. Of a large cluster it has a sample that differs
        between the members.
        """
        members = list(self.port.addresses().values())
        random.Random(self.resources.store.node_id).shuffle(members)
        # The first addresses of all members come before their second ones, so the sample has as many members
        # as possible.
        ranked = sorted(
            (rank, order, address)
            for order, listed in enumerate(members)
            for rank, address in enumerate(listed)
        )
        sample = list(dict.fromkeys(address for _, _, address in ranked))[:ADDRESSES_MAX]
        return tuple(sorted(sample)), tuple(self.port.authorities())

    def credentials(
        self, export: str, client: str = "", token: str = "", pinned: tuple[str, ...] = ()
    ) -> ClientCredentials:
        """Returns a client's line, or without one the public line. Unless it is `pinned`, it has two
        addresses of this member, and one of others.
        """
        by_node = self.port.addresses()
        node_id = self.resources.store.node_id
        others = [listed[0] for node, listed in sorted(by_node.items()) if listed and node != node_id]
        where = pinned or tuple(dict.fromkeys([*by_node[node_id][:2], *others]))[:_LINE_ADDRESSES_MAX]
        fingerprints = tuple(map(fingerprint, self.port.authorities()))
        cluster = self.resources.cluster.rpartition("/")[0]
        return ClientCredentials(cluster, export, client, token, where, fingerprints, bool(pinned))

    @asynccontextmanager
    async def brief_session(self, grant: Grant, remote: str) -> AsyncIterator[Session]:
        """Gives one request of a web page a session, which has no connection and cannot be resumed.

        If the grant's rights end or narrow, it cancels the block and raises AccessDenied.
        """

        async def check() -> None:
            present = await self.registry.check(grant.identity.shown, grant.stored.export.name, remote)
            if session.is_narrowed_by(present):
                raise errors.AccessDenied("your rights in this share have changed: reload the page")

        await self._is_running.wait()
        assert self._tasks is not None
        key = self._access.entropy.random_bytes(protocol.ID_BYTES)
        session = Session(self.member, key, key, grant.stored.revision)
        session.admit(grant, remote)
        # The daemon's successor inherits the session by this record, lets it expire, and so frees its files.
        self._records[key] = SessionRecord(session.salt, session.revision)
        try:
            async with rechecks.lasting(self._access, check):
                yield session
        finally:
            if not self._is_stopping:  # else `_tasks` may have ended, and the record stays for the successor
                self._tasks.start_soon(session.close, session.take_all())  # the request may be cancelled
                del self._records[key]

    # --- recovery ---

    async def _recover(
        self, session: Session, mount_id: bytes, member: int, name: bytes, doubts: Collection[int] | None
    ) -> Recovered:
        """Serves the calls `recover` and `recover_slots`, by which a client goes on from its former session.

        That session has the `name`, and was at `member`. This gives the present session its name and its tag,
        ends the former one, and finds its receipt. With `doubts` it also takes over the client's table of
        slots, unless the client could meet a member that has none.
        """
        store = self.resources.store
        grant = session.grant

        def digest(purpose: str) -> bytes:
            identity = f"{purpose}\0{mount_id.hex()} {grant.stored.narrowed_at} {grant.holder}".encode()
            return hmac.digest(grant.stored.key, identity, "sha256")

        if not session.name:
            session.name = self.member.secrets.core.entropy.random_bytes(protocol.ID_BYTES)
            session.tag = make_tag(digest("locks"))
            self._recoverable[session.key] = RecoveryRecord(session.name, session.tag, None)
        # An earlier session of this mount may still be parking the locks that the client is about to reclaim.
        for ending in [over for other, over in self._endings.items() if other.tag == session.tag]:
            await ending.wait()
        receipt = await self._receipt_of(name, member, session)
        report = None
        export = grant.stored.export
        is_needed = export.is_writable or any(path.tree != SECRETS for path in export.paths)
        if doubts is not None and is_needed:
            report = await self._take_slots(session, digest("slots")[: protocol.ID_BYTES], doubts)
        return Recovered(store.node_id, session.name, receipt, not store.is_only_member, report)

    async def _receipt_of(self, name: bytes, member: int, present: Session) -> Receipt | None:
        """Returns the receipt of the session `name`. Unless that is the present one, `member` must end it."""
        store = self.resources.store
        if name == present.name:
            return None if present.outcomes is None else Receipt(tuple(present.outcomes), ())
        if name and self._receipts.find(name) is None:
            if member == store.node_id:
                await self._hand_over(0, name)
            else:
                await self._ask(member, _HAND_OVER, name)
            await store.barrier()
        return self._receipts.find(name)

    async def _take_slots(self, session: Session, name: bytes, doubts: Collection[int]) -> SlotReport | None:
        """Takes the table `name` over for this connection. Returns what it has, or None without space."""
        if session.slots is not None:
            raise errors.InvalidArgument("this connection already has a slot table")
        await self._commit_accepted()
        has_lost = session.needs_replay
        try:
            head = await slot_table.take_over(self.resources.store, name, session.grant.client, session.tag)
        except errors.NoSpace:  # it can still read and delete
            return None
        session.kept = KeptFiles(head, self.member.files)
        self._heads[session.key] = head.key, head.revision, head.lease
        if has_lost or session.needs_replay:
            raise errors.OutcomeUnknown("writes of this session were lost since it was resumed")
        answered = ((number, value) for number, failure, value in session.outcomes or () if not failure)
        session.slots = SlotTable(head, doubts, answered, session.handles)
        self._kept_alive_at.pop(session.key, None)
        return session.slots.report()

    async def _commit_accepted(self) -> None:
        """Commits the changes that this node has accepted.

        Call it before a table is taken over. A fence that fails would end this node's writer epoch.
        """
        with suppress(errors.Lost, errors.LockLost, errors.NoSpace):
            await self.member.files.tree.gate.sync()

    def _on_loss(self, loss: object) -> None:
        """Sends the clients away that can find out which of their changes are lost, and repeat those."""
        for channel in self._channels.values():
            if channel.session.slots is not None:
                channel.give_up("the member has lost changes", returns=True)

    async def _keep_tables_alive(self) -> None:
        now = trio.current_time()
        self._kept_alive_at = {key: at for key, at in self._kept_alive_at.items() if now - at < _KEEP_ALIVE_S}
        for key, channel in list(self._channels.items()):
            if (table := channel.session.slots) is not None and key not in self._kept_alive_at:
                with suppress(errors.LeaseNotFound):  # its next change ends the connection
                    await self.resources.store.lease_keepalive(table.head.lease)
                self._kept_alive_at[key] = now

    async def release(self, client: str) -> None:
        """Ends the sessions of a client whose token is revoked, and lets its kept files go."""
        await self.check_tokens()
        await self.free_files(client)

    async def free_files(self, *clients: str) -> int:
        """Frees the locks and files that are kept for clients' absent mounts. Returns the number of files."""
        count = 0
        for head in slot_table.heads_of(self.resources.store, clients):
            if tag := slot_table.lock_tag(head):
                count += await self.member.files.tree.locks.drop_parked(tag)
            with suppress(errors.OutcomeUnknown):  # it has just connected again
                count += await KeptFiles(head, self.member.files).free()
        return count

    async def _ask(self, member: int, kind: str = _HAND_OVER, body: Any = None) -> None:
        if self.resources.peers is not None:
            with suppress(errors.AspenError):  # it is dead
                await self.resources.peers.request(member, kind, body, timeout_s=_ENDING_S)

    async def _hand_over(self, sender: int, name: bytes) -> None:
        """Ends a session whose client has another one. Returns when its receipt is stored."""
        with trio.move_on_after(_ENDING_S):
            await self._is_running.wait()
            sessions = *self._sessions.values(), *self._endings
            for session in [session for session in sessions if session.name == name]:
                while self._sessions.get(session.key) is session:
                    if (channel := self._channels.get(session.key)) is not None:
                        channel.end("the client has moved to another connection")
                        await channel.is_idle.wait()
                    else:
                        session.may_reclaim = True  # if its token had ended, it has logged in again
                        self._end(session.key)
                if session in self._endings:
                    await self._endings[session].wait()

    # --- tokens ---

    async def check_tokens(self) -> None:
        """Ends the sessions that are no longer allowed, and sends the clients elsewhere if this member cannot
        tell.
        """
        await rechecks.recheck(self._access)

    def _send_elsewhere(self, cause: errors.AspenError) -> None:
        for channel in self._channels.values():
            channel.give_up("the member cannot reach a quorum", returns=False)

    async def _check_channels(self) -> None:
        """Runs one round of the rechecks: checks each token, and sends the members' addresses if they are
        new.
        """
        contact = self.contact()
        former = self._contact
        self._contact = contact
        self._rounds += 1
        if not self._rounds % _CERTIFICATE_ROUNDS:
            self._certificates_due.set()
        for key, channel in list(self._channels.items()):
            if contact != former:
                channel.notify((Notice.CONTACT, *contact))
            await self._check_token(key, channel)
            await trio.lowlevel.checkpoint()
        self._move_writers()

    def _move_writers(self) -> None:
        """Tells the clients whether they can write, and sends them away if they can do so elsewhere.

        A client tries its last member last. One that reaches no other is admitted again, to read and delete.
        A session without a tag stays, since its client could not reclaim its locks.
        """
        failed = self.resources.failing()
        now = trio.current_time()
        refusal = serving.cause_of(failed, serving.CLIENTS_WRITE)
        cause = serving.cause_of(failed, serving.CLIENTS_MOVE)
        self._moved_at = {tag: at for tag, at in self._moved_at.items() if now - at < _MOVE_AGAIN_S}
        for channel in self._channels.values():
            channel.report_write_refusal(refusal)
            session = channel.session
            is_movable = cause and session.tag and session.grant.stored.export.is_writable
            if is_movable and session.tag not in self._moved_at and not channel.is_leaving:
                self._moved_at[session.tag] = now
                self._leave(channel, cause, may_reclaim=True)

    async def _check_token(self, key: bytes, channel: ClientChannel) -> None:
        """Ends a connection whose token, export or locks no longer hold. Otherwise it renews a due token."""
        attach = channel.attach
        try:
            grant = await self.registry.check(attach.token, attach.export, channel.address)
        except errors.AccessDenied as error:
            self._refuse(channel, attach, error)
        except errors.AspenError as error:
            if isinstance(error, errors.Sealed):
                channel.notify((Notice.SEALED,))
            self._leave(channel, str(error), may_reclaim=True)
        else:
            is_changed = channel.session.is_changed_by(grant)
            if is_changed and channel.session.is_narrowed_by(grant):
                self._leave(channel, "the export was changed", may_reclaim=False)
            elif is_changed:
                self._keep_waiting(channel, "the export was changed")
            elif channel.session.has_lost_locks:
                self._keep_waiting(channel, "the member was cut off, and its locks must be reclaimed")
            elif trio.current_time() >= self._renews_at.get(key, float("inf")):
                assert self._tasks is not None
                self._tasks.start_soon(self._renew, key, channel.session.grant)

    async def _check_certificates(self) -> None:
        """Waits until a round of the rechecks asks for it, and then ends the access of revoked certificates.

        It has its own task, since it is too slow to run within that round.
        """
        await self._certificates_due.wait()
        self._certificates_due = trio.Event()
        for channel in list(self._channels.values()):
            attach = channel.attach
            try:
                await self.registry.check_certificate(channel.session.grant.identity)
            except errors.AccessDenied as error:
                self._refuse(channel, attach, error)
            except errors.AspenError as error:
                log.debug("clients: a certificate is left to the next check: %s", error)
            await trio.lowlevel.checkpoint()

    def _refuse(self, channel: ClientChannel, attach: Attach, error: errors.AccessDenied) -> None:
        """Ends a connection because of the token in `attach`, unless a login has replaced that meanwhile."""
        if channel.attach is not attach:
            return
        if not channel.is_leaving:
            self._counts["revoked_total"] += 1
        channel.session.may_reclaim = False
        if attach.method:  # the session waits for its next login
            self._keep_waiting(channel, str(error))
        else:
            self._evict(channel, str(error), error)

    async def _renew(self, key: bytes, grant: Grant) -> None:
        """Renews a session's token if that is due, and schedules the next renewal."""
        if trio.current_time() < self._renews_at.get(key, float("inf")):
            return
        self._renews_at[key] = float("inf")
        next_s = CHECK_S
        try:
            next_s, left_s = await self.registry.renew(grant.identity)
            channel = self._channels.get(key)
            if channel is not None and channel.attach.token != grant.identity.shown:
                next_s = 0.0  # a login has replaced the token meanwhile
            elif channel is not None and channel.attach.method and left_s:
                channel.notify((Notice.EXPIRY, left_s))
        except errors.AspenError as error:
            log.info("clients: client=%s the token is not renewed yet: %s", grant.client, error)
        if key in self._renews_at:
            self._renews_at[key] = trio.current_time() + next_s

    # --- ending ---
    #
    # `_keep_waiting`, `_leave` and `_evict` end a connection. `_ended` follows when its last call has ended.
    # `_end` ends the session: at once if the channel `has_detached` or no file is open, else when it expires.

    def _keep_waiting(self, channel: ClientChannel, cause: str) -> None:
        """Ends a connection in order, and keeps its session for the next one."""
        assert self._tasks is not None
        self._tasks.start_soon(partial(channel.leave, cause, returns=True, syncs=True))

    def _leave(self, channel: ClientChannel, cause: str, *, may_reclaim: bool) -> None:
        """Ends a connection in order, and its session with it. Without `may_reclaim` it loses its locks."""
        assert self._tasks is not None
        channel.session.may_reclaim &= may_reclaim
        channel.has_detached = True
        self._tasks.start_soon(partial(channel.leave, cause, returns=False, syncs=True))

    def _evict(self, channel: ClientChannel, cause: str, refusal: errors.AspenError) -> None:
        """Ends a connection and its session at once, with `refusal` as the last frame."""
        channel.has_detached = True
        channel.end(cause, refusal)

    def evict(self, which: str) -> list[dict[str, Any]]:
        """Ends the sessions with this client name or id at once, which frees their locks. Returns them."""
        evicted = {key: row for key, row in self._rows().items() if which in (row["client"], row["id"])}
        for key in evicted:
            if key in self._channels:
                self._leave(self._channels[key], "an administrator has evicted it", may_reclaim=False)
            else:
                self._sessions[key].may_reclaim = False
                self._end(key)
        self._counts["evicted_total"] += len(evicted)
        return list(evicted.values())

    def _ended(self, channel: ClientChannel) -> None:
        key = channel.session.key
        del self._channels[key]
        self.member.reserve.forget(key)
        self.directories.remove(channel.notify)
        if not self._channels:
            self._access.sessions.discard(self._connected)
        self._counts.update(_traffic(channel))
        log.info("clients: client=%s disconnected: %s", channel.session.grant.client, channel.cause)
        self._ends_at[key] = channel.heard_at + SESSION_S
        if channel.has_detached or not channel.session.handles:
            self._end(key)

    async def _expire(self) -> None:
        for channel in self._channels.values():
            channel.keep_unnamed()
        for key in [key for key, end in self._ends_at.items() if end <= trio.current_time()]:
            self._counts["expired_total"] += 1
            self._end(key, has_grace=False)

    def _end(self, key: bytes, *, has_grace: bool = True) -> trio.Event:
        """Ends a session without a connection. The event is set when its files are closed."""
        session = self._sessions.pop(key)
        self._ends_at.pop(key, None)
        self._renews_at.pop(key, None)
        assert self._tasks is not None
        self._endings[session] = trio.Event()
        self._tasks.start_soon(self._close, session, dict(session.handles), has_grace)
        session.take_all()  # `_close` has got a copy of the handles
        del self._records[key]
        self._recoverable.pop(key, None)
        self._heads.pop(key, None)
        return self._endings[session]

    async def _close(self, session: Session, opened: Mapping[int, Opened], has_grace: bool) -> None:
        """Leaves the locks and files of an ended session for the client's next one, and then closes them."""
        inos = {file.ino for file in opened.values() if file.path.tree == FILES}
        await session.leave_locks(opened.values(), has_grace=has_grace)
        if session.kept is None:
            may_return = has_grace and session.may_reclaim
            await self._leave_receipt(session, opened, parked=inos if may_return else set())
        else:
            with trio.move_on_after(_ENDING_S), suppress(errors.AspenError):  # its client may then get ESTALE
                await self._leave_table(session, session.kept, inos)
        await session.close(opened.values())
        self._endings.pop(session).set()

    async def _leave_table(self, session: Session, kept: KeptFiles, inos: set[int]) -> None:
        """Holds the open files `inos` for a client that has slots, or frees them if it cannot return."""
        await self._commit_accepted()
        if session.is_unmounted:
            await self.resources.store.lease_revoke(kept.head.lease)
        elif session.may_reclaim:
            await kept.hold(lambda: inos)
        else:
            await kept.free()

    async def _leave_receipt(self, session: Session, opened: Mapping[int, Opened], parked: set[int]) -> None:
        """Stores the receipt for a client that has no slots, and keeps the files `parked` for a while."""
        synced: list[int] = []
        may_write = not session.is_admitted or session.grant.stored.export.is_writable
        if session.name and session.outcomes is not None and may_write:
            with trio.move_on_after(_ENDING_S), suppress(errors.AspenError):  # its client then has none
                await session.commit(opened, synced, uploads=False)
                await self._receipts.keep(session.name, Receipt(tuple(session.outcomes), tuple(synced)))
        with trio.move_on_after(_ENDING_S), suppress(errors.AspenError):  # its client then gets ESTALE
            await self.member.files.tree.orphans.park(parked, int(SESSION_S * 1000))

    async def drain(self, hands_over: bool) -> None:
        """Sends all clients away in order. For a successor their sessions stay."""
        self._is_stopping = True
        cause = "the member is restarting" if hands_over else "the member has stopped"
        await self._send_away(cause, returns=hands_over)
        # A successor gets a session's outcomes only if they are complete, so no call may still run.
        for key, session in self._sessions.items():
            is_busy = key in self._channels and self._channels[key].is_busy
            if session.name and session.outcomes is not None and not is_busy:
                self._recoverable[key] = RecoveryRecord(session.name, session.tag, tuple(session.outcomes))

    async def _prepare_removal(self, sender: int, body: object) -> None:
        self._refuses_until = trio.current_time() + SESSION_S
        with trio.CancelScope(shield=True):
            await self._send_away("the member is being removed", returns=False)

    async def _send_away(self, cause: str, returns: bool) -> None:
        async with trio.open_nursery() as nursery:
            for channel in self._channels.values():
                channel.has_detached |= not returns
                nursery.start_soon(partial(channel.leave, cause, returns=returns, syncs=True))
        if not returns:
            for key in self._sessions.keys() - self._channels.keys():
                self._end(key)
        with trio.move_on_after(_ENDING_S / 4 if returns else _ENDING_S):
            for channel in list(self._channels.values()):
                await channel.is_idle.wait()
            for ending in list(self._endings.values()):
                await ending.wait()

    # --- status ---

    def _rows(self) -> dict[bytes, dict[str, Any]]:
        return {key: _row(session, self._channels.get(key)) for key, session in self._sessions.items()}

    def sessions(self) -> list[dict[str, Any]]:
        return list(self._rows().values())

    def figures(self) -> Mapping[str, int]:
        channels = self._channels.values()
        totals = Counter(self._counts)
        for channel in channels:
            totals.update(_traffic(channel))
        counted = ("calls", "received_bytes", "sent_bytes", "refused", "revoked", "evicted", "expired")
        return {
            "connected": len(channels),
            "sessions": len(self._sessions),
            "open_files": sum(len(session.handles) for session in self._sessions.values()),
            "inodes": sum(len(channel.cache.known) for channel in channels),
            "unsent_bytes": sum(channel.queued_bytes for channel in channels),
            **{f"{name}_total": totals[f"{name}_total"] for name in counted},
        }


def _key(id_: bytes, grant: Grant) -> bytes:
    """Returns the key of a session, which only the same client with the same holder can resume."""
    return hashlib.sha256(id_ + grant.holder.encode()).digest()[: protocol.ID_BYTES]


def _row(session: Session, channel: ClientChannel | None) -> dict[str, Any]:
    """Describes a session for `aspen client list`. The fields of a missing grant or connection are None."""
    grant = session.grant if session.is_admitted else None
    return {
        "id": hashlib.sha256(session.key).hexdigest()[:8],
        "client": grant and grant.client,
        "export": grant and grant.stored.export.name,
        "login": (channel and channel.attach.method) or None,
        "connected": channel is not None,
        "address": channel and channel.address,
        "host": channel and channel.attach.host,
        "release": channel and channel.attach.release,
        "since_ns": channel and channel.since_ns,
        "calls": channel and channel.call_count,
        "open_files": len(session.handles),
    }


def _traffic(channel: ClientChannel) -> dict[str, int]:
    return {
        "calls_total": channel.call_count,
        "received_bytes_total": channel.stream.bytes_received,
        "sent_bytes_total": channel.stream.bytes_sent,
    }
