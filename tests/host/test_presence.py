"""An error of stat(2) is not taken for an absent file."""

import pytest

from aspenfs.cluster.tunnel import key
from aspenfs.features.secrets.cli import sops
from aspenfs.host import presence
from tests.support.failing_stat import failing_stat

QUESTIONS = presence.exists, presence.is_dir, presence.is_file, presence.is_symlink


@pytest.mark.parametrize(
    ("name", "answers"),
    [
        ("file", [True, False, True, False]),
        (".", [True, True, False, False]),
        ("link", [True, False, True, True]),
        ("loop", [False, False, False, True]),
        ("missing", [False] * 4),
        ("file/below", [False] * 4),
    ],
)
def test_it_tells_what_is_there(tmp_path, name, answers):
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("file")
    (tmp_path / "loop").symlink_to("loop")
    assert [question(tmp_path / name) for question in QUESTIONS] == answers


@pytest.mark.parametrize("question", QUESTIONS)
def test_an_error_is_raised(tmp_path, question):
    with failing_stat(tmp_path), pytest.raises(TimeoutError):
        question(tmp_path)


def test_a_key_is_not_made_anew_after_an_error(tmp_path):
    first = key.load(tmp_path / "key")
    with failing_stat(tmp_path / "key"), pytest.raises(TimeoutError):
        key.load(tmp_path / "key")
    assert key.load(tmp_path / "key") == first


def test_sops_does_not_take_the_rules_of_a_folder_above_after_an_error(tmp_path):
    (tmp_path / ".sops.yaml").touch()
    with failing_stat(tmp_path / "team/.sops.yaml"), pytest.raises(TimeoutError):
        sops._rules_above(tmp_path / "team/secret.yaml")
