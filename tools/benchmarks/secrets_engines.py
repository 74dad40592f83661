"""Measures the PKI and transit engines by themselves, without mount, HTTP, disk or other nodes.

The storage is sealed and in memory, and the keyring is in this process. The figures are calls a second by one
caller. The exit code is 1 if one of them is below its aim.
"""

import argparse
import base64
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from aspenfs.access.core.request import SecretsEngine, SecretsOperation, SecretsRequest
from aspenfs.access.core.seal.keyring import Keyring
from aspenfs.access.core.storage import SealedStorage
from aspenfs.features.secrets.core.pki import PkiEngine
from aspenfs.features.secrets.core.transit import TransitEngine
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.state_machine.memory_store import MemoryStore
from tools.harness.figures import report

QUICK = "--seconds 0.01 --certificates 100"


class Figure(NamedTuple):
    """`aim`: what it should be at least; 0: there is none."""

    name: str
    per_second: float
    aim: float = 0


class Place:
    def __init__(self) -> None:
        self.clock, self.entropy = SystemClock(), SystemEntropy()
        store = MemoryStore(self.clock, self.entropy, trio.Event)
        self.storage = SealedStorage(store, Keyring.new(self.entropy), self.entropy, bytes(16), b"measured")


async def ask(engine: SecretsEngine, operation: str, path: str, **data: Any) -> Any:
    return (await engine.handle(SecretsRequest(SecretsOperation(operation), path, data))).data


async def rate(seconds: float, one: Callable[[], Awaitable[object]], items: int = 1) -> float:
    """How often a second `one` is done, times `items`: the best of three stretches, as others may disturb."""
    await one()
    best = 0.0
    for _ in range(3):
        begun, count = time.perf_counter(), 0
        while (spent := time.perf_counter() - begun) < seconds / 3 or not count:
            await one()
            count += 1
        best = max(best, count * items / spent)
    return best


COMMIT_ROWS = 60  # rows of one commit


async def pki(arguments: argparse.Namespace) -> AsyncIterator[Figure]:
    seconds, stored, revoked = arguments.seconds, arguments.certificates, arguments.certificates // 10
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
    for _ in range(revoked):
        await revoke()
    yield Figure(f"CRL of {revoked:,} entries, built and signed", await rate(seconds, crl), 5)
    await _store(place, stored)
    yield Figure(f"issue P-256, {stored:,} stored", await rate(seconds, issue), 200)
    yield Figure(f"issue and revoke, {stored:,} stored", await rate(seconds, revoke))
    yield Figure(f"CRL, {stored:,} stored", await rate(seconds, crl), 5)


async def _store(place: Place, stored: int) -> None:
    """Rows as those of certificates, which nothing reads."""
    names = [place.entropy.random_bytes(20).hex() for _ in range(stored)]
    for at in range(0, stored, COMMIT_ROWS):
        batch = names[at : at + COMMIT_ROWS]
        await place.storage.commit({f"cert/{name}": bytes(500) for name in batch})
        await place.storage.commit({f"expiry/ff{name[:8]}.{name}": b"" for name in batch})


def _csr() -> str:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "www.example.com")])
    signed = x509.CertificateSigningRequestBuilder(name).sign(
        ec.generate_private_key(ec.SECP256R1()), hashes.SHA256()
    )
    return signed.public_bytes(Encoding.PEM).decode()


TEXT = base64.b64encode(bytes(64)).decode()
BATCH = 1_000
CIPHERS = ("aes256-gcm96", "chacha20-poly1305", "aes256-gcm-siv", "rsa-2048", "hpke-x25519",
           "hpke-mlkem768-x25519")  # fmt: skip
SIGNERS = ("ed25519", "ecdsa-p256", "ecdsa-p384", "rsa-2048", "ml-dsa-44", "ml-dsa-65")


async def transit(arguments: argparse.Namespace) -> AsyncIterator[Figure]:
    seconds = arguments.seconds
    place = Place()
    write = partial(ask, TransitEngine(place.storage, place.clock, place.entropy), "update")

    async def speed(path: str, items: int = 1, **data: Any) -> float:
        return await rate(seconds, partial(write, path, **data), items)

    for name in {*CIPHERS, *SIGNERS}:
        await write(f"keys/{name}", type=name)
    for name in CIPHERS:
        path = f"encrypt/{name}"
        yield Figure(path, await speed(path, plaintext=TEXT), 2_000 if name == CIPHERS[0] else 0)
    sealed = (await write("encrypt/aes256-gcm96", plaintext=TEXT))["ciphertext"]
    yield Figure("decrypt/aes256-gcm96", await speed("decrypt/aes256-gcm96", ciphertext=sealed))

    for path, item in {"encrypt": {"plaintext": TEXT}, "decrypt": {"ciphertext": sealed}}.items():
        per_second = await speed(f"{path}/aes256-gcm96", BATCH, batch_input=[item] * BATCH)
        yield Figure(f"{path}/aes256-gcm96, items in batches", per_second, 20_000)
    await write("keys/convergent", derived=True, convergent_encryption=True)
    items = [{"plaintext": TEXT, "context": TEXT}] * BATCH
    yield Figure(
        "encrypt/convergent, items in batches", await speed("encrypt/convergent", BATCH, batch_input=items)
    )

    for name in SIGNERS:
        yield Figure(f"sign/{name}", await speed(f"sign/{name}", input=TEXT))
        signature = (await write(f"sign/{name}", input=TEXT))["signature"]
        yield Figure(f"verify/{name}", await speed(f"verify/{name}", input=TEXT, signature=signature))
    yield Figure("hmac/aes256-gcm96", await speed("hmac/aes256-gcm96", input=TEXT))
    yield Figure("keys/ecdsa-p256/rotate, the first hundred", await rotations(place))


async def rotations(place: Place) -> float:
    """Each answer has all versions, so that later ones take longer."""
    write = partial(ask, TransitEngine(place.storage, place.clock, place.entropy), "update")
    count = iter(range(1_000_000))

    async def hundred() -> None:
        path = f"keys/rotated-{next(count)}"
        await write(path, type="ecdsa-p256")
        for _ in range(99):
            await write(f"{path}/rotate")

    return await rate(0.1, hundred, 100)


PARTS = {"pki": pki, "transit": transit}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", choices=PARTS)
    parser.add_argument("--seconds", type=float, default=1, help="for each figure")
    parser.add_argument(
        "--certificates", type=int, default=100_000, help="stored; a tenth as many are revoked"
    )


def run(arguments: argparse.Namespace) -> int:
    async def measure() -> list[Figure]:
        parts = [PARTS[arguments.only]] if arguments.only else PARTS.values()
        return [figure for part in parts async for figure in part(arguments)]

    figures = trio.run(measure)
    report(arguments, "call", {one.name: {"/s": one.per_second, "aim": one.aim or None} for one in figures})
    return int(not arguments.quick and any(one.per_second < one.aim for one in figures))
