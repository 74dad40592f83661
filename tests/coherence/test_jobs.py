"""A job that has lost a lock changes nothing, and all other processes go on."""

import os
import struct
from functools import partial
from unittest.mock import Mock

import pytest
import trio
from pyfuse3 import FUSEError

from aspenfs import errors
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.file_locks.parking import make_tag, with_tag
from aspenfs.fuse import tap
from aspenfs.fuse.extra_requests import COPY_FILE_RANGE, FALLOCATE, ExtraRequests, RawCaller
from aspenfs.fuse.operations import AttributeOverrides, Operations
from aspenfs.fuse.raw import RawRequest
from aspenfs.host.processes.callers import Callers, Process
from aspenfs.vfs.inodes import ROOT_INODE
from aspenfs.vfs.locks.check import guarded, run_guarded
from aspenfs.vfs.locks.jobs import JobCheck
from aspenfs.vfs.writes import UnsavedWrite
from tests.coherence.mounts import Mount
from tests.support.coherence.hosts import run, together
from tests.support.coherence.locks import CUT_OFF_S, lock, take_lapsed
from tests.support.trees.subject import User

SHELL, HOLDER, CHILD, TEE, OTHER, CONTAINER, THREAD, HIDDEN = 10, 11, 12, 13, 20, 30, 21, 0
DAEMON = 14
RUNTIME = 29  # it has started the container, from outside
USER = User(1000, 1000)
UNCHANGED = "uid", "gid", "size", "atime", "mtime", "ctime"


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
        self.inheritors, self.searches = [], 0

    def process(self, thread):
        return Process(b"job", *self.table[thread][:2]) if thread in self.table else None

    def process_group(self, thread):
        return self.table[thread][2] if thread in self.table else 0

    def is_contained(self, thread):
        return thread in self.contained and thread in self.table

    def has_ended(self, pid):
        return pid not in self.table

    async def openers(self, inode, device):
        self.searches += 1
        return [pid for pid in self.inheritors if pid in self.table]


class Scene:
    """A host on which HOLDER has locked app/lock. Each directory has the files a and b, and an empty d."""

    async def start(
        self, hosts, tree, mode="", *, is_exclusive=True, is_alone=False, holder=HOLDER, opener=HOLDER
    ):
        hosts.alone = is_alone
        self.host = host = await hosts.host(1, mode=mode)
        host.mount.sends_flush = True
        self.fs = fs = Mount(hosts, host, "open").fs
        fs.add_tree(
            lambda mount: KVTree(store=host.store, clock=hosts.clock, mount=mount, locks=host.tree.locks)
        )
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


async def kernel_requests(scene, thread):
    """Returns each request by which `thread` can change something beside the lock. Each has its own file."""
    fs, directory = scene.fs, scene.beside
    operations = Operations(fs, AttributeOverrides())
    caller = RawCaller(USER.uid, USER.gid, thread, 0)

    async def opened(name):
        fh, file, _, inode, _, _ = await fs.files.create(directory, name, 0o666, os.O_RDWR, USER)
        await file.write(0, b"old")
        await file.sync(False)
        return fh, inode

    def raw(opcode, layout, *arguments):
        request = RawRequest(opcode, 1, directory, *caller[:3], struct.pack(layout, *arguments))
        return partial(ExtraRequests(operations).handlers()[opcode], request)

    _, inode = await opened(b"%d" % thread)
    written, allocated, copy = [(await opened(b"%d-%d" % (thread, number)))[0] for number in range(3)]
    await fs.attributes.setxattr(inode, b"user.old", b"", USER)
    mode = Mock(update_mode=True, **{f"update_{name}": False for name in UNCHANGED})
    return {
        "setattr": partial(operations.setattr, inode, Mock(st_mode=0o660), mode, None, caller),
        "setxattr": partial(operations.setxattr, inode, b"user.new", b"", caller),
        "removexattr": partial(operations.removexattr, inode, b"user.old", caller),
        "open": partial(operations.open, inode, os.O_WRONLY | os.O_TRUNC, caller),
        "create": partial(operations.create, directory, b"created", 0o666, os.O_WRONLY, caller),
        "mknod": partial(operations.mknod, directory, b"node", 0o100666, 0, caller),
        "mkdir": partial(operations.mkdir, directory, b"made", 0o777, caller),
        "symlink": partial(operations.symlink, directory, b"symbolic", b"a", caller),
        "link": partial(operations.link, inode, directory, b"hard", caller),
        "rename": partial(operations.rename, directory, b"a", directory, b"c", 0, caller),
        "unlink": partial(operations.unlink, directory, b"b", caller),
        "rmdir": partial(operations.rmdir, directory, b"d", caller),
        "fallocate": raw(FALLOCATE, "=QQQI4x", allocated, 0, 9, 0),
        "copy_file_range": raw(COPY_FILE_RANGE, "=7Q", allocated, 0, 0, copy, 3, 3, 0),
        "write": partial(operations.write, written, 0, b"new"),
        "fsync after that write": partial(operations.fsync, written, False),
    }


def test_each_request_of_the_kernel_that_changes_something_fails_only_for_the_stopped_job(monkeypatch):
    monkeypatch.setattr(JobCheck, "__call__", lambda check: [])  # as in a tree that does not run the check

    async def test(hosts):
        scene = await Scene().start(hosts, b"files")
        requests = {thread: await kernel_requests(scene, thread) for thread in (HOLDER, OTHER)}
        await scene.lose()
        for thread, expected in (HOLDER, errors.LockLost.errno), (OTHER, 0):
            header = tap.FuseInHeader(0, 0, 1, scene.beside, USER.uid, USER.gid, thread, 0, 0)
            monkeypatch.setattr(tap, "header", Mock(return_value=header))
            errnos = dict.fromkeys(requests[thread], 0)
            for name, request in requests[thread].items():
                try:
                    await request()
                except FUSEError as error:
                    errnos[name] = error.errno
            assert errnos == dict.fromkeys(errnos, expected)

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


def test_a_holder_that_exits_just_before_its_loss_stops_no_other_job():
    async def test(hosts):
        scene = await Scene().start(hosts, b"files")
        checks = scene.checks()
        del scene.processes.table[HOLDER], scene.processes.table[CHILD]
        await scene.lose()
        scene.fs.jobs.note_closed(scene.fh)  # its RELEASE was still in the kernel's queue
        assert stopped(checks) == {*JOB, CONTAINER, HIDDEN}

    run(test)


def test_the_processes_that_have_inherited_a_lock_are_its_job_after_each_fork():
    async def test(hosts):
        scene = await Scene().start(hosts, b"files")
        jobs, processes = scene.fs.jobs, scene.processes
        processes.inheritors = [CHILD]
        await jobs.find_inheritors(None)
        for parent, child in (HOLDER, CHILD), (CHILD, DAEMON):
            del processes.table[parent]
            processes.table[child] = child, 1, child
            processes.inheritors = [child]
            await jobs.find_inheritors(None)
            await jobs.find_inheritors(None)
        assert processes.searches == 2
        checks = scene.checks()
        await scene.lose()
        assert stopped(checks) == {SHELL, TEE, DAEMON, CONTAINER, HIDDEN}
        assert stopped(scene.checks()) == {SHELL, TEE, DAEMON}
        assert jobs.running_holder(HOLDER) == DAEMON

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


@pytest.mark.parametrize("part", [0, 1], ids=["earlier", "present"])
def test_a_write_to_a_key_fails_if_a_stopped_job_has_a_part_in_its_draft(part):
    async def test(hosts):
        scene = await Scene().start(hosts, b"kv")
        _, file, *_ = await scene.fs.files.create(scene.beside, b"out", 0o666, os.O_WRONLY, USER)
        checks = [Mock(return_value=()), Mock(return_value=())]
        with guarded(checks[0]):
            await file.write(0, b"one,", False, True)
        checks[part].side_effect = errors.LockLost
        with guarded(checks[1]), pytest.raises(errors.LockLost):
            await file.write(4, b"two", False, True)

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


def test_a_file_that_is_opened_after_its_name_has_aged_still_has_that_name():
    async def test(hosts):
        scene = await Scene().start(hosts, b"files")
        fs = scene.fs
        inode = (await fs.lookups.lookup(scene.app, b"a"))[0]
        for _ in range(30):  # as while the kernel's GETATTR waits through an outage
            await fs.tick()
        assert not fs.inodes.names.of(inode)
        fh, _, _ = await fs.files.open(inode, os.O_WRONLY, USER)
        assert fs.handles[fh].name == (scene.app, b"a")

    run(test)


def test_a_write_that_waits_for_the_store_is_copied_with_its_keys_draft():
    async def test(hosts):
        scene = await Scene().start(hosts, b"kv")
        fs = scene.fs
        fh, file, *_ = await fs.files.create(scene.beside, b"out", 0o666, os.O_WRONLY, USER)
        with fs.jobs.check(OTHER, fh):
            await file.write(0, b"one,", False, True)
        fs.values.shared.check_store = trio.sleep_forever  # as in an outage
        check = fs.jobs.check(OTHER, fh)
        fs.unsaved.running[1] = UnsavedWrite.of(check, 4, b"two")
        with trio.move_on_after(0.1), check:
            await file.write(4, b"two", False, True)
        await fs.unsaved.copy_waiting([fs.handles[fh]])
        assert [b"".join(copy.pending) for copy in fs.unsaved.take_changes()] == [b"one,two"]

    run(test)
