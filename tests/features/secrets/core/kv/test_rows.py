"""A secret as fields and as the content of a file."""

from typing import Any

import pytest

from aspenfs.features.secrets.core.kv.rows import SecretValue


@pytest.mark.parametrize("value", [1.5, None, "no base64!", "ä", "dGV4dA=="])
def test_fields_that_only_resemble_a_binary_value_survive_a_copy_of_the_file(value: Any) -> None:
    fields = {"value": value, "encoding": "base64"}
    assert SecretValue.of_file(SecretValue.of_fields(fields).content).fields() == fields


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_json_after_a_byte_order_mark_is_told_from_broken_json(encoding: str) -> None:
    whole = SecretValue.of_file('\ufeff {"a": "ä"}\r\n'.encode(encoding))
    broken = SecretValue.of_file('\ufeff{\r\n  "a": "ä",}'.encode(encoding))
    assert (whole.fields(), whole.is_broken_json(), broken.is_broken_json()) == ({"a": "ä"}, False, True)


@pytest.mark.parametrize("content", [b'{"a": 1, "a": 2}', b'{"a": NaN}', b'{"a": "\xe4"}', b'{"a": 1} x'])
def test_an_object_that_gives_no_fields_is_broken_json(content: bytes) -> None:
    assert SecretValue.of_file(content).is_broken_json()


@pytest.mark.parametrize("value", ["", "{SHA}abc", "{{ name }}", '["a",]', '{"a": "whole, as one value"}'])
def test_other_text_is_no_broken_json(value: str) -> None:
    assert not SecretValue.of_fields({"value": value}).is_broken_json()
