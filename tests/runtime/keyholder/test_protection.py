"""The key process refuses to hold keys that could reach a disk."""

import os
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.runtime.keyholder import process


@pytest.mark.parametrize(("name", "cause"), [("prctl", "could be dumped"), ("mlockall", "LimitMEMLOCK")])
def test_a_refusal_of_the_kernel_is_reported(monkeypatch: pytest.MonkeyPatch, name: str, cause: str) -> None:
    libc = Mock(prctl=lambda *_: 0, mlockall=lambda *_: 0)
    setattr(libc, name, lambda *_: -1)
    monkeypatch.setattr(process, "ctypes", Mock(CDLL=Mock(return_value=libc)))
    monkeypatch.setattr(process, "resource", Mock())
    monkeypatch.setattr(process, "_has_swap", lambda: True)
    with pytest.raises(errors.NotPermitted, match=cause):
        process.protect(os.getppid())
    with pytest.raises(SystemExit):
        process.protect(os.getpid())  # not its parent: the daemon has ended
