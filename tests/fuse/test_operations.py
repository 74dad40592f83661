"""Replies to the kernel, without a kernel: errnos, the options that change attributes, and durability."""

import errno
import fcntl
import os
import struct
from typing import Any

import pytest
import trio
from pyfuse3 import FUSEError

from aspenfs.fuse.locking import GETLK, lock_calls
from aspenfs.fuse.operations import AttributeOverrides, Operations, errors_to_errno
from aspenfs.fuse.ranges import COPY_FILE_RANGE, Ranges
from aspenfs.fuse.raw import Request
from aspenfs.vfs.filesystem import FileSystem
from aspenfs.vfs.inodes import ROOT_INODE
from tests.filesystem.volumes import CALLER, Setup, run


async def with_a_file(setup: Setup, flags: int = 0, **options: Any) -> tuple[Operations, int, int]:
    fs = FileSystem([setup.shown], 1)
    await fs.inodes.use_subtree(b"/files")
    fh, file, _, inode, _, _ = await fs.create(ROOT_INODE, b"f", 0o666, os.O_RDWR | flags, CALLER)
    await file.write(0, b"data")
    return Operations(fs, AttributeOverrides(**options)), inode, fh


@pytest.mark.parametrize(
    ("error", "number"),
    [(OSError(errno.EMFILE, ""), errno.EMFILE), (OSError(), errno.EIO), (KeyError(), errno.EIO)],
)
def test_an_unexpected_error_fails_one_request_and_is_logged(
    error: Exception, number: int, caplog: pytest.LogCaptureFixture
) -> None:
    @errors_to_errno
    async def handler() -> None:
        raise error

    with pytest.raises(FUSEError) as caught:
        trio.run(handler)
    assert caught.value.errno == number
    assert any(record.exc_info and record.exc_info[1] is error for record in caplog.records)


def test_mount_options_override_owner_mode_and_timeouts() -> None:
    async def test(setup: Setup) -> None:
        operations, inode, _ = await with_a_file(
            setup, uid=5, gid=6, umask=0o27, attr_timeout_s=2, entry_timeout_s=3
        )
        entry = await operations.getattr(inode)
        assert (entry.st_uid, entry.st_gid, entry.st_mode) == (5, 6, 0o100640)
        assert (entry.attr_timeout, entry.entry_timeout) == (2, 3)

    run(test)


@pytest.mark.parametrize(("flags", "sync"), [(0, False), (os.O_DSYNC, False), (0, True)])
def test_a_change_waits_for_the_disk_only_under_o_dsync_or_the_option_sync(flags: int, sync: bool) -> None:
    async def test(setup: Setup) -> None:
        operations, inode, fh = await with_a_file(setup, flags, sync=sync)
        store, awaited = setup.store, []

        async def committed() -> None:
            awaited.append(store.revision)

        store.committed = committed  # type: ignore[method-assign,assignment]
        request = Request(COPY_FILE_RANGE, 1, inode, 0, 0, 1, struct.pack("=7Q", fh, 0, inode, fh, 4, 4, 0))
        assert await Ranges(operations).copy_file_range(request) == struct.pack("=II", 4, 0)
        assert (store.revision in awaited) == bool(flags or sync)
        await operations.unlink(ROOT_INODE, b"f", CALLER)
        assert (store.revision in awaited) == sync

    run(test)


def test_getlk_reports_a_free_range_as_unlocked() -> None:
    async def test(setup: Setup) -> None:
        operations, inode, fh = await with_a_file(setup)
        request = Request(GETLK, 1, inode, 0, 0, 1, struct.pack("=4Q3I", fh, 7, 2, 9, fcntl.F_WRLCK, 1, 0))
        assert await lock_calls(operations.fs)[GETLK](request) == struct.pack("=QQII", 2, 9, fcntl.F_UNLCK, 0)

    run(test)
