"""Reads public keys, and verifies the signature of a JWT (RFC 7515) with them.

This is the only module that uses PyJWT, which it imports at the first use. A key's algorithms are fixed when
the key is read. A token's header only chooses among the keys, so `jwk`, `jku` and `x5u` have no effect.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import load_pem_public_key
lazy import jwt

from aspenfs import errors
from aspenfs.features.access.core.logins.method import LoginRefusal
from aspenfs.features.access.core.request import JSON
from aspenfs.formats import strict_json

TOKEN_CHARS_MAX: Final = 32 << 10  # a token with 200 groups has about 12,000
KEYS_MAX: Final = 100  # of one source; a token without `kid` is tried with each
_RSA_BITS: Final = range(2048, 8193)  # RFC 7518 §3.3; larger keys are slow
_RSA: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")
_CURVES: Final = {"secp256r1": "ES256", "secp384r1": "ES384", "secp521r1": "ES512"}
ALGORITHMS: Final = (*_RSA, *_CURVES.values(), "EdDSA")


class VerificationKey(NamedTuple):
    """A public key, the algorithms that it may be used with, and its `kid` if it has one."""

    key: Any
    algorithms: Sequence[str]
    id: str | None = None


def _algorithms(key: object, configured: Sequence[str], declared: object = None) -> Sequence[str]:
    """Returns the algorithms that fit a key, its JWK's `alg` and the configuration.

    If neither names one, the key has only the usual algorithm of its type.
    """
    fitting: Sequence[str] = ()
    if isinstance(key, rsa.RSAPublicKey) and key.key_size in _RSA_BITS:
        fitting = _RSA
    elif isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in _CURVES:
        fitting = (_CURVES[key.curve.name],)
    elif isinstance(key, ed25519.Ed25519PublicKey):
        fitting = ("EdDSA",)
    fitting = [name for name in fitting if declared in (None, name)]
    return [name for name in fitting if name in configured] if configured else fitting[:1]


def from_pem(pem: str, configured: Sequence[str]) -> VerificationKey:
    """Reads a public key, or that of a certificate. Raises InvalidArgument if no token could use it."""
    try:
        is_certificate = "BEGIN CERTIFICATE" in pem
        data = pem.encode()
        key = (
            x509.load_pem_x509_certificate(data).public_key() if is_certificate else load_pem_public_key(data)
        )
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        raise errors.InvalidArgument(
            "jwt_validation_pubkeys: each item must be a public key or certificate in PEM format"
        ) from None
    if pem.count("-----BEGIN") > 1:
        raise errors.InvalidArgument("jwt_validation_pubkeys: give each key as an item of its own")
    if not (algorithms := _algorithms(key, configured)):
        raise errors.InvalidArgument(
            "jwt_validation_pubkeys: a key must be RSA with 2048 to 8192 bits, P-256, P-384, P-521 or "
            "Ed25519, and fit jwt_supported_algs"
        )
    return VerificationKey(key, algorithms)


def from_jwks(document: JSON, configured: Sequence[str]) -> Sequence[VerificationKey]:
    """Returns the usable keys of a key set (RFC 7517 §5). Raises Unavailable if the document is none."""
    listed = document.get("keys")
    keys = []
    if not isinstance(listed, list):
        raise errors.Unavailable("the response is not a key set")
    if len(listed) > KEYS_MAX:
        raise errors.Unavailable(f"the key set has too many keys: {len(listed)} (limit {KEYS_MAX})")
    for jwk in listed:
        # A JWK with `d` is a private key. Anybody can sign with one that has been published.
        if isinstance(jwk, dict) and jwk.get("use", "sig") == "sig" and "d" not in jwk:
            with suppress(jwt.PyJWTError, LookupError, TypeError, ValueError, UnsupportedAlgorithm):
                key = jwt.PyJWK(jwk).key
                algorithms = _algorithms(key, configured, jwk.get("alg"))
                if algorithms and "verify" in jwk.get("key_ops", ["verify"]):
                    keys.append(VerificationKey(key, algorithms, jwk.get("kid")))
    return keys


def verified_claims(token: str, keys: Sequence[VerificationKey]) -> JSON | None:
    """Returns the claims of a token that one of `keys` has signed, else None. No claim is checked.

    Raises LoginRefusal for a text that no key could make valid.
    """
    if len(token) > TOKEN_CHARS_MAX:
        raise LoginRefusal(f"the token is too long (limit {TOKEN_CHARS_MAX} characters)")
    if not token.isascii():
        raise LoginRefusal("the token is not ASCII")
    try:
        header = jwt.get_unverified_header(token)
        if header.get("alg") not in ALGORITHMS or "crit" in header:
            raise LoginRefusal("the token's algorithm or critical header is not supported")
        for key, algorithms, key_id in keys:
            if header["alg"] in algorithms and (key_id is None or header.get("kid", key_id) == key_id):
                # PyJWT 2.16 deprecates a bare key, and 2.15 has no `jwt.Key`. Both take a JWK.
                jwk = jwt.get_algorithm_by_name(header["alg"]).to_jwk(key, as_dict=True)
                bound_key = jwt.PyJWK(jwk, header["alg"])
                with suppress(jwt.InvalidSignatureError):
                    claims = strict_json.loads(jwt.PyJWS().decode(token, bound_key, algorithms))
                    if not isinstance(claims, dict):
                        raise LoginRefusal("the token's claims are not a JSON object")
                    return claims
    except jwt.PyJWTError, ValueError, RecursionError:
        raise LoginRefusal("the token is malformed") from None
    return None
