"""PKI: issuing, signing, revoking and CRLs, also with many certificates stored."""

from collections.abc import AsyncIterator
from functools import partial

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from aspenfs.features.secrets.core.pki import PkiEngine
from aspenfs.features.secrets.core.request import SecretsOperation, SecretsRequest
from tools.secrets_speed import Figure, Place, ask, rate

REVOKED = 10_000
STORED = 100_000
_BATCH = 60  # rows of one commit


async def measure(seconds: float) -> AsyncIterator[Figure]:
    place = Place()
    engine = PkiEngine(place.storage, place.clock, place.entropy)
    write = partial(ask, engine, "update")
    await write("root/generate/internal", common_name="Root", key_type="ec", ttl="87600h")
    await write("roles/stored", key_type="ec", allow_any_name=True)
    await write("roles/unstored", key_type="ec", allow_any_name=True, no_store=True)
    issue = partial(write, "issue/stored", common_name="www.example.com")

    async def revoke() -> None:
        await write("revoke", serial_number=(await issue())["serial_number"])

    async def crl() -> None:
        """As by a node that has just started."""
        await PkiEngine(place.storage, place.clock, place.entropy).handle(
            SecretsRequest(SecretsOperation.READ, "crl")
        )

    unstored = partial(write, "issue/unstored", common_name="www.example.com")
    yield Figure("issue P-256, not stored", await rate(seconds, unstored), 800)
    yield Figure("issue P-256, stored", await rate(seconds, issue), 200)
    yield Figure("sign a CSR, not stored", await rate(seconds, partial(write, "sign/unstored", csr=_csr())))
    yield Figure("issue, stored, and revoke", await rate(seconds, revoke))
    for _ in range(REVOKED):
        await revoke()
    yield Figure(f"CRL of {REVOKED:,} entries, built and signed", await rate(seconds, crl), 5)
    await _store(place)
    yield Figure(f"issue P-256, {STORED:,} stored", await rate(seconds, issue), 200)
    yield Figure(f"issue and revoke, {STORED:,} stored", await rate(seconds, revoke))
    yield Figure(f"CRL, {STORED:,} stored", await rate(seconds, crl), 5)


async def _store(place: Place) -> None:
    """Rows as those of certificates, which nothing reads."""
    names = [place.entropy.random_bytes(20).hex() for _ in range(STORED)]
    for at in range(0, STORED, _BATCH):
        batch = names[at : at + _BATCH]
        await place.storage.commit({f"cert/{name}": bytes(500) for name in batch})
        await place.storage.commit({f"expiry/ff{name[:8]}.{name}": b"" for name in batch})


def _csr() -> str:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "www.example.com")])
    signed = x509.CertificateSigningRequestBuilder(name).sign(
        ec.generate_private_key(ec.SECP256R1()), hashes.SHA256()
    )
    return signed.public_bytes(Encoding.PEM).decode()
