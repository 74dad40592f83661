"""Hosts with other libraries or fewer rights, without a mount."""

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import trio

from aspenfs.fuse import idle, loop, mounts, tap


@pytest.mark.parametrize(
    ("name", "cause"), [("io_manager", "epoll"), ("clock", "system clock"), ("deadlines", "deadlines")]
)
def test_a_trio_with_other_private_parts_is_noticed(
    monkeypatch: pytest.MonkeyPatch, name: str, cause: str
) -> None:
    async def main() -> Any:
        with monkeypatch.context() as patch:
            patch.setattr(trio.lowlevel.current_task()._runner, name, None)
            return idle.private_parts_missing()

    assert cause in trio.run(main)


@pytest.mark.parametrize(
    ("name", "value", "find", "cause"),
    [
        ("PINNED", {"trio": "0.0."}, loop._wrong_version, "instead of 0.0.x"),
        ("pyfuse3", SimpleNamespace(trio=trio), loop._wrong_pyfuse3, "unexpected main loop"),
        ("_exercise", Mock(side_effect=KeyError), loop.self_test, "KeyError"),
    ],
)
def test_the_hook_is_refused_with_a_cause(
    monkeypatch: pytest.MonkeyPatch, name: str, value: Any, find: Any, cause: str
) -> None:
    monkeypatch.setattr(loop, name, value)
    assert cause in find()


def test_a_missing_compiled_part_says_how_to_get_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tap, "_LIBRARY", tmp_path / "none.so")
    with pytest.raises(ImportError, match="install aspenfs again"):
        tap._load()


@pytest.mark.parametrize(("code", "cause"), [(1, "fusermount3: -u -z -- /"), (0, "too many stale mounts")])
def test_a_user_learns_why_a_stale_mount_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, cause: str
) -> None:
    (tmp_path / "fusermount3").write_text(f'#!/bin/sh\necho "$@" >&2; exit {code}\n')
    (tmp_path / "fusermount3").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(mounts, "os", SimpleNamespace(geteuid=lambda: 1000, fspath=os.fspath))
    monkeypatch.setattr(mounts, "find_mount", lambda _: Mock(mountpoint=str(tmp_path)))
    monkeypatch.setattr(mounts, "is_stale", lambda _: True)
    with pytest.raises(OSError, match=cause):
        mounts.recover_stale(tmp_path)
