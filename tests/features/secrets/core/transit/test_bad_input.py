"""Whatever a request holds, it has an answer, or an error that says what is wrong: never a traceback."""

from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation, SecretsRequest
from tests.features.secrets.core.transit.api import Api, b64
from tests.support.secrets.engines import run
from tests.support.sizes import sized

PARTS = [
    "keys", "config", "rotate", "trim", "encrypt", "decrypt", "rewrap", "datakey", "plaintext",
    "wrapped", "sign", "verify", "hmac", "hash", "random", "export", "backup", "restore",
    "encryption-key", "public-key", "aes", "ed", "derived", "absent", "latest", "1", "sha2-512",
    "platform", "", "..", "ä", "a" * 600,
]  # fmt: skip
FIELDS = [
    "type", "derived", "convergent_encryption", "exportable", "auto_rotate_period", "key_size",
    "plaintext", "ciphertext", "context", "associated_data", "nonce", "key_version", "batch_input",
    "reference", "input", "signature", "hmac", "hash_algorithm", "algorithm", "prehashed",
    "signature_algorithm", "salt_length", "marshaling_algorithm", "signature_context", "bits",
    "bytes", "format", "backup", "force", "limit", "after", "min_decryption_version",
    "min_encryption_version", "min_available_version", "deletion_allowed",
    "partial_failure_response_code", "disable_upsert", "unknown",
]  # fmt: skip
VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text(max_size=20)
    | st.binary(max_size=60).map(b64)
    | st.binary(max_size=60).map(lambda data: "vault:v1:" + b64(data))
    | st.sampled_from(
        ["ml-dsa-44", "hmac", "ed25519", "1h", "none", "pkcs1v15", "jws", "hex", "der", "\ud800"]
    ),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(FIELDS), inner, max_size=4),
    max_leaves=8,
)
REQUESTS = st.tuples(
    st.sampled_from([*SecretsOperation, *[SecretsOperation.UPDATE] * 6]),
    st.lists(st.sampled_from(PARTS), min_size=1, max_size=4).map("/".join),
    st.dictionaries(st.sampled_from(FIELDS), VALUES, max_size=6),
)
EXPECTED = (errors.InvalidArgument, errors.NotFound, errors.NotSupported)


@settings(max_examples=sized(50, long=400))
@given(st.lists(REQUESTS, min_size=1, max_size=8))
def test_any_request_has_an_answer(requests: list[tuple[SecretsOperation, str, dict[str, Any]]]) -> None:
    async def main() -> None:
        api = Api()
        for name, kind in {"aes": "aes256-gcm96", "ed": "ed25519", "derived": "chacha20-poly1305"}.items():
            await api(
                f"keys/{name}",
                type=kind,
                derived=name == "derived",
                exportable=True,
                allow_plaintext_backup=True,
            )
        messages: list[str] = []
        for operation, path, data in requests:
            await api.engine.exists(path)
            try:
                await api.engine.handle(SecretsRequest(operation, path, data))
            except EXPECTED as error:
                messages.append(str(error))
        assert all(len(message) < 600 for message in messages)
        await api.engine.tidy(api.place.clock.time_ns())

    run(main)


@pytest.mark.parametrize("path", ["encrypt/a", "sign/a", "hmac/a", "decrypt/a", "restore"])
def test_deep_nesting_has_an_answer(path: str) -> None:
    nested: Any = []
    for _ in range(100_000):
        nested = [nested]

    async def main() -> None:
        api = Api()
        await api("keys/a", type="ed25519")
        for name in ("plaintext", "input", "ciphertext", "batch_input", "context", "backup", "key_version"):
            with suppress(errors.InvalidArgument):  # or it is a field that the path does not have
                await api(path, **{name: nested})

    run(main)
    while nested:  # by hand: the interpreter would free it by recursion
        nested = nested.pop()
