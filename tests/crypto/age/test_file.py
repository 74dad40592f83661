"""age files that we write: read by us in any pieces, and by Debian's age; and those that it writes."""

import contextlib
import os
import pty
import subprocess
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.crypto.age import armor, file, hybrid, keys, scrypt, x25519
from aspenfs.crypto.age.payload import CHUNK_BYTES
from aspenfs.host.system import SystemEntropy
from tests.support.sizes import sized

ENTROPY = SystemEntropy()
CLASSIC, QUANTUM = x25519.X25519Identity(b"1" * 32), hybrid.HybridIdentity(b"2" * 32)
STRANGER = x25519.X25519Identity(b"3" * 32)
PASSPHRASE = scrypt.ScryptRecipient("correct horse", 4)


def sealed(data: bytes, *recipients: file.AgeRecipient, armored: bool = False) -> bytes:
    return b"".join(file.encrypt([data], recipients, ENTROPY, armored=armored))


def opened(data: bytes, *identities: file.AgeIdentity) -> bytes:
    return b"".join(file.decrypt([data], identities))


SIZES = (0, 1, 47, 48, 49, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES)


@pytest.mark.parametrize("armored", [False, True])
@pytest.mark.parametrize("size", SIZES)
def test_each_recipient_opens_a_file_of_any_size(size: int, armored: bool) -> None:
    data = bytes(size)
    for_two = sealed(data, CLASSIC.recipient, QUANTUM.recipient, armored=armored)
    assert for_two.startswith(armor.BEGIN) == armored
    for identity in (CLASSIC, QUANTUM):
        assert opened(for_two, STRANGER, identity) == data
    with pytest.raises(errors.AccessDenied):
        opened(for_two, STRANGER, scrypt.ScryptIdentity("correct horse"))
    with_passphrase = sealed(data, PASSPHRASE, armored=armored)
    assert opened(with_passphrase, scrypt.ScryptIdentity("correct horse")) == data
    with pytest.raises(errors.AccessDenied):
        opened(with_passphrase, scrypt.ScryptIdentity("wrong horse"), CLASSIC)


@settings(max_examples=sized(10, long=40))
@given(st.lists(st.integers(0, 70_000), max_size=6), st.integers(1, 9_000), st.booleans())
def test_the_pieces_in_which_a_file_comes_make_no_difference(
    sizes: list[int], step: int, armored: bool
) -> None:
    data = [bytes([at]) * size for at, size in enumerate(sizes)]
    whole = b"".join(file.encrypt(data, [CLASSIC.recipient], ENTROPY, armored=armored))
    pieces = (whole[at : at + step] for at in range(0, len(whole), step))
    assert b"".join(file.decrypt(pieces, [CLASSIC])) == b"".join(data)


@settings(max_examples=sized(75, long=300))
@given(st.data(), st.booleans())
def test_no_change_of_a_file_goes_unnoticed(draw: st.DataObject, armored: bool) -> None:
    whole = sealed(b"the canary sings", CLASSIC.recipient, armored=armored)
    at = draw.draw(st.integers(0, len(whole) - 1))
    change = draw.draw(st.sampled_from([b"", b"A", b"\0", b"=", b"\n", whole[at : at + 1] * 2]))
    changed = whole[:at] + change + whole[at + 1 :]
    if changed.strip() == whole.strip():
        return
    with pytest.raises((errors.InvalidArgument, errors.AccessDenied)):
        opened(changed, CLASSIC)


@given(
    st.binary(max_size=400), st.sampled_from([b"", b"age-encryption.org/v1\n-> X25519 ", armor.BEGIN + b"\n"])
)
def test_any_bytes_are_refused(data: bytes, start: bytes) -> None:
    with pytest.raises((errors.InvalidArgument, errors.AccessDenied)):
        opened(start + data, CLASSIC, QUANTUM, scrypt.ScryptIdentity("x"))


def test_memory_does_not_grow_with_the_file() -> None:
    count = sized(128, long=512)  # at least twice the memory that is allowed

    def pieces() -> Iterator[bytes]:
        for _ in range(count):
            yield bytes(CHUNK_BYTES)

    tracemalloc.start()
    try:
        whole = file.encrypt(pieces(), [CLASSIC.recipient], ENTROPY, armored=True)
        assert sum(map(len, file.decrypt(whole, [CLASSIC]))) == count * CHUNK_BYTES
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()


def test_a_header_without_end_is_refused_early() -> None:
    def endless(line: bytes) -> Iterator[bytes]:
        yield b"age-encryption.org/v1\n-> X25519 a\n"
        for _ in range(10_000):
            yield line * 1024
        raise AssertionError("all of it was read")

    for line in (b"A", b"A" * 64 + b"\n", b"\n-> X25519 a\n"):
        with pytest.raises(errors.InvalidArgument, match="invalid age header: "):
            file.decrypt(endless(line), [CLASSIC])


@pytest.mark.parametrize("factor", ["21", "30", "64", "9" * 400])
def test_a_passphrase_that_would_take_all_memory_is_refused(factor: str) -> None:
    whole = sealed(b"x", PASSPHRASE).replace(b" 4\n", f" {factor}\n".encode(), 1)
    with pytest.raises(errors.InvalidArgument, match="too much time and memory"):
        opened(whole, scrypt.ScryptIdentity("correct horse"))


def test_nobody_and_a_passphrase_among_others_are_refused() -> None:
    for recipients in ([], [PASSPHRASE, CLASSIC.recipient], [PASSPHRASE, PASSPHRASE]):
        with pytest.raises(errors.InvalidArgument):
            sealed(b"x", *recipients)


def test_a_recipient_that_everybody_could_read_for_is_refused() -> None:
    with pytest.raises(errors.InvalidArgument, match="anybody could decrypt"):
        sealed(b"x", x25519.X25519Recipient(bytes(32)))


# --- Debian's age ---


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    path = tmp_path / "key.txt"
    subprocess.run(["age-keygen", "-o", path], check=True, capture_output=True)
    return path


def run(given: bytes, *arguments: str | Path) -> bytes:
    return subprocess.run(["age", *arguments], input=given, check=True, capture_output=True).stdout


@pytest.mark.parametrize("armored", [False, True])
@pytest.mark.parametrize("size", SIZES)
def test_debians_age_reads_what_we_write_and_the_other_way_round(
    key_file: Path, size: int, armored: bool
) -> None:
    [identity] = keys.read_identities(key_file.read_bytes())
    shown = subprocess.run(["age-keygen", "-y", key_file], check=True, capture_output=True, text=True)
    assert str(identity.recipient) == shown.stdout.strip()
    data = ENTROPY.random_bytes(size)
    assert run(sealed(data, identity.recipient, armored=armored), "-d", "-i", key_file) == data
    theirs = run(data, *["-a"] * armored, "-r", str(identity.recipient))
    assert opened(theirs, identity) == data


def run_with_terminal(command: list[str | Path], answer: bytes) -> None:
    """age asks for passphrases on its terminal, and for new ones twice."""
    ours, theirs = pty.openpty()
    process = subprocess.Popen(command, preexec_fn=lambda: os.login_tty(theirs))
    os.close(theirs)
    with contextlib.suppress(OSError):  # EIO: it has ended
        while said := os.read(ours, 1000):
            if b"passphrase" in said.lower():
                os.write(ours, answer + b"\n")
    os.close(ours)
    assert process.wait(60) == 0


def test_passphrases_both_ways_with_debians_age(tmp_path: Path) -> None:
    ours, theirs, plain = tmp_path / "ours.age", tmp_path / "theirs.age", tmp_path / "plain"
    ours.write_bytes(sealed(b"the canary sings", PASSPHRASE))
    run_with_terminal(["age", "-d", "-o", plain, ours], b"correct horse")
    assert plain.read_bytes() == b"the canary sings"
    run_with_terminal(["age", "-p", "-o", theirs, plain], b"correct horse")
    assert opened(theirs.read_bytes(), scrypt.ScryptIdentity("correct horse")) == b"the canary sings"
