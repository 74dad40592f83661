"""A client's credentials survive the ways in which people copy them, and damage is noticed."""

import textwrap

import msgpack
import pytest

from aspenfs import errors
from aspenfs.features.client_mounts.core.credentials import PREFIX, ClientCredentials, decode, fingerprint
from aspenfs.formats import pasted_text

MADE = ClientCredentials("demo", "builds", "ci-1", "hvs.token", ("a:1", "[::1]:2"), (bytes(range(32)),), True)
WORD = MADE.encode()
WRAPPED = textwrap.wrap(WORD, 9, break_on_hyphens=False)
COPIES = {
    "plain": WORD.encode(),
    "BOM and CRLF": f"{WORD}\r\n".encode("utf-8-sig"),
    "the whole line": f"run this line:\n  echo {WORD} | aspen attach /mnt/builds\nits token ends".encode(),
    "typographic quotes": f"\u201c{WORD}\u201d".encode(),
    "wrapped": "\r\n".join(WRAPPED).encode(),
    "quoted in a mail": "".join(f"> {line}\n" for line in WRAPPED).encode(),
}


def test_a_line_is_outdated_by_a_removed_member_but_not_by_a_new_one() -> None:
    line = MADE._replace(fingerprints=(fingerprint(b"CA"),), is_pinned=False)
    assert not line.outdated_by(line.with_contact([*line.addresses, "c:3"], [b"CA", b"next CA"]))
    assert "a:1" in line.outdated_by(line.with_contact(["[::1]:2", "c:3"], [b"CA"]))
    assert not line.outdated_by(line.with_contact((f"many:{port}" for port in range(16)), [b"CA"]))
    pinned = line._replace(is_pinned=True)  # its addresses may be those of a NAT
    assert not pinned.outdated_by(pinned.with_contact(["c:3"], [b"CA"]))


@pytest.mark.parametrize("way", COPIES)
def test_credentials_are_found_in_a_copy(way: str) -> None:
    assert decode(COPIES[way]) == MADE


def test_credentials_in_utf_16_are_refused_with_the_cause() -> None:
    with pytest.raises(errors.InvalidArgument, match="iconv"):
        decode(WORD.encode("utf-16"))


def test_each_cut_and_each_wrong_character_is_noticed() -> None:
    for at in range(len(PREFIX), len(WORD) - 1):
        for damaged in (WORD[:at], WORD[:at] + ("B" if WORD[at] == "A" else "A") + WORD[at + 1 :]):
            with pytest.raises(errors.InvalidArgument, match="damaged or cut off"):
                decode(damaged.encode())


@pytest.mark.parametrize("text", [b"", b"hvs.token"])
def test_other_text_is_answered_with_the_commands_that_print_credentials(text: bytes) -> None:
    with pytest.raises(errors.InvalidArgument, match="aspen client add"):
        decode(text)


@pytest.mark.parametrize(
    "fields",
    [
        None,
        MADE[:6],
        MADE._replace(token=b"bytes"),
        MADE._replace(addresses=()),
        MADE._replace(addresses=("a:1", 2)),
        MADE._replace(fingerprints=()),
        MADE._replace(fingerprints=(b"a", "b")),
    ],
    ids=range(7),
)
def test_fields_of_the_wrong_types_are_refused(fields: object) -> None:
    with pytest.raises(errors.InvalidArgument):
        decode(pasted_text.encode(PREFIX, msgpack.packb(fields)).encode())


def test_fields_of_a_later_release_are_ignored_and_the_token_is_never_shown() -> None:
    assert decode(pasted_text.encode(PREFIX, msgpack.packb((*MADE, "more"))).encode()) == MADE
    assert MADE.token not in f"{MADE} {MADE!r}"
