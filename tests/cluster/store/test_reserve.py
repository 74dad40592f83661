"""The reserve when another process takes the disk's space first."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from aspenfs.cluster.store import disk_space


def test_half_a_reserve_is_given_back_and_writes_are_refused_until_there_is_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def allocate(descriptor: Any, offset: int, size: int) -> None:
        os.ftruncate(descriptor, size // 2)
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(disk_space, "os", SimpleNamespace(**vars(os) | {"posix_fallocate": allocate}))
    space = disk_space.DiskSpace(Mock(refusal=None), disk_space.DiskReserve(tmp_path, 65_536), (), int)
    space.refill_reserve()
    assert [path.stat().st_size for path in tmp_path.iterdir()] == [0]
    assert "full" in str(space.refusal)
    monkeypatch.undo()
    space.refill_reserve()
    assert space.refusal is None
