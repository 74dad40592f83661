"""files/ under a series of daemons. tests/mount/ has the takeovers of real mounts."""

import pytest
import trio

from aspenfs import errors
from aspenfs.features.files.core.volume import Volume
from aspenfs.features.files.tree.tree import FilesTree
from tests.support.files.volumes import Setup
from tests.support.vfs.successors import Successors


def test_a_directory_that_was_open_in_a_crash_reports_the_loss_of_a_closed_file_once():
    setup = Setup()

    def make(mount):
        volume = Volume(setup.store, setup.volume.chunks, setup.clock, nowsync=True, table=mount.table)
        return FilesTree(volume, setup.tree.usage, mount)

    async def main():
        await setup.volume.format()
        daemons = Successors(make)
        root = await daemons.inode("")
        fh = await daemons.fs.directories.opendir(root)
        daemons.fs.inodes.trees[1].volume.uncommitted[7] = None

        async def sync_after(takeover):
            takeover()
            await daemons.fs.directories.opened(root, fh).sync(False)

        with pytest.raises(errors.Lost):
            await sync_after(daemons.crash)
        await sync_after(daemons.restart)

    trio.run(main)


def test_a_successor_knows_which_calls_have_yet_to_report_a_loss():
    setup = Setup()

    def make(mount):
        volume = Volume(setup.store, setup.volume.chunks, setup.clock, table=mount.table)
        return FilesTree(volume, setup.tree.usage, mount)

    async def main():
        await setup.volume.format()
        daemons = Successors(make)
        fh = await daemons.create("log", b"lost")
        daemons.fs.inodes.trees[1].volume.uncommitted[daemons.fs.file(fh).ino] = None
        daemons.crash()
        for _ in range(2):
            with pytest.raises(errors.Lost):
                await daemons.write(fh, b"refused")
        daemons.fs.inodes.trees[1].gate.update_ledger()
        daemons.restart()
        await daemons.write(fh, b"stored")
        await daemons.rename("log", "log.1")
        for each in (await daemons.open("log.1"), fh):
            with pytest.raises(errors.Lost):
                await daemons.fs.file(each).sync(False)

    trio.run(main)
