"""Refusals between releases: codes from this one on, and the words that release 0.1.0 sends and looks for."""

import pytest

from aspenfs import errors
from aspenfs.control.protocol import decode_error, encode_error
from aspenfs.host import refusals
from aspenfs.host.refusals import COPIED, OLD_COPY, OUTDATED, REMOVED

# As release 0.1.0 sends them.
OLD = [
    ("node 7 was removed from the cluster: empty its state directory and join again with a new ticket",
     REMOVED),
    ("node 7 was started 5 times, but this is start number 3: its state directory is an old copy", OLD_COPY),
    ("node 7 does not know of its start number 4, which was seen here: its state directory is an old copy",
     OLD_COPY),
    ("node 7 runs twice: its state directory was copied", COPIED),
]  # fmt: skip


@pytest.mark.parametrize(("text", "code"), OLD)
def test_what_release_0_1_0_says_is_understood(text: str, code: str) -> None:
    error = decode_error({"name": "PeerRefused", "message": text})
    assert isinstance(error, errors.PeerRefused)
    assert (str(error), error.code, error.node) == (text, code, 7)


def test_what_is_no_refusal_has_no_code() -> None:
    for text in ("node 7 answers where node 8 should: correct its address", "", "its disk is full"):
        error = decode_error({"name": "PeerRefused", "message": text})
        assert isinstance(error, errors.PeerRefused)
        assert (error.code, error.node) == ("", 0)


def test_a_code_travels_and_the_text_does_not_matter() -> None:
    sent = refusals.outdated("node 7", 1, 2, 7)
    error = decode_error(encode_error(sent))
    assert isinstance(error, errors.PeerRefused)
    assert (error.code, error.node, str(error)) == (OUTDATED, 7, str(sent))


def test_release_0_1_0_finds_the_words_that_it_looks_for() -> None:
    """Its `cluster/members/overview.py` and `members.py` search for these; so they never change."""
    assert refusals.WORDS == {
        REMOVED: "was removed from the cluster",
        OLD_COPY: "its state directory is an old copy",
        COPIED: "its state directory was copied",
    }
