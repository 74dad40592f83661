"""`aspen lock` when its claim fails, or has to wait."""

import sys
from typing import Any
from unittest.mock import Mock

import pytest

from aspenfs import errors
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
