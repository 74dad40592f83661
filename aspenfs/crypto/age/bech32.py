"""Bech32 (BIP 173) without its length limit: the text encoding of age keys."""

import re
from typing import Final

from aspenfs import errors

_CHARSET: Final = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_GENERATORS: Final = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)
_CHECKSUM_CHARS: Final = 6
_FORM: Final = re.compile(rf"([!-~]+)1([{_CHARSET}]{{{_CHECKSUM_CHARS},}})")


def encode(prefix: str, data: bytes) -> str:
    """Encodes `data` as lower-case Bech32. For a secret key, the caller converts the result to upper case."""
    values = _regrouped(data, 8, 5)
    checksum = _polymod([*_expanded(prefix), *values, *[0] * _CHECKSUM_CHARS]) ^ 1
    values += [checksum >> 5 * (_CHECKSUM_CHARS - 1 - at) & 31 for at in range(_CHECKSUM_CHARS)]
    return f"{prefix}1{''.join(_CHARSET[value] for value in values)}"


def decode(text: str) -> tuple[str, bytes]:
    """Returns the lower-case prefix and the data of a Bech32 string.

    Raises InvalidArgument if it is malformed. The message never includes `text`, which may be a secret key.
    """
    if text not in (text.lower(), text.upper()):
        raise errors.InvalidArgument("the key mixes uppercase and lowercase letters")
    match = _FORM.fullmatch(text.lower())
    if match is None:
        raise errors.InvalidArgument("the key contains invalid characters")
    prefix = match[1]
    values = [_CHARSET.index(char) for char in match[2]]
    if _polymod([*_expanded(prefix), *values]) != 1:
        raise errors.InvalidArgument("the checksum is wrong: a character was changed or is missing")
    del values[-_CHECKSUM_CHARS:]
    # BIP 173: the padding after the last whole byte has at most four bits, and they are zero.
    if len(values) * 5 % 8 > 4 or (values and values[-1] & (1 << len(values) * 5 % 8) - 1):
        raise errors.InvalidArgument("the key's last character is invalid")
    return prefix, bytes(_regrouped(values, 5, 8))


def _regrouped(values: bytes | list[int], width: int, new_width: int) -> list[int]:
    """Repacks `width`-bit values into `new_width`-bit values. From 5 to 8 bits, a trailing partial byte is
    dropped.
    """
    number = 0
    bits = 0
    regrouped = []
    for value in values:
        number = (number << width | value) & 0xFFF
        bits += width
        while bits >= new_width:
            bits -= new_width
            regrouped.append(number >> bits & (1 << new_width) - 1)
    if bits and new_width < width:
        regrouped.append(number << new_width - bits & (1 << new_width) - 1)
    return regrouped


def _expanded(prefix: str) -> list[int]:
    """Returns the prefix as the values that the checksum covers (BIP 173, bech32_hrp_expand)."""
    return [ord(char) >> 5 for char in prefix] + [0] + [ord(char) & 31 for char in prefix]


def _polymod(values: list[int]) -> int:
    """Computes the checksum of BIP 173 over 5-bit values. It is 1 for a valid string."""
    checksum = 1
    for value in values:
        top = checksum >> 25
        checksum = (checksum & 0x1FFFFFF) << 5 ^ value
        for at, generator in enumerate(_GENERATORS):
            if top >> at & 1:
                checksum ^= generator
    return checksum
