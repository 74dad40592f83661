"""Keys and files with a valid form and an impossible content."""

from typing import Any

import pytest

from aspenfs import errors
from aspenfs.crypto.age import bech32, file, hybrid, keys, scrypt
from tests.support.secrets.sops_sealing import IDENTITIES


def decrypt_stanza(stanza: bytes) -> list[bytes]:
    return list(file.decrypt([b"age-encryption.org/v1\n-> " + stanza], IDENTITIES))


@pytest.mark.parametrize(
    ("call", "cause"),
    [
        (lambda: keys.identity(bech32.encode("age-secret-key-new-", bytes(32)).upper()), "does not support"),
        (lambda: hybrid.HybridRecipient(b"\xff" * 1216), "not a valid public key"),
        (lambda: scrypt.ScryptRecipient(""), "passphrase must not be empty"),
        (lambda: list(file.decrypt([b"age-encryption.org/v1\n--- A\n"], IDENTITIES)), "has no recipients"),
        (lambda: decrypt_stanza(b"a" * (1 << 20)), "header is too long: the limit is 1048576 bytes"),
        (lambda: decrypt_stanza(b"a\n" + (b"A" * 64 + b"\n") * 17_000), "the limit is 1048576 bytes"),
        (lambda: decrypt_stanza(b"a\n" + b"A" * 65 + b"\n"), r"too long \(limit 64 characters\)"),
    ],
)
def test_the_error_names_the_cause(call: Any, cause: str) -> None:
    with pytest.raises(errors.AspenError, match=cause):
        call()
