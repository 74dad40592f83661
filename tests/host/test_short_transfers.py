"""The kernel may read or write fewer bytes than it was asked to."""

import os
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from aspenfs.host import disk


def test_short_transfers_are_completed_and_an_empty_write_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kernel = SimpleNamespace(**vars(os))
    kernel.pread = lambda descriptor, size, offset: os.pread(descriptor, min(size, 3), offset)
    kernel.pwrite = lambda descriptor, data, offset: os.pwrite(descriptor, data[:3], offset)
    monkeypatch.setattr(disk, "os", kernel)
    with closing(disk.RealDisk(tmp_path).open("f", create=True)) as file:
        file.pwrite(b"0123456789", 2)
        assert file.pread(100, 1) == b"\x000123456789"
        kernel.pwrite = lambda *_: 0
        with pytest.raises(OSError, match="0 bytes were written"):
            file.pwrite(b"a", 0)
