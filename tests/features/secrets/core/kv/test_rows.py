"""A secret as fields and as the content of a file."""

from typing import Any

import pytest

from aspenfs.features.secrets.core.kv.rows import SecretValue


@pytest.mark.parametrize("value", [1.5, None, "no base64!", "ä", "dGV4dA=="])
def test_fields_that_only_resemble_a_binary_value_survive_a_copy_of_the_file(value: Any) -> None:
    fields = {"value": value, "encoding": "base64"}
    assert SecretValue.of_file(SecretValue.of_fields(fields).content).fields() == fields
