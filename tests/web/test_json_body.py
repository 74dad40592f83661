"""Bodies in JSON: what is taken, what is refused, and that neither takes long."""

import json
import time
from contextlib import suppress
from typing import Any

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from aspenfs.errors import AspenError, InvalidArgument, Overloaded, TooLarge
from aspenfs.limits import (
    HTTP_BODIES_BYTES_MAX,
    HTTP_JSON_BYTES_MAX,
    HTTP_JSON_DEPTH_MAX,
    HTTP_JSON_VALUES_MAX,
    HTTP_SMALL_BODY_BYTES,
)
from aspenfs.web.json_body import BodyReader, parse
from aspenfs.web.worker import Receive

TEXTS = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**70), 2**70)
    | st.floats(allow_nan=False, allow_infinity=False)
    | TEXTS,
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(TEXTS, inner, max_size=5),
    max_leaves=30,
)


@given(st.dictionaries(TEXTS, VALUES, max_size=5), st.booleans(), st.sampled_from(["", "\ufeff"]))
def test_an_object_is_read_as_it_was_meant(value: dict[str, Any], ascii_only: bool, mark: str) -> None:
    text = mark + json.dumps(value, ensure_ascii=ascii_only, indent=1).replace("\n", "\r\n")
    assert parse(text.encode()) == value


@given(st.binary(max_size=200) | st.text('{}[]":,\\u0dD8 1e9Nn', max_size=200).map(str.encode))
def test_any_bytes_are_an_object_or_a_clear_refusal(body: bytes) -> None:
    with suppress(AspenError):
        json.dumps(parse(body), allow_nan=False, ensure_ascii=False).encode()


def test_no_body_is_an_object_without_fields() -> None:
    assert [parse(body) for body in (b"", b" \r\n", b"null", b"{}")] == [{}] * 4


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        (b"a=1&b=2", "not JSON"),
        (b'{"a":1,"a":2}', "duplicate key 'a'"),
        (b'{"a":NaN}', "NaN"),
        (b'{"a":-Infinity}', "Infinity"),
        (b'{"a":1e999}', "1e999"),
        (b'{"a":' + b"9" * 5000 + b"}", "not JSON"),
        (b"[1]", "not a JSON object"),
        (b'"text"', "not a JSON object"),
        (b'{"a":"\xff"}', "not UTF-8"),
        (b'{"a":"\xed\xa0\x80"}', "not UTF-8"),
        ('{"a":1}'.encode("utf-16"), "not UTF-8"),
        (b'{"a":"\\uD800"}', "surrogate"),
        (b'{"a":1} x', "not JSON"),
        (b'{"a":' * 500 + b"1" + b"}" * 500, "levels deep"),
        (b'{"a":' + b"[" * 5000 + b"]" * 5000 + b"}", "nested (too deeply|more than)"),  # by the stack
    ],
)
def test_what_is_refused_is_named(body: bytes, cause: str) -> None:
    with pytest.raises(InvalidArgument, match=cause):
        parse(body)


def test_depth_is_allowed_up_to_its_bound() -> None:
    inner = HTTP_JSON_DEPTH_MAX - 1
    assert parse(b'{"a":' + b"[" * inner + b"]" * inner + b"}")
    with pytest.raises(InvalidArgument, match="levels deep"):
        parse(b'{"a":' + b"[" * (inner + 1) + b"]" * (inner + 1) + b"}")


def test_a_long_text_may_have_any_characters() -> None:
    text = ',[{"\\' * (HTTP_JSON_BYTES_MAX // 10)
    assert parse(json.dumps({"a": text}).encode()) == {"a": text}


@pytest.mark.parametrize("value", [b"0", b"[]", b"{}", b'""', b'"a,b"', b'{"a":1}', b"0.5"])
def test_too_many_values_are_refused_before_they_are_read(value: bytes) -> None:
    many = [value] * (HTTP_JSON_VALUES_MAX + 1)
    with pytest.raises(TooLarge, match="values"):
        parse(b'{"a":[' + b",".join(many) + b"]}")


@pytest.mark.parametrize(
    "piece", [b'"', b'"\\', b'\\"', b'"\\",', b",", b"[", b'{"', b'"a",', b"\\u", b'"\\ud8', b'",[']
)
def test_no_text_takes_long_to_refuse(piece: bytes) -> None:
    body = b'{"a":' + piece * (HTTP_JSON_BYTES_MAX // len(piece))
    began = time.process_time()
    for end in (b"", b"\\", b'"'):
        with pytest.raises(AspenError):
            parse(body + end)
    assert time.process_time() - began < 10  # quadratic time would be hours


def test_what_many_large_bodies_share_is_nothing_to_a_usual_one() -> None:
    """Exactly as many large ones as there is room for, all but their ends."""

    def sender(part: bytes, *, ends: bool) -> Receive:
        parts = [{"type": "http.request", "body": part, "more_body": not ends}]

        async def receive() -> dict[str, Any]:
            if not parts:
                await trio.sleep_forever()
            return parts.pop()

        return receive

    async def main() -> None:
        bodies, large = BodyReader(), bytes(HTTP_JSON_BYTES_MAX)
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                for _ in range(HTTP_BODIES_BYTES_MAX // len(large)):
                    nursery.start_soon(bodies.receive, sender(large, ends=False))
                await trio.testing.wait_all_tasks_blocked()
                usual = large[:HTTP_SMALL_BODY_BYTES]
                assert await bodies.receive(sender(usual, ends=True)) == usual
                with pytest.raises(Overloaded):
                    await bodies.receive(sender(usual + b"x", ends=True))
                nursery.cancel_scope.cancel()
            assert await bodies.receive(sender(large, ends=True)) == large

    trio.run(main)
