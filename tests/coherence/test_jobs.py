"""A job that has lost a lock changes nothing, and all other processes go on."""

import os
from functools import partial

import pytest
import trio

from aspenfs import errors
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.file_locks.parking import make_tag, with_tag
from aspenfs.host.callers import Callers, Process
from aspenfs.vfs.inodes import ROOT_INODE
from aspenfs.vfs.locks.check import run_guarded
from tests.coherence.mounts import Mount
from tests.support.coherence.hosts import run, together
from tests.support.coherence.locks import CUT_OFF_S, lock, take_lapsed
from tests.support.trees.subject import User

SHELL, HOLDER, CHILD, TEE, OTHER, CONTAINER, THREAD, HIDDEN = 10, 11, 12, 13, 20, 30, 21, 0
RUNTIME = 29  # it has started the container, from outside
USER = User(1000, 1000)


class Processes(Callers):
    """`flock lock su -c child | tee` in a shell, another job of the same user, and a container."""

    def __init__(self):
        # Maps a thread to its process, its parent and its process group.
        self.table = {
            SHELL: (SHELL, 1, SHELL),
            HOLDER: (HOLDER, SHELL, SHELL),
            CHILD: (CHILD, HOLDER, CHILD),
            TEE: (TEE, SHELL, SHELL),
            OTHER: (OTHER, 1, OTHER),
            THREAD: (OTHER, 1, OTHER),
            CONTAINER: (CONTAINER, RUNTIME, RUNTIME),
            RUNTIME: (RUNTIME, 1, RUNTIME),
        }
        self.contained = {CONTAINER}

    def process(self, thread):
        return Process(b"job", *self.table[thread][:2]) if thread in self.table else None

    def process_group(self, thread):
        return self.table[thread][2] if thread in self.table else 0

    def is_contained(self, thread):
        return thread in self.contained and thread in self.table

    def has_ended(self, pid):
        return pid not in self.table


class Scene:
    """A host on which HOLDER has locked app/lock. Each directory has the files a and b, and an empty d."""

    async def start(
        self, hosts, tree, mode="", *, is_exclusive=True, is_alone=False, holder=HOLDER, opener=HOLDER
    ):
        hosts.alone = is_alone
        self.host = host = await hosts.host(1, mode=mode)
        host.mount.sends_flush = True
        self.fs = fs = Mount(hosts, host, "open").fs
        fs.add_tree(lambda mount: KVTree(host.store, hosts.clock, mount=mount, locks=host.tree.locks))
        fs.jobs.callers = self.processes = Processes()
        self.top = (await fs.lookups.lookup(ROOT_INODE, tree))[0]
        self.app, self.beside = await self._directory(self.top, b"app"), await self._directory(self.top, b"x")
        self.below = await self._directory(self.app, b"below")
        self.fh, _, _, self.inode, _, _ = await fs.files.create(self.app, b"lock", 0o666, os.O_RDWR, USER)
        fs.handles[self.fh].opener = opener
        for _ in range(30):  # the kernel's names are forgotten
            await fs.tick()
        self.lock = lock(flock=True, write=is_exclusive)._replace(handle=self.fh, pid=holder)
        await fs.locks.lock(self.inode, self.lock, waits=False)
        hosts.alone = False
        fs.changes.refresh_membership()
        self.other = await hosts.host(2, mode=mode)
        await trio.sleep(2)
        return self

    async def _directory(self, parent, name):
        made = (await self.fs.namespace.mkdir(parent, name, 0o777, USER))[0]
        await self.fs.namespace.mkdir(made, b"d", 0o777, USER)
        for file in (b"a", b"b"):
            await self.fs.namespace.mknod(made, file, 0o100666, 0, USER)
        return made

    async def lose(self):
        self.host.store.cut = True
        await trio.sleep(CUT_OFF_S)
        await take_lapsed(self.other)
        self.host.store.leap()
        await trio.sleep(15)

    def calls(self, directory, thread=HOLDER):
        """Returns a rename, an unlink and an rmdir. Only their tree runs their check, as after a wait."""
        names = self.fs.namespace
        calls = [
            partial(names.rename, directory, b"a", directory, b"c", 0, USER),
            partial(names.unlink, directory, b"b", USER),
            partial(names.rmdir, directory, b"d", USER),
        ]
        return [
            partial(run_guarded, self.fs.jobs.check(thread, directories=[directory]), call) for call in calls
        ]

    async def refused(self, calls):
        return [result and type(result) for result in await together(*calls)]

    def checks(self):
        return {thread: self.fs.jobs.check(thread) for thread in {*self.processes.table, HIDDEN} - {RUNTIME}}


def stopped(checks):
    """Returns the threads whose checks fail."""
    threads = set()
    for thread, check in checks.items():
        try:
            check()
        except errors.LockLost:
            threads.add(thread)
    return threads


@pytest.mark.parametrize("end", ["unlock", "close", "lock"])
@pytest.mark.parametrize("tree", [b"files", b"kv"])
def test_a_lost_lock_stops_its_job_until_it_is_given_up(tree, end):
    async def test(hosts):
        scene = await Scene().start(hosts, tree)
        fs = scene.fs
        assert not list(fs.jobs.lost_files())
        await scene.lose()
        calls = [*scene.calls(scene.app), *scene.calls(scene.beside, CHILD), *scene.calls(scene.below, TEE)]
        assert await scene.refused(calls) == [errors.LockLost] * 9
        assert await scene.refused(scene.calls(scene.below, OTHER)) == [None] * 3
        assert list(fs.jobs.lost_files()) == [(HOLDER, fs.handles[scene.fh])]
        if end == "close":
            await fs.files.release(scene.fh)
        else:
            await (fs.locks.unlock if end == "unlock" else partial(fs.locks.lock, waits=True))(
                scene.inode, scene.lock
            )
        assert await scene.refused(scene.calls(scene.app)) == [None] * 3
        assert not list(fs.jobs.lost_files())

    run(test)


JOB = {SHELL, HOLDER, CHILD, TEE}


@pytest.mark.parametrize(
    ("holder", "ended", "is_closed", "waiting", "later"),
    [
        pytest.param(HOLDER, (), False, {*JOB, CONTAINER, HIDDEN}, JOB, id="usual"),
        pytest.param(
            HOLDER, [CONTAINER], False, {*JOB, CONTAINER, HIDDEN}, JOB, id="the container has ended"
        ),
        pytest.param(
            HOLDER, [THREAD], False, {*JOB, CONTAINER, HIDDEN}, JOB, id="a writing thread has ended"
        ),
        pytest.param(HOLDER, [HOLDER, CHILD], True, {*JOB, CONTAINER, HIDDEN}, set(), id="only tee is left"),
        pytest.param(
            HOLDER, [HOLDER], False, {*JOB, OTHER, THREAD, CONTAINER, HIDDEN}, {SHELL, TEE}, id="orphaned"
        ),
        pytest.param(CONTAINER, (), False, {CONTAINER, HIDDEN}, {CONTAINER}, id="in a container"),
        pytest.param(HIDDEN, (), False, {*JOB, OTHER, THREAD, CONTAINER, HIDDEN}, {HIDDEN}, id="hidden"),
    ],
)
def test_whose_waiting_and_later_changes_a_loss_stops(holder, ended, is_closed, waiting, later):
    async def test(hosts):
        scene = await Scene().start(hosts, b"files", holder=holder, opener=holder)
        checks = scene.checks()
        for thread in ended:
            del scene.processes.table[thread]
        if is_closed:
            scene.fs.jobs.note_closed(scene.fh)
        await scene.lose()
        if is_closed:
            await scene.fs.files.release(scene.fh)
        assert stopped(checks) == waiting
        assert stopped(scene.checks()) == later

    run(test)


def test_the_shell_that_has_opened_the_file_holds_the_lock_of_its_flock_command():
    async def test(hosts):
        scene = await Scene().start(hosts, b"files", holder=CHILD, opener=HOLDER)
        del scene.processes.table[CHILD]
        checks = scene.checks()
        await scene.lose()
        assert stopped(checks) == {SHELL, HOLDER, TEE, CONTAINER, HIDDEN}

    run(test)


@pytest.mark.parametrize("tree", [b"files", b"kv"])
def test_a_container_renames_and_removes_nothing_beside_a_lost_lock(tree):
    async def test(hosts):
        scene = await Scene().start(hosts, tree)
        await scene.lose()
        calls = [*scene.calls(scene.app, CONTAINER), *scene.calls(scene.below, CONTAINER)]
        assert await scene.refused(calls) == [errors.LockLost] * 6
        assert await scene.refused(scene.calls(scene.beside, CONTAINER)) == [None] * 3

    run(test)


def test_a_lock_whose_directory_is_not_known_stops_the_renames_of_containers_in_its_whole_tree():
    async def test(hosts):
        scene = await Scene().start(hosts, b"files", is_alone=True)
        await scene.lose()
        assert await scene.refused(scene.calls(scene.beside, CONTAINER)) == [errors.LockLost] * 3

    run(test)


@pytest.mark.parametrize("has_caught_up", [False, True])
def test_a_write_that_a_successor_reads_only_after_the_loss_has_still_waited(has_caught_up):
    async def test(hosts):
        scene = await Scene().start(hosts, b"files")
        fs = scene.fs
        fh = (await fs.files.create(scene.app, b"out", 0o666, os.O_WRONLY, USER))[0]
        fs.jobs.take_over()
        if has_caught_up:
            await fs.tick()
        await scene.lose()
        assert bool(stopped({fh: fs.jobs.check(CONTAINER, fh)})) != has_caught_up

    run(test)


def test_a_descriptor_keeps_the_error_until_it_is_locked():
    async def test(hosts):
        scene = await Scene().start(hosts, b"files")
        fs = scene.fs
        fh, _, _, inode, _, _ = await fs.files.create(scene.beside, b"ledger", 0o666, os.O_WRONLY, USER)
        await scene.lose()
        assert stopped({HOLDER: fs.jobs.check(HOLDER, fh)})
        await fs.files.release(scene.fh)
        assert stopped({OTHER: fs.jobs.check(OTHER, fh), HOLDER: fs.jobs.check(HOLDER)}) == {OTHER}
        await fs.locks.lock(inode, scene.lock._replace(handle=fh), waits=True)
        assert not stopped({HOLDER: fs.jobs.check(HOLDER, fh)})

    run(test)


@pytest.mark.parametrize("call", range(5), ids=["rename", "unlink", "rmdir", "mknod", "mkdir"])
@pytest.mark.parametrize(("tree", "mode"), [(b"files", ""), (b"files", "wsync"), (b"kv", "")])
def test_a_transaction_that_is_delayed_until_its_lock_is_lost_changes_nothing(tree, mode, call):
    async def test(hosts):
        scene = await Scene().start(hosts, tree, mode)
        store = scene.host.store
        run_command, arrives = store._run, trio.Event()

        def names():
            return [key for prefix in (b"f/d", b"k/", b"d/") for key, _ in hosts.rows(prefix)]

        async def delayed(*arguments, **options):
            await arrives.wait()
            return await run_command(*arguments, **options)

        async def expire():
            await trio.sleep(1)
            await scene.fs.files.release(scene.fh)  # its holder is killed
            await scene.other.store.lease_revoke(scene.host.tree.orphans.session.lease)
            await take_lapsed(scene.other)
            await trio.sleep(1)
            arrives.set()

        before, store._run = names(), delayed
        creations = [
            partial(scene.fs.namespace.mknod, scene.app, b"new", 0o100666, 0, USER),
            partial(scene.fs.namespace.mkdir, scene.app, b"new", 0o777, USER),
        ]
        check = scene.fs.jobs.check(HOLDER)
        calls = [*scene.calls(scene.app), *(partial(run_guarded, check, create) for create in creations)]
        result, _ = await together(calls[call], expire)
        assert isinstance(result, errors.LockLost | errors.Lost)
        await trio.sleep(5)
        assert names() == before

    run(test)


def test_a_member_refuses_the_rename_of_a_client_that_has_not_noticed_the_loss_of_its_lock():
    async def test(hosts):
        scene = await Scene().start(hosts, b"files")
        tree, held = scene.host.tree, with_tag(lock(77), make_tag(b"client"))
        await tree.lock(tree.root, held, waits=False)
        earlier = tree.locks.check_of_client([held.handle])
        await scene.lose()
        assert [tree.locks.has_lost([handle]) for handle in (held.handle, scene.fh)] == [True, False]
        rename = partial(tree.rename, tree.root, b"x", tree.root, b"y", 0)
        checks = earlier, tree.locks.check_of_client([held.handle]), tree.locks.check_of_client([78])
        for check, expected in zip(checks, (errors.LockLost, errors.LockLost, None), strict=True):
            assert await scene.refused([partial(run_guarded, check, rename)]) == [expected]

    run(test)


@pytest.mark.parametrize(("thread", "is_taken"), [(HOLDER, True), (HOLDER, False), (OTHER, True)])
@pytest.mark.parametrize("count", [1, 20], ids=["accepted", "buffered"])
def test_a_loss_stops_only_its_jobs_unsynced_writes_to_another_file(thread, is_taken, count):
    async def test(hosts):
        scene = await Scene().start(hosts, b"files", "wsync", is_exclusive=False)
        for name in range(20):  # for a delegation
            _, file, *_ = await scene.fs.files.create(scene.beside, b"%d" % name, 0o666, os.O_RDWR, USER)
            await file.sync(False)
        file.request = 1
        for offset in range(count):
            await run_guarded(scene.fs.jobs.check(thread), partial(file.write, offset, b"x"))
        scene.host.store.cut = True
        await scene.other.store.lease_revoke(scene.host.tree.orphans.session.lease)
        if is_taken:
            await take_lapsed(scene.other)
        scene.host.store.go_on()
        await trio.sleep(30)
        is_stopped = is_taken and thread == HOLDER
        assert bytes(await file.read(0, 99)) == (b"" if is_stopped else b"x" * count)
        assert await scene.refused([partial(file.sync, False)]) != [None] or not is_stopped

    run(test)


def test_an_open_that_waits_until_the_names_have_aged_still_has_its_name():
    async def test(hosts):
        scene = await Scene().start(hosts, b"files")
        fs = scene.fs
        inode = (await fs.lookups.lookup(scene.app, b"a"))[0]
        open_file = scene.host.tree.open

        async def late_open(*arguments):
            for _ in range(30):
                await fs.tick()
            return await open_file(*arguments)

        scene.host.tree.open = late_open
        fh, _, _ = await fs.files.open(inode, os.O_WRONLY, USER)
        assert fs.handles[fh].name == (scene.app, b"a")

    run(test)
