"""The search for secrets finds them in each form, or the test that there are none would say nothing."""

import base64
from pathlib import Path

import pytest

from tests.support.mount.needles import Needles

SECRET = bytes(range(200, 216)) + b"\xff\xfe\xfb\xef"


@pytest.mark.parametrize("before", range(4))
def test_a_secret_is_found_as_it_is_in_hex_and_in_base64(before: int, tmp_path: Path) -> None:
    needles = Needles()
    needles.add("it", SECRET)
    text = b"x" * before + SECRET + b"yz"
    encoded = [
        text,
        text.hex().encode(),
        text.hex().upper().encode(),
        base64.b64encode(text),
        base64.urlsafe_b64encode(text),
    ]
    for number, data in enumerate(encoded):
        assert needles.names_in(data) == {"it"}
        (tmp_path / str(number)).write_bytes(bytes(3 << 20) + data)
    assert len(needles.search(tmp_path)) == 5
    assert not needles.names_in(text[:-6] + text[-5:])
