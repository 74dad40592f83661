"""Renews this node's certificate, signs those of other nodes, and rotates the cluster's CA.

Belongs here: the requests `ca.*`, the row `c/authority`, the steps of a rotation. Not here: the files
(`credentials.py`), admitting new nodes (`admission.py`).

The row lists the CAs that the cluster trusts and names the one that signs; it holds no secret. Only voters
have the CA keys, so that every leader can sign; a new voter requests them from another one over TLS. One loop
reconciles the local files with the row, and may be interrupted at any point.

    c/authority  ->  msgpack map {certificates: [DER, …], signing: SHA-256 of a public key, endorsements}

Rotation (`CertificateManager.rotate`) runs on a voter. It may be interrupted anywhere and started again, also
on another voter:

1. Add a new key beside the old one. Then the row names both CAs; the old one signs.
2. Wait until every member trusts both, and every voter has both keys (`ca.state`).
3. Change the row so that the new one signs. Members get new certificates.
4. Wait until every member shows a certificate of the new CA.
5. Change the row to name the new CA alone. Members drop the old one and its key.

The rotation waits for members that are down: start or remove them. If no voter has a key, it was lost with
the node that made it, and step 1 is repeated. Tickets made before step 3 become invalid with it.

With an overlap, step 3 adds an *endorsement* to the row: the old CA's certificate, the SHA-256 of the new
one's, the old key's signature over `aspenfs next CA 1`, a zero byte and that digest, and the end of the
overlap. Until then members append it to their answer about CAs, so that a client can follow up to eight
missed rotations. Members trust the old CA no longer than without it. A rotation without an overlap removes
all endorsements.
"""

import contextlib
import logging
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

import msgpack
import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from aspenfs import errors
from aspenfs.cluster.peers import ca, credentials
from aspenfs.cluster.peers.address_book import MemberContact
from aspenfs.cluster.peers.ca import ClusterCa, NodeName
from aspenfs.cluster.peers.credentials import NodeCredentials
from aspenfs.cluster.peers.endorsements import ENDORSEMENTS_MAX, Endorsement, endorse
from aspenfs.cluster.peers.network import PeerNetwork
from aspenfs.errors import AccessDenied, AspenError, InvalidArgument, NotSupported
from aspenfs.host.loop import recurring
from aspenfs.host.state_directory import identity
from aspenfs.limits import CA_CHECK_S, PROPOSAL_TIMEOUT_MS
from aspenfs.seams import Clock
from aspenfs.state_machine.clocks.cluster_time import compared
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import EQUAL, absent, compare_mod_revision, put

log = logging.getLogger(__name__)

ROW_KEY: Final = b"c/authority"
RENEW = "ca.renew"
KEYS = "ca.keys"
STATE = "ca.state"


_chance = random.Random()  # a private generator, so that a global seed cannot make nodes act in step

_RETRY_S = 0.5  # at first, then twice as long each time
_LOST_S = 5  # a key that no voter has by then was lost with the node that made it
_ANOTHER = "another rotation is under way: wait for it, or try again"
_ASK_S = PROPOSAL_TIMEOUT_MS / 1000


class CertificateHost(Protocol):
    """The membership queries that the certificate manager needs; `MemberManager` implements them."""

    def table(self) -> Mapping[int, MemberContact]: ...

    def is_voter(self, node: int) -> bool: ...

    def name_of(self, node: int) -> str: ...


class AuthorityRow(NamedTuple):
    """The row `c/authority`: the CAs that the cluster trusts, which are two during a rotation."""

    certificates: tuple[x509.Certificate, ...]
    signing: bytes  # fingerprint of the one that signs
    endorsements: tuple[Endorsement, ...] = ()  # oldest first

    def pack(self) -> bytes:
        fields: dict[str, object] = {
            "certificates": [ca.der(certificate) for certificate in self.certificates],
            "signing": self.signing,
        }
        if self.endorsements:
            fields["endorsements"] = self.endorsements
        packed: bytes = msgpack.packb(fields)
        return packed

    @property
    def fingerprints(self) -> set[bytes]:
        return {ca.fingerprint(certificate) for certificate in self.certificates}


def read_row(store: Store) -> tuple[AuthorityRow, int] | None:
    """Returns the row `c/authority` and its mod revision, or None if there is no CA yet."""
    record = store.get(ROW_KEY)
    if record is None:
        return None
    fields = msgpack.unpackb(record.value)
    row = AuthorityRow(
        tuple(ca.load_certificates(fields["certificates"])),
        fields["signing"],
        tuple(map(Endorsement._make, fields.get("endorsements", ()))),
    )
    return row, record.mod_revision


class RotationProgress(NamedTuple):
    """How far a node is in a CA rotation. Each CA is named by its fingerprint."""

    trusted: tuple[bytes, ...]  # the CAs that it trusts
    issuer: bytes  # the CA that has signed its certificate
    keys: tuple[bytes, ...]  # the CAs whose keys it has


class CertificateManager:
    """Keeps this node's certificate and CA keys up to date, and signs for other nodes. Needs credentials."""

    def __init__(self, network: PeerNetwork, store: Store, cluster: CertificateHost, clock: Clock) -> None:
        self._network = network
        self._store = store
        self._cluster = cluster
        self._clock = clock
        self._directory = network.credentials.directory
        self._authorities = credentials.authorities(self._directory)
        self._stirred = trio.Event()
        self._lock = trio.Lock()  # held while reconciling
        network.handle(RENEW, self._renew_for)
        network.handle(KEYS, self._hand_out_keys)
        network.handle(STATE, self._answer_state)

    @property
    def bundle(self) -> Sequence[x509.Certificate]:
        return self._network.credentials.bundle

    @property
    def signing_fingerprint(self) -> bytes:
        """The fingerprint of the CA that currently signs, which tickets carry."""
        stored = read_row(self._store)
        return stored[0].signing if stored is not None else ca.fingerprint(self.bundle[0])

    @property
    def expires_ns(self) -> int:
        """The wall-clock time at which this node's certificate expires."""
        return ca.expires_ns(self._network.credentials.certificate)

    def endorsements(self) -> tuple[Endorsement, ...]:
        """Returns the endorsements of the rotations whose overlap has not ended."""
        stored = read_row(self._store)
        now_ns = self._clock.time_ns()
        if stored is None:
            return ()
        row, _ = stored
        return tuple(endorsement for endorsement in row.endorsements if now_ns < endorsement.ends_ns)

    # --- signing ---

    def check_signs(self) -> None:
        """Raises NotSupported unless this node holds the key of the CA that signs."""
        self._signing()

    def sign(self, public_key: ec.EllipticCurvePublicKey, name: NodeName) -> x509.Certificate:
        """Signs a node's certificate. Raises NotSupported if this node lacks the CA's key."""
        return ca.sign(self._signing(), public_key, name, self._clock.time_ns())

    def _signing(self) -> ClusterCa:
        authority = self._signing_here()
        if authority is None:
            raise NotSupported(
                f"node {self._network.node_id} cannot sign certificates: it does not hold the "
                "key of the CA (yet)"
            )
        return authority

    def _signing_here(self) -> ClusterCa | None:
        """Returns the CA that signs, or None if this node lacks its key."""
        stored = read_row(self._store)
        by_fingerprint = {authority.fingerprint: authority for authority in self._authorities}
        if stored is None:
            return self._authorities[0] if self._authorities else None
        return by_fingerprint.get(stored[0].signing)

    async def establish(self) -> None:
        """Stores the founding node's CA in the row `c/authority`, unless that row exists."""
        if read_row(self._store) is None:
            row = AuthorityRow(tuple(self.bundle), ca.fingerprint(self.bundle[0]))
            done = await self._store.txn([absent(ROW_KEY)], [put(ROW_KEY, row.pack())])
            await self._store.committed(done.revision)

    # --- requests of other nodes ---

    async def _renew_for(self, peer: int, body: Any) -> bytes:
        """Answers `ca.renew` with a certificate (DER) for the request's key, always in the sender's name."""
        if type(body) is not bytes:
            raise InvalidArgument("malformed renewal request: expected a certificate signing request")
        member = self._cluster.table().get(peer)
        if member is None or member.state == "removed" or not member.log_id:
            raise AccessDenied(f"node {peer} cannot get a certificate: it is not a member")
        name = NodeName(self._network.credentials.name.cluster_id, peer, member.log_id)
        certificate = self.sign(ca.check_request(body), name)
        log.info("ca: node=%d certificate renewed", peer)
        return ca.der(certificate)

    async def _hand_out_keys(self, peer: int, body: Any) -> bytes:
        """Answers `ca.keys`: returns all CA keys as PEM. Raises AccessDenied unless the sender is a voter."""
        if not self._cluster.is_voter(peer):
            raise AccessDenied(f"node {peer} is not a voter: only voters may hold the keys of the CA")
        if not self._authorities:
            raise NotSupported(
                f"node {self._network.node_id} cannot send the keys of the CA: "
                f"it does not have {identity.CA_KEY_FILE}"
            )
        return ca.keys_pem(authority.key for authority in self._authorities)

    async def _answer_state(self, peer: int, body: Any) -> RotationProgress:
        return self.state()

    def state(self) -> RotationProgress:
        shown = self._network.credentials
        issuer = ca.issued_by(shown.certificate, shown.bundle)
        return RotationProgress(
            tuple(map(ca.fingerprint, shown.bundle)),
            ca.fingerprint(issuer) if issuer else b"",
            tuple(authority.fingerprint for authority in self._authorities),
        )

    # --- the loop ---

    def stir(self) -> None:
        """Wakes the reconciling loop, for example after a change of the configuration."""
        self._stirred.set()

    async def run(self) -> None:
        """Reconciles the local files with the row until cancelled. Failures are logged and retried."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_row)
            complaint = ""  # the text of the last attempt's error, which is logged only once
            pause_s = float(CA_CHECK_S)
            while True:
                self._stirred = trio.Event()
                try:
                    await self._reconcile_locked()
                    complaint = ""
                    pause_s = float(CA_CHECK_S)
                    recurring.CA.succeeded()
                except (AspenError, OSError) as error:
                    recurring.CA.failed(error)
                    pause_s = min(2 * pause_s, CA_CHECK_S) if complaint else _RETRY_S
                    if str(error) != complaint:
                        complaint = str(error)
                        log.info("ca: not up to date yet: %s", complaint)
                with trio.move_on_after(pause_s * _chance.uniform(0.5, 1.0)):
                    await self._stirred.wait()

    async def _watch_row(self) -> None:
        """Wakes the loop when the row changes. The loop reads the row itself, so lost events do no harm."""
        while True:
            try:
                async for _ in self._store.watch(ROW_KEY, ROW_KEY + b"\0"):
                    self.stir()
            except errors.Lagged, errors.Compacted:
                self.stir()

    async def _reconcile_locked(self) -> None:
        async with self._lock:
            await self._reconcile()

    async def _reconcile(self) -> None:
        """Brings this node's files in line with the row.

        It trusts new CAs first and drops old ones last, so it always trusts the CA of its own certificate.
        """
        stored = read_row(self._store)
        if stored is None:
            return  # not established yet, or this node has not caught up
        row = stored[0]
        shown = self._network.credentials
        if not row.fingerprints <= set(map(ca.fingerprint, shown.bundle)):
            await self._install(shown.certificate, _merge_bundles(shown.bundle, row.certificates))
        if self._cluster.is_voter(self._network.node_id):
            await self._obtain_keys(row)
        elif self._authorities:
            await self._give_up_keys(row)
        await self._renew(row)
        await self._drop(row)

    async def _obtain_keys(self, row: AuthorityRow) -> None:
        """Fetches missing CA keys from other voters, so that this voter can sign when it leads."""
        missing = row.fingerprints - self._held()
        for peer in self._voters() if missing else ():
            with contextlib.suppress(AspenError):
                pem = await self._network.request(peer, KEYS, None, timeout_s=_ASK_S)
                keys = ca.load_keys(pem) if type(pem) is bytes else []
                await self._add_keys(key for key in keys if ca.key_fingerprint(key.public_key()) in missing)
            missing = row.fingerprints - self._held()
            if not missing:
                log.info("ca: keys received")
        if missing:
            raise NotSupported("no connected voter has all keys of the CA")

    def _held(self) -> set[bytes]:
        return {authority.fingerprint for authority in self._authorities}

    async def _give_up_keys(self, row: AuthorityRow) -> None:
        """Deletes the CA keys on a node that is no voter, once a voter has confirmed that it holds them.

        That way an outdated view of the configuration never loses a key.
        """

        def check_holds_all(answer: Any) -> None:
            if not row.fingerprints <= set(_parse_progress(answer).keys):
                raise NotSupported("cannot fetch the keys of the CA: no voter that answered has all of them")

        await self._ask_voters(STATE, None, check_holds_all)
        await self._keep_keys(set())
        log.info("ca: keys removed, this node is no voter")

    async def _add_keys(self, keys: Iterable[ec.EllipticCurvePrivateKey]) -> None:
        """Adds CA keys to ca.key. A key is used only once its certificate is in ca.crt too."""
        await trio.to_thread.run_sync(credentials.add_authority_keys, self._directory, list(keys))
        self._authorities = credentials.authorities(self._directory)

    async def _keep_keys(self, fingerprints: set[bytes]) -> None:
        """Deletes all CA keys except those with these fingerprints."""
        await trio.to_thread.run_sync(credentials.keep_authority_keys, self._directory, fingerprints)
        self._authorities = credentials.authorities(self._directory)

    async def _renew(self, row: AuthorityRow) -> None:
        """Renews this node's certificate after two thirds of its lifetime, or if another CA signs now."""
        shown = self._network.credentials
        issuer = ca.issued_by(shown.certificate, shown.bundle)
        due = ca.is_due(shown.certificate, (await compared(self._clock)).request_ns)
        if not due and issuer is not None and ca.fingerprint(issuer) == row.signing:
            return
        key = credentials.node_key(self._directory)
        assert key is not None
        if self._signing_here() is not None:
            certificate = self.sign(key.public_key(), shown.name)
        else:
            request = ca.request(ca.keys_pem([key]), f"node {shown.name.node_id}")
            certificate = await self._ask_voters(RENEW, request, self._read_renewed)
        if ca.name_of(certificate) != shown.name:
            raise InvalidArgument("the received certificate is for another node")
        await self._install(certificate, shown.bundle)
        log.info("ca: certificate renewed")

    def _read_renewed(self, der: Any) -> x509.Certificate:
        """Loads a renewed certificate.

        Raises InvalidArgument if it expires soon, which would lock this node out.
        """
        (certificate,) = ca.load_certificates([der])
        if ca.is_due(certificate, self._clock.time_ns()):
            raise InvalidArgument(
                "a voter signed a certificate that is already due for renewal: the clock of that voter, or "
                "of this node, is wrong"
            )
        return certificate

    async def _drop(self, row: AuthorityRow) -> None:
        """Removes the CAs that the cluster no longer trusts, and their keys. Call it after `_renew`."""
        shown = self._network.credentials
        if set(map(ca.fingerprint, shown.bundle)) == row.fingerprints:
            return
        await self._install(shown.certificate, row.certificates)
        if self._authorities:
            await self._keep_keys(row.fingerprints)

    async def _install(self, certificate: x509.Certificate, bundle: Sequence[x509.Certificate]) -> None:
        installed: NodeCredentials = await trio.to_thread.run_sync(
            credentials.install, self._directory, certificate, bundle
        )
        self._authorities = credentials.authorities(self._directory)
        self._network.set_credentials(installed)

    async def _ask_voters[T](self, kind: str, body: Any, read: Callable[[Any], T]) -> T:
        """Asks one voter after another, and returns `read(answer)` of the first for which that succeeds."""
        failure: AspenError = errors.PeerUnreachable("no voter is connected")
        for peer in self._voters():
            try:
                return read(await self._network.request(peer, kind, body, timeout_s=_ASK_S))
            except AspenError as error:
                failure = error
        raise failure

    def _voters(self) -> list[int]:
        """Returns the connected voters, in random order."""
        voters = [peer for peer in self._network.connected() if self._cluster.is_voter(peer)]
        return _chance.sample(voters, len(voters))

    # --- rotation ---

    async def rotate(self, progress: Callable[[str], object], overlap_s: int = 0) -> None:
        """Replaces the cluster's CA, without a moment in which two members do not trust each other.

        Call it on a voter, preferably the leader. After an interruption it can be called again on any voter:
        the row records the progress. It waits for every member, so remove those that will not come back. The
        steps:

        1. Make and store a key. The row lists both CAs; the old one signs.
        2. Wait until every member trusts both CAs, and every voter has both keys.
        3. The row names the new CA as the signer; members renew their certificates.
        4. Wait until every member has a certificate of the new CA.
        5. The row lists only the new CA; members stop trusting the old one and delete its key.

        For `overlap_s`, clients that know only the old CA can learn the new one. 0 ends earlier overlaps too.
        """
        row, revision = await self._begin_rotation(progress)
        new = row.certificates[-1]
        fingerprint = ca.fingerprint(new)
        endorsed = self._endorse(row, overlap_s) if overlap_s else ()
        if row.signing != fingerprint:  # else an interrupted rotation has done steps 2 and 3
            await self._wait_for_all_members(
                revision, _has_both(row.fingerprints), "to trust the new CA", progress
            )
            row = row._replace(signing=fingerprint, endorsements=endorsed)
            revision = await self._write_row(row, revision)
        await self._wait_for_all_members(
            revision, lambda state, voter: state.issuer == fingerprint, "to renew its certificate", progress
        )
        revision = await self._write_row(AuthorityRow((new,), fingerprint, endorsed), revision)
        await self._wait_for_all_members(
            revision, lambda state, voter: state.trusted == (fingerprint,), "to forget the old CA", progress
        )

    def _endorse(self, row: AuthorityRow, overlap_s: int) -> tuple[Endorsement, ...]:
        """Returns the current endorsements, and one more in which the old CA endorses the new one.

        Raises NotSupported without the old CA's key.
        """
        old, new = row.certificates
        for former in self._authorities:
            if former.certificate == old:
                endorsement = endorse(former, new, self._clock.time_ns() + overlap_s * 10**9)
                earlier = [other for other in self.endorsements() if other.former != endorsement.former]
                return (*earlier, endorsement)[-ENDORSEMENTS_MAX:]
        raise NotSupported(
            "an overlap needs the key of the old CA: run the command on a voter that holds that key"
        )

    async def _begin_rotation(self, progress: Callable[[str], object]) -> tuple[AuthorityRow, int]:
        """Starts or resumes a rotation. Returns the row with both CAs, the newer last, and its mod revision.

        Raises NotSupported if this node lacks the signing key.
        """
        row, revision = self._known_row()
        self.check_signs()
        signing = next(
            certificate for certificate in row.certificates if ca.fingerprint(certificate) == row.signing
        )
        if len(row.certificates) > 1:  # a rotation was interrupted
            if row.signing == ca.fingerprint(row.certificates[-1]):
                return row, revision
            if await self._wait_for_keys(row):
                return row, revision
            progress("the new CA was lost with the node that created it: creating another one")
        else:
            progress("creating a new CA")
        async with self._lock:
            authority = ca.new_authority(self._name(), self._clock.time_ns())
            await self._add_keys([authority.key])  # the key must be on disk before the row names its CA
            row = row._replace(certificates=(signing, authority.certificate))
            return row, await self._write_row(row, revision)

    async def _wait_for_keys(self, row: AuthorityRow) -> bool:
        """Tries for a few seconds to obtain the keys of all CAs in `row`. Returns whether it has them."""
        with trio.move_on_after(_LOST_S):
            while not row.fingerprints <= self._held():
                with contextlib.suppress(AspenError):
                    await self._reconcile_locked()
                await trio.sleep(_RETRY_S / 2)
            return True
        return False

    def _name(self) -> str:
        here = identity.read(self._directory)
        assert here is not None
        return here.name

    def _known_row(self) -> tuple[AuthorityRow, int]:
        stored = read_row(self._store)
        if stored is None:
            raise NotSupported("this cluster has no CA yet: `aspen ticket create` creates it")
        return stored

    async def _write_row(self, row: AuthorityRow, revision: int) -> int:
        """Writes the row and returns its new mod revision.

        Raises Conflict if the row has changed since `revision`.
        """
        unchanged = compare_mod_revision(ROW_KEY, EQUAL, revision)
        done = await self._store.txn([unchanged], [put(ROW_KEY, row.pack())])
        if not done.succeeded:
            raise errors.Conflict(_ANOTHER)
        await self._store.committed(done.revision)
        self.stir()
        return done.revision

    async def _wait_for_all_members(
        self,
        revision: int,
        condition: Callable[[RotationProgress, bool], bool],
        what: str,
        progress: Callable[[str], object],
    ) -> None:
        """Waits until `condition(its progress, whether it votes)` holds for every member.

        Raises Conflict if another rotation changes the row.
        """
        last_line = ""
        while True:
            if self._known_row()[1] != revision:
                raise errors.Conflict(_ANOTHER)
            missing = []
            for node, member in sorted(self._cluster.table().items()):
                if member.state != "removed" and not await self._fulfils(node, condition):
                    missing.append(node)
            if not missing:
                return
            line = f"waiting for {', '.join(map(self._cluster.name_of, missing))} {what}"
            for node in sorted({*missing} - {self._network.node_id, *self._network.connected()}):
                name = self._cluster.name_of(node)
                line += (
                    f"; {name} is unreachable: start it, or if it is lost, run `aspen member remove {name}`"
                )
            if line != last_line:
                progress(line)
                last_line = line
            await trio.sleep(_RETRY_S)

    async def _fulfils(self, node: int, condition: Callable[[RotationProgress, bool], bool]) -> bool:
        if node == self._network.node_id:
            return condition(self.state(), self._cluster.is_voter(node))
        try:
            state = _parse_progress(await self._network.request(node, STATE, None, timeout_s=_ASK_S))
        except AspenError:
            return False
        return condition(state, self._cluster.is_voter(node))


def _parse_progress(answer: Any) -> RotationProgress:
    match answer:
        case (tuple() as trusted, bytes() as issuer, tuple() as keys):
            if all(type(fingerprint) is bytes for fingerprint in (*trusted, *keys)):
                return RotationProgress(trusted, issuer, keys)
    raise InvalidArgument("malformed response to ca.state")


def _has_both(fingerprints: set[bytes]) -> Callable[[RotationProgress, bool], bool]:
    def condition(state: RotationProgress, voter: bool) -> bool:
        return fingerprints <= set(state.trusted) and (not voter or fingerprints <= set(state.keys))

    return condition


def _merge_bundles(
    first: Sequence[x509.Certificate], second: Sequence[x509.Certificate]
) -> list[x509.Certificate]:
    known = set(map(ca.fingerprint, first))
    return [*first, *(certificate for certificate in second if ca.fingerprint(certificate) not in known)]
