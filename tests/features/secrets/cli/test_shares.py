"""Each file that a command writes gives its shares, and nothing else, to each command that takes some."""

from aspenfs.cli.setup import keys_file
from aspenfs.features.secrets.cli.shares import shares_in

SHARES = ["A" * 43 + "=", "b+/" * 15]


def test_the_file_of_setup_gives_only_its_shares(tmp_path):
    keys_file.write(
        file := tmp_path / "keys", "demo", {"keys_base64": SHARES, "root_token": "hvs." + "x" * 32}
    )
    assert shares_in(file.read_text()) == SHARES


def test_other_lines_of_init_and_replace_root_are_no_shares():
    lines = f"share 1: {SHARES[0]}", "root token: " + "x" * 40, "", "Keep them apart.", "check: " + "0" * 68
    assert shares_in("\r\n".join([*lines, f"Unseal Key 2: {SHARES[1]}", " typo "])) == [*SHARES, "typo"]
