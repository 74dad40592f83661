"""Each file that a command writes gives its shares, and nothing else, to each command that takes some."""

import json

import pytest

from aspenfs.cli.setup import keys_file
from aspenfs.features.secrets.core.key_shares import shares_in

SHARES = ["A" * 43 + "=", "b+/" * 15]


def test_the_file_of_setup_gives_only_its_shares(tmp_path):
    keys_file.write(
        file := tmp_path / "keys", "demo", {"keys_base64": SHARES, "root_token": "hvs." + "x" * 32}
    )
    assert shares_in(file.read_text()) == SHARES


def test_other_lines_of_init_and_replace_root_are_no_shares():
    lines = f"share 1: {SHARES[0]}", "root token: " + "x" * 40, "", "Keep them apart.", "check: " + "0" * 68
    assert shares_in("\r\n".join([*lines, f"Unseal Key 2: {SHARES[1]}", " typo "])) == [*SHARES, "typo"]


@pytest.mark.parametrize("indent", [None, 2])
def test_json_gives_each_share_once(indent):
    made = {"keys": ["0f" * 33, "1e" * 33], "keys_base64": SHARES, "root_token": "x" * 44}
    assert shares_in("\ufeff" + json.dumps(made, indent=indent) + "\r\n") == SHARES


@pytest.mark.parametrize("line", ["{} {}", "“{}\u00a0{}”", "' {} {}'", "share 1:\u00a0{}{}", "{}\u200b{}\r"])
@pytest.mark.parametrize("share", ["aB3+" * 11, "0f" * 33])
def test_a_share_is_found_as_people_paste_it(line, share):
    assert shares_in(line.format(share[:20], share[20:])) == [share]


@pytest.mark.parametrize("share", ["aB3c" * 11, "0f" * 33])
def test_a_share_may_be_spelled_out(share):
    assert shares_in(" ".join(share)) == [share]


def test_a_sentence_as_long_as_a_share_is_none():
    sentence = "Keep these five key shares in a safe place until Monday"[:54]
    assert len(sentence.replace(" ", "")) == 44
    assert shares_in(sentence) == []
