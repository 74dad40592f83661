"""The codes by which one node tells another why it refuses it."""

from aspenfs import errors
from aspenfs.control.protocol import decode_error, encode_error
from aspenfs.host.state_directory import refusals
from aspenfs.host.state_directory.refusals import OUTDATED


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
