"""The line that mounts an export."""

import pytest

from aspenfs.console.output import Failure
from aspenfs.features.client_mounts.cli.client import print_line


def test_the_new_token_is_printed_even_if_an_older_daemon_has_ignored_the_owner(capsys):
    made = {"client": "pc", "credentials": "new", "began": "", "has_locks": True, "is_capped": False}
    with pytest.raises(Failure, match="ignores --owner"):
        print_line(made | {"sealed": []}, "dev", quiet=True, as_json=False, owner="ann")
    assert capsys.readouterr().out == "new\n"
