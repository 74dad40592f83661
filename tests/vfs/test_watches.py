"""The order of the events that the watcher of a directory gets."""

import os

import trio

from aspenfs.vfs.inotify.watches import Batch, Watches
from tests.support.files.volumes import CALLER, run
from tests.support.vfs.file_systems import file_system


def test_a_directory_that_goes_during_a_round_first_loses_all_its_names():
    async def test(setup):
        inodes, batches = file_system([setup.shown], 0).inodes, []
        tree = setup.tree
        ino = (await tree.mkdir(tree.root, b"d", 0o755, CALLER)).ino
        for name in b"early", b"late":
            await (await tree.create(ino, name, 0o644, os.O_WRONLY, CALLER))[1].release()
        await tree.sync()
        watches = Watches(inodes, tree, tree.inotify, trio.lowlevel.checkpoint)
        watched = {inodes.inode_of(tree, ino)}
        await watches.update(watched, [], set(), has_gap=False, later=[])
        setup.store.observe(lambda revision, events, _: batches.append(Batch(revision, events, False)))
        await tree.unlink(ino, b"early")
        await tree.sync()
        due = len(batches)
        await tree.unlink(ino, b"late")
        await tree.rmdir(tree.root, b"d")
        await tree.sync()
        for some, later in (batches[:due], batches[due:]), (batches[due:], []):
            await watches.update(watched, some, set(), has_gap=False, later=later)
            await watches.finish((), 0)
        events = [(one.kind, one.place[1]) for one in watches.pending]
        assert events[:3] == [("delete", b"early"), ("delete", b"late"), ("delete", b"")]

    run(test)
