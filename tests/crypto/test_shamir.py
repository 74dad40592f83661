"""Shamir's sharing: shares that the real sops made, and what must be refused."""

import base64
from itertools import combinations, permutations

import pytest
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from hypothesis import given, settings
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.crypto.shamir import combine, split
from aspenfs.host.system import SystemEntropy

# Made by sops 3.11.0 for a file with three key groups and shamir_threshold 2: what each group's age key
# opens, and the file's one value, whose additional data is the name of its key.
SOPS_SHARES = [
    bytes.fromhex(share)
    for share in (
        "c64d5fe75c76fbab63d6fc95a220243a3ce4c1b65f368a29a8b9711987635a7101",
        "4d5fe597ae55cbd0051a5011a3176f23744b45aa411f684b1f3eb1c6692bfc3402",
        "34517a4e09bddbf9275e346d55f356dd4c2e39574bf1369c7243f17a33139efe03",
    )
]
SOPS_IV = base64.b64decode("hinPvQtaBnZoDKKBQKaDIWd98sctRexAUT2F4j1m9NU=")
SOPS_VALUE = base64.b64decode("U4XoV2WGEg==") + base64.b64decode("xoKGXTPYeFe1QFvfF1DkZA==")


def opened(key: bytes) -> bytes:
    return AESGCM(key).decrypt(SOPS_IV, SOPS_VALUE, b"password:")


@pytest.mark.parametrize("shares", [*permutations(SOPS_SHARES, 2), SOPS_SHARES])
def test_shares_of_the_real_sops_combine_to_the_key_of_its_file(shares: list[bytes]) -> None:
    assert opened(combine(shares)) == b"hunter2"


def test_a_changed_share_does_not_give_the_key() -> None:
    first, second, _ = SOPS_SHARES
    for wrong in (bytes(32) + b"\2", second[:-1] + b"\3", bytes([second[0] ^ 1]) + second[1:]):
        with pytest.raises(InvalidTag):
            opened(combine([first, wrong]))


def test_the_field_is_that_of_aes() -> None:
    """{57} • {83} = {c1}, FIPS 197 §4.2: the line through 0 with that slope, at x = {83}."""

    class Slope:
        def random_bytes(self, size: int) -> bytes:
            return b"\x57" * size

    assert split(b"\0", 0x83, 2, Slope())[-1] == b"\xc1\x83"


@settings(max_examples=30)
@given(st.binary(min_size=1, max_size=40), st.integers(2, 5), st.integers(0, 2))
def test_any_threshold_of_the_shares_combine_and_fewer_do_not(
    secret: bytes, threshold: int, more: int
) -> None:
    shares = split(secret, threshold + more, threshold, SystemEntropy())
    assert len(set(shares)) == threshold + more
    assert all(len(share) == len(secret) + 1 for share in shares)
    for chosen in combinations(shares, threshold):
        assert combine(chosen) == secret
    if len(secret) >= 16 and threshold > 2:
        assert combine(shares[: threshold - 1]) != secret


def test_255_shares_are_possible() -> None:
    shares = split(b"key", 255, 40, SystemEntropy())
    assert combine(shares[-40:]) == b"key"


@pytest.mark.parametrize(("shares", "threshold"), [(1, 1), (5, 1), (5, 0), (5, -3), (2, 3), (256, 3), (0, 0)])
def test_wrong_counts_are_refused(shares: int, threshold: int) -> None:
    with pytest.raises(
        errors.InvalidArgument, match=f"^cannot create {shares} key shares with a threshold of {threshold}:"
    ):
        split(b"secret", shares, threshold, SystemEntropy())
    with pytest.raises(errors.InvalidArgument, match="empty secret"):
        split(b"", 5, 3, SystemEntropy())


@pytest.mark.parametrize(
    ("shares", "cause"),
    [
        ([], "needed, got 0"),
        ([b"ab\1"], "needed, got 1"),
        ([b"ab\1", b"ab\1"], "twice"),
        ([b"ab\1", b"cd\2", b"ef\1"], "twice"),
        ([b"ab\1", b"abc\2"], "length"),
        ([b"\1", b"\2"], "too short"),
        ([b"", b""], "too short"),
        ([b"ab\0", b"ab\1"], "zero"),
    ],
)
def test_what_are_no_shares_of_one_secret_is_refused(shares: list[bytes], cause: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=cause):
        combine(shares)
