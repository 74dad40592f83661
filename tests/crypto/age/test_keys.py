"""Identities and recipients as people save them."""

import codecs
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.crypto.age import hybrid, keys, x25519

SAVED = Path(__file__).parents[2] / "vectors/sops/getsops-age"
SECRET = (SAVED / "mockIdentity.txt").read_text().strip()
RECIPIENT = (SAVED / "mockRecipient.txt").read_text().strip()
KEYGEN = f"# created: 2026-11-25T12:00:00Z\n# public key: {RECIPIENT}\n{SECRET}\n"


@pytest.mark.parametrize(
    "data",
    [
        KEYGEN.encode(),
        SECRET.encode(),
        SECRET.lower().encode(),
        KEYGEN.replace("\n", "\r\n").encode(),
        KEYGEN.replace("\n", "\r").encode(),
        codecs.BOM_UTF8 + KEYGEN.encode(),
        codecs.BOM_UTF8 + SECRET.encode(),
        f"\n\n  \t{SECRET}  \n\n".encode(),
        f'"{SECRET}"\n'.encode(),
        f"\u00a0{SECRET}\u00a0\n".encode(),
    ],
)
def test_an_identity_is_found_however_it_was_saved(data: bytes) -> None:
    [identity] = keys.read_identities(data)
    assert str(identity.recipient) == RECIPIENT


def test_a_file_of_several_kinds() -> None:
    data = KEYGEN.encode() + (SAVED / "mockHybridIdentity.txt").read_bytes()
    first, second = keys.read_identities(data)
    assert isinstance(first, x25519.X25519Identity)
    assert isinstance(second, hybrid.HybridIdentity)
    assert str(second.recipient).startswith("age1pq1")
    assert [str(each) for each in keys.read_recipients(f"{first.recipient}, {second.recipient}\n")] == [
        str(first.recipient),
        str(second.recipient),
    ]


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"", "no age identity"),
        (b"# nothing\n", "no age identity"),
        (f"# mine\n{RECIPIENT}\n".encode(), "line 2: this is a recipient, which cannot decrypt"),
        (SECRET[:-1].encode(), "line 1: malformed identity: the checksum"),
        (
            SECRET.replace("1", "1B", 1).encode(),
            "line 1: malformed identity: the key contains invalid characters",
        ),
        (f"\n{SECRET[:-3]}abc".encode(), "line 2: malformed identity: the key mixes uppercase"),
        (b"password: hunter2", "line 1: not an age identity"),
        (b"AGE-PLUGIN-YUBIKEY-1QQQ", "plugin identities are not supported"),
        (KEYGEN.encode("utf-16"), "not UTF-8 text: line 1"),
        (b"#\n\x80abc", "not UTF-8 text: line 2"),
        (b"#" * (keys.KEYS_BYTES_MAX + 1), "identity file is too large"),
    ],
)
def test_what_is_no_identity_is_refused_by_line_and_never_shown(data: bytes, cause: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=cause) as caught:
        keys.read_identities(data)
    assert SECRET[20:40].lower() not in str(caught.value).lower()
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (SECRET, "line 1: expected a recipient"),
        (f"{RECIPIENT},{RECIPIENT[:-1]}", "line 1: malformed recipient"),
        ("ssh-ed25519 AAAA", "line 1: not an age recipient"),
        ("age1tag1qt8lw0ual6avlwmwatk888yqnmdamm7xfd0wak53ut6elz5c4swx2yqdj4e", "does not support"),
    ],
)
def test_what_is_no_recipient_is_refused(text: str, cause: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=cause):
        keys.read_recipients(text)


def test_identities_behind_a_passphrase() -> None:
    protected = (SAVED / "mockEncryptedIdentity.txt").read_bytes()
    passphrase = (SAVED / "mockIdentityPassphrase.txt").read_text().strip()
    asked = []

    def ask() -> str:
        asked.append(1)
        return passphrase

    [identity] = keys.read_identities(protected, ask)
    assert (str(identity.recipient), asked) == (RECIPIENT, [1])
    with pytest.raises(errors.AccessDenied, match="wrong passphrase"):
        keys.read_identities(protected, lambda: "another")
    with pytest.raises(errors.AccessDenied, match="not possible to prompt"):
        keys.read_identities(protected)


def test_no_secret_is_in_what_is_shown_of_an_identity() -> None:
    for identity in (keys.identity(SECRET), hybrid.HybridIdentity(b"s" * 32)):
        assert "SECRET" not in f"{identity!r} {identity}".upper()


@pytest.mark.parametrize("kind", [x25519.X25519Identity, hybrid.HybridIdentity])
def test_a_new_identity_reads_back(kind: type[keys.KeyIdentity]) -> None:
    text = keys.secret_text(kind, b"s" * 32)
    assert text == text.upper()
    assert str(keys.identity(text).recipient) == str(kind(b"s" * 32).recipient)


@given(st.binary(max_size=200) | st.text(max_size=100).map(str.encode))
def test_any_bytes_are_identities_or_refused(data: bytes) -> None:
    with pytest.raises((errors.InvalidArgument, errors.AccessDenied)):
        keys.read_identities(data)


@pytest.mark.parametrize(
    "kind", [x25519.X25519Identity, x25519.X25519Recipient, hybrid.HybridIdentity, hybrid.HybridRecipient]
)
def test_a_key_of_the_wrong_length_is_refused(kind: Any) -> None:
    with pytest.raises(errors.InvalidArgument, match=r"must be \d+ bytes long"):
        kind(bytes(31))
