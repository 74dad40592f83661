"""`aspen secrets unseal` fails if it has had no share, or wrong ones."""

from unittest.mock import Mock

import pytest

from tests.support.control.calling import REFUSED, Aspen


@pytest.mark.parametrize(
    ("options", "is_sealed", "stdin", "code", "said"),
    [
        ("--cluster", False, "", REFUSED, "no share"),
        ("", True, "\n", REFUSED, "no share"),
        ("--cluster", False, "wrong\n", REFUSED, "refused by n2"),
        ("", False, "", 0, "are open"),
        ("--reset", True, "", 0, "0 of 1"),
    ],
)
def test_the_exit_code_tells_whether_shares_were_taken(
    tmp_path, monkeypatch, options, is_sealed, stdin, code, said
):
    status = {"initialized": True, "t": 1, "progress": 0, "sealed": is_sealed}
    if stdin.strip():
        status["members"] = {"n2": {"sealed": True, "cause": "they do not open it", "refused": True}}
    monkeypatch.setattr("aspenfs.features.secrets.cli.secrets.ask", Mock(return_value={"data": status}))
    assert said in Aspen(tmp_path)(f"secrets unseal {options}", code, stdin)
