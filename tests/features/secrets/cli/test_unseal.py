"""`aspen secrets unseal` fails if it has had no share, or wrong ones."""

from unittest.mock import Mock

import pytest

from tests.support.control.calling import REFUSED, Aspen


@pytest.mark.parametrize(
    ("options", "is_sealed", "stdin", "code", "said"),
    [
        ("--cluster", False, "", REFUSED, "no key share"),
        ("", True, "\n", REFUSED, "no key share"),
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


OPEN, WAITING = {"sealed": False, "cause": ""}, {"sealed": True, "cause": ""}
AWAY = {"sealed": True, "cause": "no link"}


@pytest.mark.parametrize(
    ("stdin", "answers", "code", "said"),
    [
        ("a\nb\n", [AWAY] * 4, 0, "not reached n2"),
        ("a\na\n", [WAITING] * 4, REFUSED, "stay sealed on n2"),
        ("a\nb\n", [AWAY, WAITING, OPEN, OPEN], 0, "n2: open"),
        ("a\n", [AWAY], 0, "not reached n2"),
        ("a\n", [WAITING], 0, "n2: sealed"),  # the next holder of a share goes on
    ],
)
def test_a_member_that_is_left_behind_is_named(tmp_path, monkeypatch, stdin, answers, code, said):
    status = {"initialized": True, "t": 2, "progress": 0, "sealed": False}
    replies = [{"data": status}, *({"data": {**status, "members": {"n2": one}}} for one in answers)]
    monkeypatch.setattr("aspenfs.features.secrets.cli.secrets.ask", Mock(side_effect=replies))
    monkeypatch.setattr("aspenfs.features.secrets.cli.secrets._RECONNECT_S", 0)
    assert said in Aspen(tmp_path)("secrets unseal --cluster", code, stdin)
