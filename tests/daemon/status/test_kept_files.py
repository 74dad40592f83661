"""Unsaved bytes reach a folder of their owner, with a name that says how to put them back."""

import os
import shutil
import stat
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.daemon.mount import unsaved_folder
from aspenfs.daemon.mount.unsaved_folder import folder_of
from aspenfs.daemon.status import kept_files
from aspenfs.daemon.status.kept_files import KeptFiles
from aspenfs.host.state_directory import paths
from aspenfs.vfs.handles import Handle
from aspenfs.vfs.tree import OpenFile
from aspenfs.vfs.writes import UnsavedWrite
from tests.support.trio_loop import in_trio
from tests.support.vfs.file_systems import file_system

LOST_LOCK = errors.LockLost("lost")


class Host:
    """A mount whose open files are named by their inodes."""

    def __init__(self, tmp_path):
        self.fs = file_system([], 0)
        self.unsaved = self.fs.unsaved
        self.state = tmp_path / "state"
        self.folder = tmp_path / "state-unsaved"
        self.names = {}
        self.restart()

    def restart(self):
        self.kept = KeptFiles(self.fs, Mock(of=lambda handle: self.names[handle.inode]), self.state)

    def open(self, path=b"files/log", uid=0):
        file = OpenFile()
        file.handle = self.fs.new_handle()
        inode = next((inode for inode, name in self.names.items() if name == path), len(self.names) + 5)
        self.names[inode] = path
        tree = Mock(has_values=path.startswith(b"secrets/"), has_keys=False)
        self.fs.handles[file.handle] = Handle(tree, inode, file, uid)
        return file.handle

    def write(self, fh, offset, data):
        return UnsavedWrite.of(self.fs.jobs.check(0, fh), offset, data)

    async def refuse(self, fh, offset, data, error=LOST_LOCK):
        await self.unsaved.keep_refused(self.write(fh, offset, data), error, may_go_on=False)

    async def files(self):
        """Returns the end of each kept file's name, with its content."""
        await self.kept.write()
        return [(path.name.partition("Z-")[2], path.read_bytes()) for path in sorted(self.folder.glob("*/*"))]

    def named(self):
        return "".join(warning.cause.partition(": ")[2] for warning in self.kept.warnings())


@pytest.mark.parametrize(
    ("offsets", "ending"),
    [((None, None), "append"), ((0, 2), "from-0"), ((7, 9), "from-7"), ((0, 5), "incomplete")],
)
@in_trio
async def test_the_name_says_how_the_bytes_were_written(tmp_path, offsets, ending):
    host = Host(tmp_path)
    fh = host.open(b"files/100% a")
    for offset in offsets:
        host.unsaved.keep(host.write(fh, offset, b"x\n"))
        files = await host.files()
    assert files == [(f"files%2F100%25 a.{ending}", b"x\nx\n")]
    assert host.named() == "files/100% a"
    assert f"in {host.folder}/{os.geteuid()}/;" in host.kept.warnings()[0].advice


@in_trio
async def test_a_repeated_write_is_kept_once_and_other_ones_follow_it(tmp_path):
    host = Host(tmp_path)
    fh = host.open()
    host.unsaved.keep(host.write(fh, 4, b"a\n"))
    for data in (b"a\n", b"a\n", b"a\nb\n", b"c\n"):  # the offset of a failed write stays where it is
        await host.refuse(fh, 6, data)
    assert await host.files() == [("files%2Flog.from-4", b"a\na\nb\nc\n")]


@in_trio
async def test_a_refused_buffer_is_incomplete_since_its_program_may_have_had_more(tmp_path):
    host = Host(tmp_path)
    await host.refuse(host.open(), 0, bytes(4096))
    assert await host.files() == [("files%2Flog.incomplete", bytes(4096))]


@in_trio
async def test_a_loss_after_the_removal_of_a_kept_file_gets_a_new_one(tmp_path):
    host = Host(tmp_path)
    await host.refuse(host.open(), None, bytes(4096))
    await host.files()
    shutil.rmtree(host.folder)
    await host.files()
    await host.refuse(host.open(), None, b"line")
    assert await host.files() == [("files%2Flog.append", b"line")]


@in_trio
async def test_an_ordinary_refusal_keeps_nothing(tmp_path):
    host = Host(tmp_path)
    await host.refuse(host.open(), None, b"x", errors.QuotaExceeded("full"))
    assert await host.files() == []
    assert not host.folder.exists()


@in_trio
async def test_a_secret_is_named_without_its_text(tmp_path):
    host = Host(tmp_path)
    await host.refuse(host.open(b"secrets/secret/db"), 0, b"hunter2")
    assert await host.files() == [("secrets%2Fsecret%2Fdb.incomplete", b"")]


@pytest.mark.needs("root")
@in_trio
async def test_each_user_has_their_own_bytes_and_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(unsaved_folder, "UNSAVED_BYTES_MAX", 4)
    host = Host(tmp_path)
    await host.refuse(host.open(uid=1000), None, b"too long")
    await host.refuse(host.open(b"files/more", uid=1000), None, b"x")
    await host.refuse(host.open(uid=1001), None, b"fits")
    assert await host.files() == [
        ("files%2Flog.incomplete", b"too "),
        ("files%2Fmore.incomplete", b""),
        ("files%2Flog.append", b"fits"),
    ]
    assert f"in {host.folder}/, in a folder for each uid;" in host.kept.warnings()[0].advice
    for path in host.folder.rglob("*"):
        status = path.stat()
        assert status.st_uid == int(path.relative_to(host.folder).parts[0])
        assert not stat.S_IMODE(status.st_mode) & 0o077


@in_trio
async def test_the_warning_outlasts_a_restart_until_the_file_is_removed(tmp_path):
    host = Host(tmp_path)
    await host.refuse(host.open(b"files/" + b"long/" * 100 + b"log"), None, b"x")
    await host.files()
    host.restart()
    assert host.named().endswith("long/long/log")
    shutil.rmtree(host.folder)
    await host.files()
    assert not host.named()


@in_trio
async def test_a_file_is_named_while_it_cannot_be_made_and_is_made_later(tmp_path):
    host = Host(tmp_path)
    host.folder.touch()
    await host.refuse(host.open(), None, b"x")
    await host.kept.write()
    assert host.named() == "files/log"
    host.folder.unlink()
    assert await host.files() == [("files%2Flog.incomplete", b"")]


@in_trio
async def test_a_link_in_place_of_a_kept_file_is_not_followed(tmp_path):
    host = Host(tmp_path)
    fh = host.open()
    await host.refuse(fh, None, b"a")
    await host.files()
    [path] = host.folder.glob("*/*")
    path.unlink()
    (victim := tmp_path / "victim").touch()
    path.symlink_to(victim)
    await host.refuse(fh, None, b"b")
    await host.files()
    assert victim.read_bytes() == b""


@in_trio
async def test_a_copy_of_waiting_writes_is_a_loss_only_for_the_next_daemon(tmp_path):
    host = Host(tmp_path)
    fh = host.open()
    handle = host.fs.handles[fh]
    waiting = []
    handle.target.unsaved_writes = lambda: waiting
    for line in (b"a\n", b"b\n"):
        waiting.append(host.write(fh, None, line))
        await host.unsaved.copy_waiting([handle])
        host.unsaved.end_stored_copies()
        files = await host.files()
    assert files == [("files%2Flog.append", b"a\nb\n")]
    assert not host.named()
    assert "files/log" in KeptFiles(file_system([], 0), Mock(), host.state).warnings()[0].cause
    waiting.clear()
    host.unsaved.end_stored_copies()
    assert await host.files() == []


@pytest.mark.parametrize(("uid", "above"), [(0, "lib"), (1000, "home/.local/state")])
def test_the_folder_of_a_client_outlasts_a_reboot(tmp_path, monkeypatch, uid, above):
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.setattr(paths, "ROOT_STATE_DIR", tmp_path / "lib/aspenfs")
    monkeypatch.setattr(paths, "runtime_path", lambda _: Path("/run/aspenfs"))
    folders = {folder_of(paths.client_directory(uid, mountpoint).path) for mountpoint in ("/mnt/a", "/srv/a")}
    assert len(folders) == 2
    assert {folder.parent for folder in folders} == {tmp_path / above / "aspenfs-unsaved"}


@pytest.mark.parametrize(("count", "scans"), [(1, 20), (4, 5)])
def test_a_folder_with_many_files_is_read_less_often(tmp_path, monkeypatch, count, scans):
    monkeypatch.setattr(kept_files, "_SCANNED_FILES_A_S", 1)

    async def main():
        host = Host(tmp_path)
        for number in range(count):
            await host.refuse(host.open(b"files/%d" % number), None, b"x")
        await host.kept.write()
        host.kept.write = AsyncMock()
        with trio.move_on_after(20.5):
            await host.kept.run()
        assert host.kept.write.await_count == scans

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
