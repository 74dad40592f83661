"""Transit: encryption one by one and in batches, signatures, and a rotation."""

import base64
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

from aspenfs.features.secrets.core.transit import TransitEngine
from tools.secrets_speed import Figure, Place, ask, rate

TEXT = base64.b64encode(bytes(64)).decode()
BATCH = 1_000
CIPHERS = ("aes256-gcm96", "chacha20-poly1305", "aes256-gcm-siv", "rsa-2048", "hpke-x25519",
           "hpke-mlkem768-x25519")  # fmt: skip
SIGNERS = ("ed25519", "ecdsa-p256", "ecdsa-p384", "rsa-2048", "ml-dsa-44", "ml-dsa-65")


async def measure(seconds: float) -> AsyncIterator[Figure]:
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
