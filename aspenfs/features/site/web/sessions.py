"""The session cookie of a signed-in browser: its token, encrypted with a key from the cluster's keyring.

Browsers send a cookie to every port of a host, and a token may give access to secrets. Once encrypted, it is
valid only for the pages. Every unsealed node can decrypt it, so nothing is stored, and sessions survive
restarts.

The cookie's value is base64url of the keyring's term (u32), a salt (24 bytes), the expiry in seconds
(u64), and the token under AES-256-GCM. Integers are big-endian; the first three fields are the associated
data. The key is HMAC-SHA256 of `aspenfs pages session 1` and the salt, under the current term's row key for a
salt of zeros. It encrypts one text, so the nonce is zero.

The salt is `reveals1` and 16 random bytes. A cookie without that mark is refused.

If the sign-in has made the token by a login, a zero byte precedes it, and signing out revokes it.

A sign-in by OIDC sets a second cookie for ten minutes, whose name ends in `-login`. It has a random
`client_nonce`, and the address to return to. The callback is refused without it, so a link cannot sign a
visitor in as somebody else. The browser goes to the provider by a Refresh header, because the CSP's
`form-action` also forbids redirects.
"""

import base64
import hmac
import struct
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from aspenfs.features.access.core.seal.keyring import SALT_BYTES, RowKeys
from aspenfs.seams import Clock, Entropy

SESSION_S: Final = 7 * 24 * 3600  # unless the token ends earlier
RECENT_S: Final = 15 * 60  # after a sign-in, in which a session may reveal and change secrets
_MARK: Final = b"reveals1"
_HEAD: Final = struct.Struct(f">I{SALT_BYTES}sQ")  # term, salt, end in seconds since 1970
_PURPOSE: Final = b"aspenfs pages session 1"
_NONCE: Final = bytes(12)  # each key seals one text


class SessionCookies:
    def __init__(self, keys: RowKeys, clock: Clock, entropy: Entropy) -> None:
        self._keys = keys
        self._clock = clock
        self._entropy = entropy

    async def seal(self, token: str) -> str:
        """Encrypts a token into a cookie value. Raises Sealed if this node is sealed."""
        term = self._keys.term
        salt = _MARK + self._entropy.random_bytes(SALT_BYTES - len(_MARK))
        head = _HEAD.pack(term, salt, self._clock.time_ns() // 10**9 + SESSION_S)
        sealed = (await self._cipher(term, salt)).encrypt(_NONCE, token.encode(), head)
        return base64.urlsafe_b64encode(head + sealed, padded=False).decode()

    async def open(self, cookie: str) -> str | None:
        """Returns the token in a cookie, or None if the cookie has expired or was not made with the current
        key.

        Raises Sealed if this node is sealed.
        """
        try:
            data = base64.urlsafe_b64decode(cookie)
            term, salt, end_s = _HEAD.unpack_from(data)
            await self._keys.refresh()
            if term != self._keys.term or not salt.startswith(_MARK):
                return None
            token = (await self._cipher(term, salt)).decrypt(_NONCE, data[_HEAD.size :], data[: _HEAD.size])
        except ValueError, struct.error, InvalidTag:
            return None
        return token.decode() if self._clock.time_ns() < end_s * 10**9 else None

    def is_recent(self, cookie: str) -> bool:
        """Whether a cookie that `open` has accepted was made in the last RECENT_S."""
        _, _, end_s = _HEAD.unpack_from(base64.urlsafe_b64decode(cookie))
        return bool(self._clock.time_ns() < (end_s - SESSION_S + RECENT_S) * 10**9)

    async def _cipher(self, term: int, salt: bytes) -> AESGCM:
        # A fixed salt, so that made-up cookies do not push the keys of rows out of their cache.
        (key,) = await self._keys.derive([(term, bytes(SALT_BYTES))])
        return AESGCM(hmac.digest(key, _PURPOSE + salt, "sha256"))
