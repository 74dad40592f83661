"""The storage, clock and caches that all handlers of one PKI mount share.

Rows that the parts of the engine keep:

    ca                          issuers, keys, settings (`state.py`)
    role/NAME                   `roles.py`
    cert/SERIAL                 a certificate, in DER
    expiry/TIME.SERIAL          finds what has expired without reading the rest (`tidy.py`). Its value is who
                                has requested the certificate: `CallerIdentity.lineage`, or for a CA the
                                lines of `authority_marks`
    revoked/SERIAL, crl/...     `revocation.py`
    tidy                        `tidy.py`
    files/...                   `owned.py`

Parsed rows are cached by revision. Each request checks the revision, since another node may have changed the
row.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Set
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from aspenfs import errors
from aspenfs.features.access.core.executor import Executor, KeyGeneration
from aspenfs.features.access.core.mounts import Tuning
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.secrets.core.pki import keys, roles, state
from aspenfs.features.secrets.core.pki.authority import PkiAuthority, expiry_s
from aspenfs.features.secrets.core.pki.keys import KeyKind, PrivateKey
from aspenfs.features.secrets.core.pki.roles import PkiRole
from aspenfs.features.secrets.core.pki.state import PkiState
from aspenfs.lru import Lru
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine.retry import Retry

_ROLES_MAX: Final = 256  # parsed roles in the cache
Rows = Mapping[str, bytes | None]

_PAGE_ROWS: Final = 256  # decrypted at a time


class EncodedCrlEntries(NamedTuple):
    """The DER entries of a CRL for all generations before `until`. Valid while the head's `swept` equals this
    one.
    """

    until: int = 0
    swept: int = 0
    der: bytes = b""


class BuiltCrl(NamedTuple):
    """A cached CRL in DER. `made_of` has the revisions of the head and the authority that it was
    built from.
    """

    made_of: tuple[int, int]
    entries: EncodedCrlEntries
    der: bytes


class PkiMount:
    def __init__(
        self,
        storage: EngineStorage,
        clock: Clock,
        entropy: Entropy,
        work: Executor,
        tuned: Callable[[], Tuning],
    ) -> None:
        self.storage = storage
        self.clock = clock
        self.entropy = entropy
        self.work = work
        self.tuned = tuned
        self._authority = PkiAuthority(PkiState(), 0)
        self._roles: Lru[str, tuple[int, PkiRole]] = Lru(_ROLES_MAX)
        self.crls: dict[tuple[str, bool], BuiltCrl] = {}

    def forget(self) -> None:
        """Drops the cached issuers and private keys from memory."""
        self._authority = PkiAuthority(PkiState(), 0)

    def now_s(self) -> int:
        return self.clock.time_ns() // 1_000_000_000

    def new_id(self) -> str:
        """Returns a random UUID (RFC 9562 §5.4)."""
        number = int.from_bytes(self.entropy.random_bytes(16), "big")
        number = number & ~(0xF << 76) | 0x4 << 76  # the version, 4
        number = number & ~(0x3 << 62) | 0x2 << 62  # the variant
        text = f"{number:032x}"
        return "-".join((text[:8], text[8:12], text[12:16], text[16:20], text[20:]))

    def new_serial(self) -> int:
        """Returns a serial number of 159 random bits: RFC 5280 §4.1.2.2 allows 20 bytes, including the sign
        bit.
        """
        serial = int.from_bytes(self.entropy.random_bytes(20), "big") >> 1
        return serial or self.new_serial()  # it must not be 0

    async def make_key(self, wanted: KeyKind) -> PrivateKey:
        if wanted.type == "rsa":
            return await self.work(KeyGeneration(lambda: keys.new_key(wanted)))
        return keys.new_key(wanted)

    async def signing[T](self, key: PrivateKey, sign: Callable[[], T]) -> T:
        """Calls `sign` and returns its result: off the event loop if `key` is RSA, which takes up
        to 20 ms.
        """
        return await self.work(sign) if isinstance(key, RSAPrivateKey) else sign()

    # --- reading ---

    async def authority(self) -> PkiAuthority:
        """Returns the mount's current issuers and keys. They are parsed again only if their row has
        changed.
        """
        stat = self.storage.stat(state.ROW)
        if stat is None:
            return PkiAuthority(PkiState(), 0)
        if stat.revision != self._authority.revision:
            entry = await self.storage.get(state.ROW)
            if entry is None:
                return PkiAuthority(PkiState(), 0)
            self._authority = PkiAuthority(PkiState.unpacked(entry.value), entry.revision)
        return self._authority

    async def role(self, name: str) -> PkiRole | None:
        path = f"role/{name}"
        stat = self.storage.stat(path)
        cached = self._roles.get(name)
        if stat is None:
            return None
        if cached is not None:
            revision, role = cached
            if revision == stat.revision:
                return role
        entry = await self.storage.get(path)
        if entry is None:
            return None
        role = roles.unpacked(entry.value)
        self._roles.keep(name, (entry.revision, role))
        return role

    # --- writing ---

    async def change[T](
        self, decide: Callable[[PkiAuthority], tuple[PkiState, T]], rows: Rows | None = None
    ) -> T:
        """Commits a new state together with `rows`, and retries on a conflict with a concurrent change.

        `decide` maps the current authority to (new state, result), and may run several times. Returns the
        result.
        """

        async def attempt() -> T:
            authority = await self.authority()
            new, result = decide(authority)
            changes = {state.ROW: new.packed(), **(rows or {})}
            await self.storage.commit(changes, {state.ROW: authority.revision})
            return result

        return await retry_on_conflict(attempt)

    async def signed(
        self,
        key: PrivateKey,
        sign: Callable[[int], x509.Certificate],
        *,
        store: bool = True,
        holder: str = "",
    ) -> x509.Certificate:
        """Calls `sign` with a new serial number, and returns the certificate.

        With `store`, the certificate is also committed, on condition that no other one has that serial
        number.
        """

        async def attempt() -> x509.Certificate:
            certificate = await self.signing(key, partial(sign, self.new_serial()))
            if store:
                path = f"cert/{serial_path(certificate.serial_number)}"
                await self.storage.commit(certificate_rows(certificate, holder), {path: 0})
            return certificate

        return await retry_on_conflict(attempt)


async def requested_by(mount: PkiMount, marks: Set[str]) -> list[str]:
    """Returns the serial numbers of the valid certificates that a holder has requested."""
    serials = list[str]()
    after = f"{mount.now_s():010x}"
    while names := mount.storage.names("expiry/", after=after, limit=_PAGE_ROWS):
        after = names[-1]
        entries = await mount.storage.get_many([f"expiry/{name}" for name in names])
        serials += (
            name.partition(".")[2]
            for name, entry in zip(names, entries, strict=True)
            if entry and not marks.isdisjoint(entry.value.decode().splitlines())
        )
    return [serial_text(serial) for serial in serials if not mount.storage.stat(f"revoked/{serial}")]


def authority_marks(marks: Iterable[str]) -> list[str]:
    """Returns how a CA's certificate records its requester.

    Plain marks would make the requester's revocation revoke the CA, also at a member of an earlier release.
    """
    return [f"ca-of:{mark}" for mark in marks]


async def requester(mount: PkiMount, certificate: x509.Certificate) -> str:
    """Returns the `CallerIdentity.lineage` of a certificate's requester, or "" if the mount has none."""
    entry = await mount.storage.get(_expiry_row(certificate)) if certificate.serial_number > 0 else None
    return entry.value.decode() if entry else ""


async def retry_on_conflict[T](attempt: Callable[[], Awaitable[T]]) -> T:
    """Runs `attempt`, and retries it on Conflict."""
    retry = Retry("somebody else has changed it")
    while retry.attempt():
        with suppress(errors.Conflict):
            return await attempt()


def certificate_rows(certificate: x509.Certificate, holder: str = "") -> dict[str, bytes | None]:
    return {
        f"cert/{serial_path(certificate.serial_number)}": certificate.public_bytes(Encoding.DER),
        _expiry_row(certificate): holder.encode(),
    }


def _expiry_row(certificate: x509.Certificate) -> str:
    return f"expiry/{expiry_s(certificate):010x}.{serial_path(certificate.serial_number)}"


def serial_path(serial: int) -> str:
    """Formats a serial number for storage paths: hexadecimal, in whole bytes."""
    return serial.to_bytes(max(1, (serial.bit_length() + 7) // 8), "big").hex()


def serial_text(serial: int | str) -> str:
    """Formats a serial number for display, as in 3f:0a:92."""
    path = serial if isinstance(serial, str) else serial_path(serial)
    return bytes.fromhex(path).hex(":")
