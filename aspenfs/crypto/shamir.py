"""Shamir's secret sharing over GF(2^8), compatible with Vault and SOPS.

A share is one byte longer than the secret: the y of each byte's polynomial, followed by their common x. The
field is that of AES (FIPS 197 §4.2).

Wrong shares cannot be detected here, since any shares of equal length combine to some value. The caller
verifies the result by decrypting something with it.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.seams import Entropy

SHARES_MAX: Final = 255
_POLYNOMIAL: Final = 0x11B  # x^8 + x^4 + x^3 + x + 1


def split(secret: bytes, shares: int, threshold: int, entropy: Entropy) -> list[bytes]:
    """Splits `secret` into `shares` shares. Any `threshold` of them recover it; fewer reveal nothing.

    Raises InvalidArgument unless 2 <= threshold <= shares <= 255. For a single share, use the secret itself.
    """
    if not secret:
        raise errors.InvalidArgument("cannot split an empty secret")
    if not 2 <= threshold <= shares <= SHARES_MAX:
        raise errors.InvalidArgument(
            f"cannot create {shares} key shares with a threshold of {threshold}: there must be 2 to "
            f"{SHARES_MAX} shares, and the threshold must be between 2 and their number"
        )
    random = entropy.random_bytes(len(secret) * (threshold - 1))
    # One polynomial for each byte: the byte is its constant term, and the other coefficients are random.
    polynomials = [(byte, *random[at :: len(secret)]) for at, byte in enumerate(secret)]
    return [
        bytes([*(_evaluate(polynomial, x) for polynomial in polynomials), x]) for x in range(1, shares + 1)
    ]


def combine(shares: Sequence[bytes]) -> bytes:
    """Recovers a secret from its shares. The result is garbage if they are wrong or fewer than the threshold.

    Raises InvalidArgument for shares that cannot belong together.
    """
    if len(shares) < 2:
        raise errors.InvalidArgument(f"at least 2 key shares are needed, got {len(shares)}")
    if len(shares[0]) < 2 or any(len(share) != len(shares[0]) for share in shares):
        raise errors.InvalidArgument(
            "a key share is incomplete: the shares differ in length, or are too short"
        )
    points = [share[-1] for share in shares]
    if 0 in points:
        raise errors.InvalidArgument("a key share is invalid: it ends in a zero byte")
    if len(set(points)) < len(points):
        raise errors.InvalidArgument("the same key share was given twice")
    weights = [_weight(x, points) for x in points]
    return bytes(
        _sum(_multiply(y, weight) for y, weight in zip(column, weights, strict=True))
        for column in zip(*(share[:-1] for share in shares), strict=True)
    )


def _weight(x: int, points: Sequence[int]) -> int:
    """Returns the Lagrange coefficient of the point `x` for interpolating at 0."""
    numerator = denominator = 1
    for other in points:
        if other != x:
            numerator = _multiply(numerator, other)
            denominator = _multiply(denominator, other ^ x)
    return _multiply(numerator, _inverse(denominator))


def _evaluate(polynomial: Sequence[int], x: int) -> int:
    """Evaluates a polynomial at `x`. Its coefficients start with the constant term."""
    value = 0
    for coefficient in reversed(polynomial):
        value = _multiply(value, x) ^ coefficient
    return value


def _sum(terms: Iterable[int]) -> int:
    total = 0
    for term in terms:
        total ^= term
    return total


def _multiply(a: int, b: int) -> int:
    """Multiplies in GF(2^8), without a lookup table and in a fixed number of steps."""
    product = 0
    for bit in range(7, -1, -1):
        product = (product << 1) ^ (_POLYNOMIAL * (product >> 7)) ^ (a * (b >> bit & 1))
    return product


def _inverse(a: int) -> int:
    """Returns the multiplicative inverse in GF(2^8): a^254, since a^255 is 1."""
    value = 1
    for _ in range(254):
        value = _multiply(value, a)
    return value
