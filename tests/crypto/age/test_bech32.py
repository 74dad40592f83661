"""Bech32: the vectors of BIP 173, and that any change is noticed."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.crypto.age import bech32


@pytest.mark.parametrize(
    "text",
    [
        "A12UEL5L",
        "a12uel5l",
        "an83characterlonghumanreadablepartthatcontainsthenumber1andtheexcludedcharactersbio1tt5tgs",
        "abcdef1qpzry9x8gf2tvdw0s3jn54khce6mua7lmqqqxw",
        "11qqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqc8247j",
        "?1ezyfcl",
    ],
)
def test_valid_strings_of_bip_173(text: str) -> None:
    assert bech32.encode(*bech32.decode(text)) == text.lower()


@pytest.mark.parametrize(
    "text",
    ["\x201nwldj5", "\x7f1axkwrx", "pzry9x0s0muk", "1pzry9x0s0muk", "x1b4n0q5v", "li1dgmt3", "de1lg7wt\xff",
     "A1G7SGD8", "10a06t8", "1qzzfhee", "a12UEL5L", "", "1"],
)  # fmt: skip
def test_invalid_strings_of_bip_173(text: str) -> None:
    with pytest.raises(errors.InvalidArgument):
        bech32.decode(text)


@given(st.text("abc1-", min_size=1, max_size=8), st.binary(max_size=60), st.data())
def test_what_was_encoded_comes_back_and_a_changed_character_is_noticed(
    prefix: str, data: bytes, draw: st.DataObject
) -> None:
    text = bech32.encode(prefix, data)
    assert bech32.decode(text) == (prefix, data)
    assert bech32.decode(text.upper()) == (prefix, data)
    at = draw.draw(st.integers(0, len(text) - 1))
    other = draw.draw(st.sampled_from("qpzry9x8").filter(lambda char: char != text[at]))
    with pytest.raises(errors.InvalidArgument):
        bech32.decode(text[:at] + other + text[at + 1 :])


@given(st.text())
def test_any_text_is_a_key_or_refused(text: str) -> None:
    try:
        prefix, data = bech32.decode(text)
    except errors.InvalidArgument:
        return
    assert bech32.encode(prefix, data) == text.lower()


@pytest.mark.parametrize("values", [[0], [0, 1]], ids=["a whole character", "a set bit"])
def test_wrong_padding_is_refused_despite_a_right_checksum(
    monkeypatch: pytest.MonkeyPatch, values: list[int]
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(bech32, "_regrouped", lambda *_: list(values))
        text = bech32.encode("a", b"")
    with pytest.raises(errors.InvalidArgument, match="the key's last character"):
        bech32.decode(text)
