"""`aspen lock` when its claim fails, or has to wait."""

import json
import subprocess
import sys
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from aspenfs import errors
from aspenfs.cli import lock
from aspenfs.cli.holding import EXIT_LOST, Holding
from aspenfs.cli.output import Failure


class Scripted(Holding):
    """Waits behind another holder. The claim fails in the third wait."""

    def __init__(self, failure: Any) -> None:
        holder = Mock(key=b"other", value=b"ann")
        self.claim: Any = Mock(failure=None, key=b"own", spent=0, holder=holder)
        self._failures = [failure, None, None]
        super().__init__(self.claim, "the lock a")

    def _wait(self, *_: Any) -> None:
        self.claim.failure = self._failures.pop()


@pytest.mark.parametrize("wait", [lambda holding: holding.acquire(None), Holding.keep])
def test_a_lost_lease_has_its_own_exit_code(wait: Any) -> None:
    with pytest.raises(Failure, match="expired") as raised:
        wait(Scripted(errors.LeaseNotFound("expired")))
    assert raised.value.exit_code == EXIT_LOST


def test_a_terminal_shows_the_holder_once(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with pytest.raises(errors.NoSpace):
        Scripted(errors.NoSpace()).acquire(None)
    assert capsys.readouterr().err == "aspen: waiting for the lock a: it is held by ann\n"


ORPHANED = """
import os, sys
from unittest.mock import Mock
from aspenfs.cli.holding import Holding

os.getppid = lambda: 0
with Holding(Mock(), "the lock a") as holding:
    sys.exit(holding._spawn(["echo", "unprotected"], {}).wait())
"""


def test_a_command_does_not_start_if_the_holder_has_died_since_the_fork() -> None:
    done = subprocess.run([sys.executable, "-c", ORPHANED], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (EXIT_LOST, ""), done.stderr


def test_a_holder_without_a_command_prints_its_token_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    holding = MagicMock(acquire=lambda _: Mock(key=b"a/7", value=b"ann", create_revision=9, lease=7))
    lock._hold(holding, [], None, as_json=True)
    assert json.loads(capsys.readouterr().out) == {"key": "a/7", "value": "ann", "token": 9, "lease": 7}
    holding.keep.assert_called_once()
