"""Certificates, requests and keys as people bring them: the same result as the clean file, or the cause."""

import base64
import contextlib
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)
from hypothesis import given
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.crypto import pem
from aspenfs.features.secrets.core.pki import der, keys
from tests.features.secrets.core.pki.place import csr

CSR = csr("www.example.com")
CLEAN = pem.blocks(CSR, "csr")
KEY = ec.generate_private_key(ec.SECP256R1())


@pytest.mark.parametrize(
    "text",
    [
        CSR.strip(),
        CSR.replace("\n", "\r\n"),
        "\ufeff" + CSR,
        f"Certificate Request:\n    Data: x\n{CSR}\nand more: text",
        "   \n" + CSR.replace("\n", "\n   "),
        CSR.replace("\n", "\\n"),
        CSR.replace("\n", " ").replace("- -", "--"),
        CSR.replace("-----\nMI", "-----\nProc-Type: 4,CLEAR\n\nMI"),
    ],
)
def test_text_around_and_line_ends_do_not_matter(text: str) -> None:
    assert pem.blocks(text, "csr") == CLEAN
    assert pem.request(text).public_bytes(Encoding.DER) == CLEAN[0].der


def test_der_in_base64_is_taken_with_and_without_line_ends() -> None:
    plain = base64.b64encode(CLEAN[0].der).decode()
    for text in (plain, base64.encodebytes(CLEAN[0].der).decode(), f" {plain}\r\n"):
        assert pem.request(text).public_bytes(Encoding.DER) == CLEAN[0].der


@given(
    st.lists(
        st.tuples(st.sampled_from(["CERTIFICATE", "PRIVATE KEY", "X"]), st.binary(min_size=1)), min_size=1
    )
)
def test_what_is_written_is_read_again(found: list[tuple[str, bytes]]) -> None:
    text = "\n".join(pem.pem(label, content) for label, content in found)
    assert pem.blocks(text, "x") == found


@given(st.text(st.sampled_from("-BEGINDX \nMIIabc=:"), max_size=300))
def test_any_text_is_read_or_refused(text: str) -> None:
    with contextlib.suppress(errors.InvalidArgument):
        assert pem.blocks(text, "field")


@given(st.binary(max_size=400), st.integers(0, 400), st.binary(min_size=1, max_size=3))
def test_damaged_requests_and_certificates_are_refused_with_a_cause(junk: bytes, at: int, put: bytes) -> None:
    own = CLEAN[0].der
    for content in (junk, own[:at], own[:at] + put + own[at + len(put) :]):
        text = pem.pem("CERTIFICATE REQUEST", content)
        if content == own or not content:
            continue
        with pytest.raises(errors.InvalidArgument, match=r"csr|request|key"):
            pem.request(text)
        with pytest.raises(errors.InvalidArgument, match="certificate"):
            pem.certificate_of(content, "certificate")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "must be PEM, or DER"),
        ("/etc/ssl/certs/ca.pem", "must be PEM, or DER"),
        (CSR[:200], "has no END line"),
        (CSR.replace("\nMI", "\nM!"), "is not base64"),
        ("-----BEGIN ", "has no END line"),
        ("x" * (pem.TEXT_CHARS_MAX + 1), "characters"),
    ],
)
def test_what_can_not_be_read_is_said(text: str, message: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=message):
        pem.blocks(text, "csr")


def test_an_encrypted_key_is_not_guessed_at() -> None:
    locked = KEY.private_bytes(Encoding.DER, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret"))
    with pytest.raises(errors.InvalidArgument, match="encrypted"):
        keys.private_key(locked, "private_key")


def test_a_bundle_has_a_limit() -> None:
    text = pem.pem("CERTIFICATE", b"x") + "\n"
    assert len(pem.blocks(text * pem.BLOCKS_MAX, "x")) == pem.BLOCKS_MAX
    with pytest.raises(errors.InvalidArgument, match="at most 100 PEM blocks"):
        pem.blocks(text * 15_000, "x")
    with pytest.raises(errors.InvalidArgument):
        pem.blocks("-----BEGIN A-----\n" * 50_000, "x")


def test_a_private_key_that_does_not_belong_to_its_public_part_is_refused() -> None:
    """Else whoever has a certificate could revoke it."""
    for make in (lambda: rsa.generate_private_key(65537, 2048), lambda: ec.generate_private_key(KEY.curve)):
        own, other = make(), make()
        text = own.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
        assert keys.private_key(text, "private_key").public_key() == own.public_key()
        with pytest.raises(errors.InvalidArgument, match="could not be parsed"):
            keys.private_key(_with_public_part(text, own, other), "private_key")


def _with_public_part(text: bytes, own: Any, other: Any) -> bytes:
    if isinstance(own, rsa.RSAPrivateKey):
        found, put = (key.public_key().public_numbers().n.to_bytes(256, "big") for key in (own, other))
    else:
        form = Encoding.X962, PublicFormat.UncompressedPoint
        found, put = (key.public_key().public_bytes(*form) for key in (own, other))
    assert found in text
    return text.replace(found, put)


# --- DER ---


@given(st.lists(st.tuples(st.integers(1, 30), st.binary(max_size=300)), max_size=5))
def test_elements_are_split_as_they_were_joined(found: list[tuple[int, bytes]]) -> None:
    joined = b"".join(der.element(tag, content) for tag, content in found)
    split = der.children(joined)
    assert [(whole[0], whole[len(whole) - size :]) for whole, size in split] == found


@given(st.binary(max_size=50))
def test_any_bytes_are_elements_or_a_value_error(content: bytes) -> None:
    with contextlib.suppress(ValueError):
        assert b"".join(whole for whole, _ in der.children(content)) == content


@given(st.text())
def test_texts_come_back(text: str) -> None:
    assert der.text_of(der.utf8(text)) == text
    assert der.text_of(der.element(0x16, text.encode())) is None
