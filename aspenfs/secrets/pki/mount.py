"""Mount: what all operations of one PKI mount share: its rows, the time, and what was parsed of them.

Rows that the parts of the engine keep:

    ca                          issuers, keys, settings (`state.py`)
    role/NAME                   `roles.py`
    cert/SERIAL                 a certificate, in DER
    expiry/TIME.SERIAL          finds what has expired without reading the rest (`tidy.py`)
    revoked/SERIAL, crl/...     `revocation.py`
    tidy                        `tidy.py`

What is parsed is kept by the revision of its row: another node may have changed it, so each request reads it.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final, NamedTuple, TypeVar

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from aspenfs import errors
from aspenfs.lru import Lru
from aspenfs.seams import Clock, Entropy
from aspenfs.secrets.mounts import Tuning
from aspenfs.secrets.pki import keys, roles, state
from aspenfs.secrets.pki.authority import Authority, expiry_s
from aspenfs.secrets.pki.keys import KeyKind, PrivateKey
from aspenfs.secrets.pki.roles import Role
from aspenfs.secrets.pki.state import State
from aspenfs.secrets.storage import Storage
from aspenfs.secrets.work import Work

T = TypeVar("T")
TRIES: Final = 100  # of a change that others are in the way of
_ROLES_MAX: Final = 256  # parsed ones that are kept
Rows = Mapping[str, bytes | None]


class Entries(NamedTuple):
    """Those of a CRL, encoded: of all generations before `until`, since tidy has removed some at `swept`."""

    until: int = 0
    swept: int = 0
    der: bytes = b""


class BuiltCrl(NamedTuple):
    """A CRL in DER; `made_of`: the revisions of its head and of the authority (`crl.py`)."""

    made_of: tuple[int, int]
    entries: Entries
    der: bytes


class Mount:
    def __init__(
        self,
        storage: Storage,
        clock: Clock,
        entropy: Entropy,
        work: Work,
        tuned: Callable[[], Tuning],
    ) -> None:
        self.storage, self.clock, self.entropy = storage, clock, entropy
        self.work, self.tuned = work, tuned
        self._authority = Authority(State(), 0)
        self._roles: Lru[str, tuple[int, Role]] = Lru(_ROLES_MAX)
        self.crls: dict[tuple[str, bool], BuiltCrl] = {}

    def forget(self) -> None:
        """Drops the private keys that were parsed."""
        self._authority = Authority(State(), 0)

    def now_s(self) -> int:
        return self.clock.time_ns() // 1_000_000_000

    def new_id(self) -> str:
        """A random UUID (RFC 9562 §5.4)."""
        number = int.from_bytes(self.entropy.random_bytes(16), "big")
        text = f"{number & ~(0xF << 76) & ~(0x3 << 62) | 0x4 << 76 | 0x2 << 62:032x}"
        return "-".join((text[:8], text[8:12], text[12:16], text[16:20], text[20:]))

    def new_serial(self) -> int:
        """159 random bits: RFC 5280 §4.1.2.2 allows 20 bytes with a sign."""
        return int.from_bytes(self.entropy.random_bytes(20), "big") >> 1 or self.new_serial()

    async def make_key(self, wanted: KeyKind) -> PrivateKey:
        if wanted.type == "rsa":
            return await self.work(lambda: keys.new_key(wanted))
        return keys.new_key(wanted)

    async def signing(self, key: PrivateKey, sign: Callable[[], T]) -> T:
        """What `sign` makes with `key`. With RSA that takes up to 20 ms, so it is done elsewhere."""
        return await self.work(sign) if isinstance(key, RSAPrivateKey) else sign()

    # --- reading ---

    async def authority(self) -> Authority:
        """As of the moment of the call."""
        stat = self.storage.stat(state.ROW)
        if stat is None:
            return Authority(State(), 0)
        if stat.revision != self._authority.revision:
            entry = await self.storage.get(state.ROW)
            if entry is None:
                return Authority(State(), 0)
            self._authority = Authority(State.unpacked(entry.value), entry.revision)
        return self._authority

    async def role(self, name: str) -> Role | None:
        path = f"role/{name}"
        stat, kept = self.storage.stat(path), self._roles.get(name)
        if stat is None or (kept is not None and kept[0] == stat.revision):
            return kept[1] if stat is not None and kept is not None else None
        entry = await self.storage.get(path)
        if entry is None:
            return None
        return self._roles.keep(name, (entry.revision, roles.unpacked(entry.value)))[1]

    # --- writing ---

    async def change(self, decide: Callable[[Authority], tuple[State, T]], rows: Rows | None = None) -> T:
        """Writes the state that `decide` makes of the present one, and `rows` with it; what `decide` says
        besides. It is asked again if somebody else was quicker."""

        async def attempt() -> T:
            authority = await self.authority()
            new, result = decide(authority)
            changes = {state.ROW: new.packed(), **(rows or {})}
            await self.storage.commit(changes, {state.ROW: authority.revision})
            return result

        return await insist(attempt)

    async def signed(
        self, key: PrivateKey, sign: Callable[[int], x509.Certificate], *, store: bool = True
    ) -> x509.Certificate:
        """What `sign` makes with `key` and a new serial number. It is stored, and no other node has used the
        number."""

        async def attempt() -> x509.Certificate:
            certificate = await self.signing(key, partial(sign, self.new_serial()))
            if store:
                path = f"cert/{serial_path(certificate.serial_number)}"
                await self.storage.commit(certificate_rows(certificate), {path: 0})
            return certificate

        return await insist(attempt)


async def insist(attempt: Callable[[], Awaitable[T]]) -> T:
    """`attempt` until nobody else was in its way."""
    for _ in range(TRIES - 1):
        try:
            return await attempt()
        except errors.Conflict:
            continue
    return await attempt()


def certificate_rows(certificate: x509.Certificate) -> dict[str, bytes | None]:
    serial = serial_path(certificate.serial_number)
    return {
        f"cert/{serial}": certificate.public_bytes(Encoding.DER),
        f"expiry/{expiry_s(certificate):010x}.{serial}": b"",
    }


def serial_path(serial: int) -> str:
    """As it stands in paths: hexadecimal, whole bytes."""
    return serial.to_bytes(max(1, (serial.bit_length() + 7) // 8), "big").hex()


def serial_text(serial: int | str) -> str:
    """As people see it: 3f:0a:..."""
    path = serial if isinstance(serial, str) else serial_path(serial)
    return ":".join(path[at : at + 2] for at in range(0, len(path), 2))
