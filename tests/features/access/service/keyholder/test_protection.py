"""The key process refuses to hold keys that could be dumped."""

import os
import subprocess
import sys
from typing import Any
from unittest.mock import Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.service.keyholder import client, process


def test_a_refusal_of_the_kernel_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    libc = Mock(prctl=lambda *_: -1)
    monkeypatch.setattr(process, "ctypes", Mock(CDLL=Mock(return_value=libc)))
    monkeypatch.setattr(process, "resource", Mock())
    with pytest.raises(errors.NotPermitted, match="could be dumped"):
        process.protect(os.getppid())
    with pytest.raises(SystemExit):
        process.protect(os.getpid())  # not its parent: the daemon has ended


UNPROTECTED = """
from aspenfs.features.access.service.keyholder import process

process._PR_SET_DUMPABLE = -1  # the kernel refuses it
process.main()
"""


def test_each_request_gets_the_refusal_and_leaves_no_process(monkeypatch: pytest.MonkeyPatch) -> None:
    children = []

    def start(args: list[str], **options: Any) -> Any:
        children.append(subprocess.Popen([sys.executable, "-c", UNPROTECTED, args[-1]], **options))
        return children[-1]

    monkeypatch.setattr(client, "subprocess", Mock(Popen=start, DEVNULL=subprocess.DEVNULL))
    keys = client.KeyProcess()
    for _ in range(2):
        with pytest.raises(errors.NotPermitted, match="could be dumped"):
            trio.run(keys.ask, "found", 1, 1)
        assert children.pop().returncode is not None
