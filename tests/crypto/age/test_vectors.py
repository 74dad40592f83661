"""The published test vectors of age: each outcome, and what may be handed out before an error."""

import hashlib
import zlib
from collections import defaultdict
from pathlib import Path

import pytest

from aspenfs import errors
from aspenfs.crypto.age import file, keys, scrypt

VECTORS = sorted((Path(__file__).parents[2] / "vectors/age/testdata").iterdir())


def outcome(error: errors.AspenError) -> str:
    if isinstance(error, errors.AccessDenied):
        return "no match"
    assert isinstance(error, errors.InvalidArgument)
    if "MAC does not match" in str(error):
        return "HMAC failure"
    return f"{str(error).partition(': ')[0].removeprefix('invalid age ')} failure"


def test_all_vectors_are_there() -> None:
    assert len(VECTORS) == 143


@pytest.mark.parametrize("vector", VECTORS, ids=lambda path: path.name)
def test_vector(vector: Path) -> None:
    head, _, data = vector.read_bytes().partition(b"\n\n")
    fields = defaultdict(list)
    for line in head.decode().splitlines():
        name, _, value = line.partition(": ")
        fields[name].append(value)
    if fields["compressed"]:
        data = zlib.decompress(data)
    identities = [
        *(keys.identity(text) for text in fields["identity"]),
        *(scrypt.ScryptIdentity(passphrase) for passphrase in fields["passphrase"]),
    ]
    payload, result = b"", "success"
    try:
        for piece in file.decrypt([data], identities):
            payload += piece
    except errors.AspenError as error:
        result = outcome(error)
    assert [result] == fields["expect"]
    if fields["payload"]:
        assert hashlib.sha256(payload).hexdigest() == fields["payload"][0]
