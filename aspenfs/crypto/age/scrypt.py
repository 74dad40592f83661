"""Passphrase recipients (scrypt). Such a file has no other recipient, which proves that its author knew the
passphrase.
"""

import re
from collections.abc import Sequence
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from aspenfs import errors
from aspenfs.crypto.age.header import WRAPPED_BYTES, Stanza, decode_base64, encode_base64, malformed
from aspenfs.seams import Entropy

TYPE: Final = "scrypt"
WORK_FACTOR: Final = 18  # a second, and 256 MiB; age's own
WORK_FACTOR_MAX: Final = 20  # 1 GiB: a hostile file must not exhaust the reader's memory
_SALT_BYTES: Final = 16
_LABEL: Final = b"age-encryption.org/v1/scrypt"
_NONCE: Final = bytes(12)


def _wrap_key(passphrase: str, salt: bytes, work_factor: int) -> bytes:
    return Scrypt(_LABEL + salt, length=32, n=1 << work_factor, r=8, p=1).derive(passphrase.encode())


class ScryptRecipient:
    def __init__(self, passphrase: str, work_factor: int = WORK_FACTOR) -> None:
        if not passphrase:
            raise errors.InvalidArgument("the passphrase must not be empty")
        assert 0 < work_factor <= WORK_FACTOR_MAX
        self._passphrase = passphrase
        self._work_factor = work_factor

    def wrap(self, file_key: bytes, entropy: Entropy) -> Stanza:
        salt = entropy.random_bytes(_SALT_BYTES)
        cipher = ChaCha20Poly1305(_wrap_key(self._passphrase, salt, self._work_factor))
        arguments = (TYPE, encode_base64(salt), str(self._work_factor))
        return Stanza(arguments, cipher.encrypt(_NONCE, file_key, None))


class ScryptIdentity:
    def __init__(self, passphrase: str) -> None:
        self._passphrase = passphrase

    def unwrap(self, stanzas: Sequence[Stanza]) -> bytes | None:
        """Returns the file key, or None if there is no scrypt stanza or the passphrase is wrong."""
        for arguments, body in stanzas:
            if arguments[0] == TYPE:
                # The arguments: type, salt, work factor.
                if len(arguments) != 3 or len(body) != WRAPPED_BYTES:
                    raise malformed("the passphrase stanza is malformed")
                salt = decode_base64(arguments[1], _SALT_BYTES)
                if not re.fullmatch("[1-9][0-9]*", arguments[2]):
                    raise malformed("the work factor is not a valid number")
                if len(arguments[2]) > 2 or int(arguments[2]) > WORK_FACTOR_MAX:
                    limit = f"the work factor is above the limit of {WORK_FACTOR_MAX}"
                    raise malformed(f"checking the passphrase would take too much time and memory: {limit}")
                try:
                    key = _wrap_key(self._passphrase, salt, int(arguments[2]))
                    return ChaCha20Poly1305(key).decrypt(_NONCE, body, None)
                except InvalidTag:
                    return None
        return None
