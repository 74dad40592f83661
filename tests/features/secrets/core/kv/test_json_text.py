"""Slips in a secret's JSON, and the texts that must not be taken for one."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspenfs.features.secrets.core.kv.json_text import can_be_completed, is_json_or_lines, resembles_object
from aspenfs.features.secrets.core.kv.rows import SecretValue

FIELDS = "user", "password"
ENCODINGS = "utf-8", "utf-8-sig", "utf-16"
SLIPS = [
    '{"a": 1,}',
    '{"a": 1, "a": 2}',
    '{"a": NaN}',
    '{"a": 1} x\n',
    '# Ansible managed\r\n{"user": "app"}\r\n',
    '// rotated\n{\n  "password" : "pw"\n}',
    "{'user': 'app'}",
    "{“user”: “app”}",
    '{user: "app"}',
    '{{"user": "app"}}',
    '${ "user": "app" }',
    '"user": "app", "password": "{{ pw }}"}',
    '{"user": "app"}\noops\n',
]
OTHER_TEXTS = [
    "",
    "{SHA}abc",
    "{user}abc",
    "{{ user }}",
    '"user": {{ "app" | quote }}',
    '["a",]',
    'user: app\npassword: "{{ pw }}"\n',
    '"user": app\n"password": "{{ pw }}"\n"host": ${HOST}\n',
    'db: {user: app}\npassword = "x"\n',
    'server {\n  user "app";\n}\n',
    '# other fields\n{"host": "db"}',
]
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=5,
)


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("text", SLIPS)
def test_a_slip_resembles_the_secret_and_is_final(text, encoding):
    content = text.encode(encoding)
    assert resembles_object(content, FIELDS)
    assert not is_json_or_lines(content)
    assert not can_be_completed(content)


def test_json_in_latin_1_is_a_slip():
    content = b'{"a": "\xe4"}'
    assert resembles_object(content, FIELDS)
    assert not is_json_or_lines(content)
    assert not can_be_completed(content)


@pytest.mark.parametrize("text", OTHER_TEXTS)
def test_other_text_does_not_resemble_the_secret(text):
    assert not resembles_object(text.encode(), FIELDS)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_json_after_a_byte_order_mark_has_fields(encoding):
    assert SecretValue.of_file('\ufeff {"a": "ä"}\r\n'.encode(encoding)).fields() == {"a": "ä"}


@given(st.lists(VALUES, min_size=1, max_size=3), st.booleans(), st.sampled_from(ENCODINGS))
def test_json_and_json_lines_may_be_cut_at_any_byte(values, escapes, encoding):
    lines = "\r\n".join(json.dumps({"user": value}, ensure_ascii=escapes) for value in values)
    for text in (lines, json.dumps(values, indent=1, ensure_ascii=escapes)):
        content = text.encode(encoding)
        assert is_json_or_lines(content)
        assert all(can_be_completed(content[:size]) for size in range(2, len(content) + 1))


def test_a_gap_may_still_be_filled():
    assert can_be_completed(b'{"user": \0\0\0\0}\n')
