"""The bytes of responses, with h11 as the client that judges them."""

import h11
import pytest

from aspenfs.web.framing import ResponseFraming

LENGTH = [(b"Content-Length", b"5")]
PIECES = [b"ab", b"", b"cde", b""]


@pytest.mark.parametrize("pieces", [PIECES, PIECES[:-1], [b"abcde"]])
@pytest.mark.parametrize("headers", [[], LENGTH])
@pytest.mark.parametrize(
    ("method", "status", "body"),
    [("GET", 200, b"abcde"), ("HEAD", 200, b""), ("GET", 204, b""), ("GET", 304, b"")],
)
def test_a_client_reads_the_body_and_nothing_is_left(method, status, body, headers, pieces):
    client, framing = h11.Connection(h11.CLIENT), ResponseFraming(method, closes=False)
    client.send(h11.Request(method=method, target="/", headers=[("host", "h")]))
    sent = framing.head(status, headers)
    assert bool(sent) == (status == 200 and not headers), "only a stream's head goes alone"
    for number, piece in enumerate(pieces, 1):
        assert not framing.is_whole
        sent += framing.body(piece, is_last=number == len(pieces))
    client.receive_data(sent)
    head, received = client.next_event(), b""
    while isinstance(event := client.next_event(), h11.Data):
        received += event.data
    assert (head.status_code, received, event) == (status, body, h11.EndOfMessage())
    assert b"date" in dict(head.headers)
    assert (client.trailing_data[0], client.their_state, framing.is_whole) == (b"", h11.DONE, True)


def test_a_stream_to_an_old_client_ends_with_its_connection():
    framing = ResponseFraming("GET", "1.0", closes=False)
    assert (framing.head(200, []) + framing.body(b"a", is_last=True)).endswith(b"connection: close\r\n\r\na")
    assert framing.closes


def test_a_route_can_end_the_connection():
    framing = ResponseFraming(closes=False)
    assert b"connection: close\r\n" in framing.head(200, [(b"Connection", b"x, Close")])
    assert framing.closes


@pytest.mark.parametrize(
    "header",
    [(b"a", b"b\r\nc: d"), (b"a", b"b\n"), (b"a", b"\0"), (b"a: b", b"c"), (b"a\n", b""), (b"", b"")],
)
def test_a_header_cannot_bring_another(header):
    framing = ResponseFraming()
    with pytest.raises(ValueError, match="does not allow"):
        framing.head(200, [header])
    assert not framing.is_begun


def test_a_body_must_have_its_length():
    framing = ResponseFraming()
    framing.head(200, LENGTH)
    with pytest.raises(ValueError, match="longer"):
        framing.body(b"abcdef", is_last=True)
    framing.body(b"abcd", is_last=True)
    assert not framing.is_whole
