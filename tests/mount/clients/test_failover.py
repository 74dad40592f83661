"""A client whose member stops or dies, or whose own daemon does: the table in docs/clients.md.

The cases that wait for a timeout of the product run only with `tools/test --long`.
"""

import contextlib
import itertools
import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import pytest

from aspenfs import errors
from aspenfs.features.client_mounts.core.protocol import SESSION_S
from aspenfs.features.client_mounts.service.client import credentials_file
from tests.support.faults.chaos_faults import SmallDisk
from tests.support.mount import losses, residents
from tests.support.mount.clients import EVERYTHING, ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.evaluating import Caller
from tests.support.mount.losses import DEATH, DISMISSAL, OWN_CRASH, OWN_RESTART, RESTART, STOP
from tests.support.mount.mounting import sleeps_in
from tests.support.mount.networks import usable_network
from tests.support.sizes import cases, long_only, sized
from tests.support.waiting import DEADLINE_S, wait_for

SMALL_LOG = True
pytestmark = pytest.mark.mount

IS_LONG: Final = bool(sized(0, long=1))
TREES: Final = ("files", "kv")
BUSY: Final = [f"{who} in {tree}" for who in ("appender", "rewriter", "renamer", "reader") for tree in TREES]
WAITING: Final = "request_wait_answer"  # where the kernel has a caller wait for the daemon
_numbers: Final = itertools.count(1)


class Scene:
    """A client at `member`, which tries the members in a fixed order. `other` is spared by all faults."""

    def __init__(self, cluster: Cluster, stack: contextlib.ExitStack) -> None:
        self.cluster, self._stack, self.name = cluster, stack, f"c{next(_numbers)}"
        self.other = cluster.wait_leader()
        self.order = sorted(cluster, key=lambda node: node is self.other)
        self.member = self.order[0]
        self.host = ClientHost(4, cluster.network)
        stack.callback(self.host.close)
        open_secrets(cluster)

    def attach(self, *arguments: str) -> Scene:
        make_export(self.other, f"for-{self.name}", *arguments)
        self.host.attach(add_client(self.other, f"for-{self.name}", self.name, *self.order))
        assert self.host.member() == self.member.number
        return self

    def caller(self, node: Node, directory: str = "") -> Caller:
        caller = Caller(node.mountpoint / directory, DEADLINE_S)
        node.left.append(caller.process)
        self._stack.callback(caller.close)
        return caller

    def waiter(self, path: str) -> Caller:
        """Returns a process on the client that waits for the lock of a file."""

        def waiting() -> int:
            return self.other.sh("cat cluster/locks").count("wait")

        before = waiting()
        caller = self.caller(self.host).prepare(f"f = open({path!r}, O_RDWR)").begin("flock(f, LOCK_EX)")
        assert wait_for(lambda: waiting() > before, DEADLINE_S), self.other.sh("cat cluster/locks")
        return caller

    def is_locked(self, path: str) -> bool:
        return not self.other.sh(f"flock -n {path} echo free", check=False)

    @contextlib.contextmanager
    def busy(self, column: str) -> Iterator[None]:
        """Keeps programs at work during the body, and allows them only the errors of this column."""
        self.host.sh("mkdir files/busy kv/busy")
        with tempfile.TemporaryDirectory() as base:
            places = {tree: f"{tree}/busy" for tree in TREES}
            defers = losses.DEFERS if column == OWN_CRASH else []
            # A lost lock stops the renames and removals below its directory.
            names = [name for name in BUSY if column != DISMISSAL or not name.startswith("renamer")]
            job = residents.Job(1, str(self.host.mountpoint), places, base, defers, [*names, "mapper"])
            with residents.running(job, self.host.left, DEADLINE_S) as told:
                begun = time.monotonic()
                yield
                event = losses.Event(column, begun, time.monotonic())
        findings = [text for text, excuse in losses.judged(told, [event]) if not excuse]
        assert not findings, "\n".join(findings)

    # --- faults ---

    def kill(self) -> None:
        self.member.kill()

    def pause(self) -> None:
        self.member.pause()

    def cut_from_majority(self) -> None:
        self.cluster.isolate(self.member)

    def cut_from_client(self) -> None:
        self.cluster.part(self.member, self.host)

    def crash(self) -> None:
        self.member.crash()

    def unmount(self) -> None:
        self.member.stop()

    def seal(self) -> None:
        self.member.aspen("secrets", "seal")

    def evict(self) -> None:
        self.other.aspen("client", "evict", self.name)

    def replace_export(self) -> None:
        self.other.aspen("export", "create", f"for-{self.name}", *EVERYTHING, "--replace")

    def restart(self) -> None:
        self.member.restart()

    def restart_client(self) -> None:
        self.host.restart()

    def crash_client(self) -> None:
        self.host.crash()


@pytest.fixture
def unattached(cluster: Cluster) -> Iterator[Scene]:
    with contextlib.ExitStack() as stack:
        yield Scene(cluster, stack)


@pytest.fixture
def scene(unattached: Scene) -> Scene:
    return unattached.attach()


# --- the table ---


def open_files(caller: Caller) -> Caller:
    """Opens a file for each row of the table in the caller's directory."""
    for name in ("clean", "written", "closed", "flocked", "ranged", "unlinked", "moved", "taken"):
        caller.prepare(f"{name} = new({name!r})")
    return caller.prepare(
        *("flock(flocked, LOCK_EX)", "lockf(ranged, LOCK_EX, 2)"),
        *("unlink('unlinked')", "rename('moved', 'moved.1')"),
        *("put(written)", "put(closed)"),
        "stat('.').st_ino, close(open('clean', O_RDONLY))",  # their answers follow those to the writes
    )


def stored_in(scene: Scene, tree: str, *names: str) -> list[str]:
    return scene.other.sh(f"cd {tree}; grep -h '' {' '.join(names)}").split()


def check_locks(scene: Scene, caller: Caller, tree: str, column: str) -> None:
    """Checks the locked files, and gives up each lock that is lost."""
    has_locks = column != DISMISSAL
    for name in ("flocked", "ranged"):
        found = caller(f"put({name})", f"ftruncate({name}, 3)", f"put(open({name!r}, O_RDWR | O_SYNC))")
        assert found == ("ok ok ok" if has_locks else "EIO EIO EIO"), (tree, name)
    assert stored_in(scene, tree, "flocked", "ranged") == ["new" if has_locks else "old"] * 2, tree
    if has_locks:
        assert scene.is_locked(f"{tree}/flocked")
    else:
        assert caller("rename('closed', 'closed.1')") == "EIO", tree
        caller("flock(flocked, LOCK_EX)", "close(ranged)")


def check_files(scene: Scene, caller: Caller, tree: str, column: str) -> None:
    found = {
        name: caller(f"get({name})", f"put({name})", f"fsync({name})")
        for name in ("clean", "moved", "taken", "written")
    }
    found |= {
        "closed": caller("close(closed)", "rename('closed', 'closed.1')"),
        "unlinked": caller("get(unlinked)", "put(unlinked) or fsync(unlinked)"),
        "flocked": caller("put(flocked)", "fsync(flocked)"),
    }
    # An evicted client may be faster than the file's deletion.
    keeps_unlinked = column != DISMISSAL or found["unlinked"] == "old ok"
    assert found == {
        **dict.fromkeys(("clean", "moved", "taken"), "old ok ok"),
        "written": "new ok ok",
        **dict.fromkeys(("closed", "flocked"), "ok ok"),
        "unlinked": "old ok" if keeps_unlinked else "ESTALE ESTALE",
    }, tree
    names = "clean", "moved.1", "taken.1", "written", "closed.1", "flocked"
    assert stored_in(scene, tree, *names) == ["new"] * len(names), tree


def check_table(scene: Scene, fault: Callable[[Scene], None], column: str) -> None:
    host, other, secrets = scene.host, scene.other, f"secrets/secret/{scene.name}"
    callers = {tree: open_files(scene.caller(host, tree)) for tree in TREES}
    other.sh("mv files/taken files/taken.1; mv kv/taken kv/taken.1")
    host.sh(f"mkdir {secrets}; cd {secrets}; printf old > small; cp small draft; printf %070000d 0 > large")
    reader = scene.caller(host, secrets).prepare(
        *("small = open('small', O_RDONLY)", "large = open('large', O_RDONLY)"),
        *("draft = open('draft', O_WRONLY | O_TRUNC)", "write(draft, b'ne')"),
    )
    unnamed = scene.caller(host, "files").prepare("f = open('.', O_TMPFILE | O_RDWR)", "put(f)", "fsync(f)")
    holder = scene.caller(host if other is scene.member else other)
    holder.prepare("f = new('files/wanted')", "flock(f, LOCK_EX)")
    interrupted, patient = scene.waiter("files/wanted"), scene.waiter("files/wanted")

    assert column != OWN_CRASH or wait_for(lambda: not host.figure("uncommitted_bytes"), DEADLINE_S)
    with scene.busy(column), losses.reconnecting(scene.host):
        fault(scene)

    for check in (check_locks, check_files):  # until both callers give up their lost locks, neither can write
        for tree, caller in callers.items():
            check(scene, caller, tree, column)
    if unnamed("get(f)") == "new" or column != DISMISSAL:
        assert unnamed("link(f'/proc/self/fd/{f}', 'named', src_dir_fd=f)", "close(f)") == "ok ok"
        assert other.sh("cat files/named") == "new"
    has_draft = column != OWN_CRASH
    found = reader("get(small)", "get(large)", "write(draft, b'w')", "close(draft)")
    assert found == "old 00000000 " + ("1 ok" if has_draft else "EIO EIO")
    assert host.sh(f"cat {secrets}/draft") == ("new" if has_draft else "old")
    assert interrupted.interrupt() == "EINTR"
    assert not patient.has_result()
    holder.prepare("flock(f, LOCK_UN)")
    assert patient.result() == "ok"
    assert patient("flock(f, LOCK_UN)") == "ok"
    assert wait_for(lambda: not scene.is_locked("files/wanted"), DEADLINE_S)
    assert host.figure("lost_locks_total") == (4 if column == DISMISSAL else 0)
    if column == OWN_CRASH:  # it may report a busy program's write
        with contextlib.suppress(errors.Lost):
            host.call("sync")
    host.call("sync")
    if column == DISMISSAL:
        assert "the connection to a member was lost" in host.aspen("status", check=False).decode()


USUAL: Final = {Scene.kill: DEATH, Scene.restart: RESTART}
SLOW: Final = {
    **dict.fromkeys((Scene.pause, Scene.cut_from_majority, Scene.cut_from_client, Scene.crash), DEATH),
    **dict.fromkeys((Scene.unmount, Scene.seal), STOP),
    Scene.evict: DISMISSAL,
    Scene.replace_export: OWN_RESTART,  # which loses nothing either
    Scene.restart_client: OWN_RESTART,
    Scene.crash_client: OWN_CRASH,
}
FAULTS: Final = USUAL | SLOW if IS_LONG else USUAL


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.__name__)
def test_a_client_goes_on_and_loses_what_the_table_says(scene: Scene, fault: Callable[[Scene], None]) -> None:
    check_table(scene, fault, FAULTS[fault])


@long_only
def test_a_client_waits_for_the_restart_of_the_only_member() -> None:
    with Cluster(1, network=usable_network(4)) as cluster, contextlib.ExitStack() as stack:
        check_table(Scene(cluster.start(), stack).attach(), Scene.restart, RESTART)


# --- no loss is silent ---


@long_only
def test_a_write_before_an_unlock_is_not_repeated_without_its_lock(scene: Scene) -> None:
    caller = scene.caller(scene.host, "files").prepare("f = new('a')", "flock(f, LOCK_EX)")
    scene.cluster.isolate(scene.host)
    caller.prepare("put(f)").begin("flock(f, LOCK_UN)")
    scene.evict()
    scene.other.sh("flock files/a true")
    scene.cluster.mend()
    assert (caller.result(), caller("fsync(f)")) == ("ok", "EIO")
    assert scene.other.sh("cat files/a") == "old"
    scene.host.restart()
    assert (
        "unsynced changes of 1 files and the locks on 1" in scene.host.aspen("status", check=False).decode()
    )


@pytest.mark.parametrize("is_locked", cases(False, long=[True]))
@pytest.mark.parametrize("is_client", cases(False, long=[True]))
def test_a_read_that_waits_for_a_successor_shows_all_that_was_written_before_the_pause(
    unattached: Scene, is_client: bool, is_locked: bool
) -> None:
    scene = unattached.attach() if is_client else unattached
    node = scene.host if is_client else scene.member
    paths = [f"{tree}/{number}" for number in range(40) for tree in TREES]
    caller = scene.caller(node).prepare(f"all = list(map(new, {paths}))", "len(set(map(get, all)))")
    scene.other.sh(f"for path in {' '.join(paths)}; do printf er >> $path; done")
    caller.prepare("[flock(f, LOCK_EX) for f in all]" if is_locked else "new('files/later')")
    caller.prepare("from concurrent.futures import ThreadPoolExecutor")
    node.pause()
    caller.prepare("reads = ThreadPoolExecutor(len(all)).map(get, all)")
    assert wait_for(lambda: sleeps_in(caller.process.pid, WAITING), DEADLINE_S)
    node.crash()
    node.paused = False
    assert caller("' '.join(set(reads))") == "older"


@long_only
def test_a_secret_that_is_released_before_a_crashed_client_reconnects_is_not_stored(scene: Scene) -> None:
    path = f"secrets/secret/{scene.name}"
    scene.host.sh(f"printf old > {path}")
    caller = scene.caller(scene.host).prepare(
        "from subprocess import PIPE, Popen",
        f"f = open({path!r}, O_WRONLY | O_TRUNC)",
        "child = Popen('read x; printf ne; echo >&2; read x', shell=True, stdin=PIPE, stdout=f, stderr=PIPE)",
        "close(f)",  # from now on only the release can store it
        "write(child.stdin.fileno(), b'\\n'), len(child.stderr.readline())",
    )
    with losses.reconnecting(scene.host):
        for node in scene.cluster:
            scene.cluster.part(node, scene.host)
        scene.host.crash()
        caller.prepare("child.kill(), child.wait()")
        scene.cluster.mend()
    assert scene.host.member() == scene.member.number
    assert scene.host.sh(f"cat {path}") == "old"


def test_a_kill_loses_no_creation_truncation_or_write_that_has_returned(scene: Scene) -> None:
    """git ignores the result of close(2) for the message of a commit, and reads it back."""
    caller = scene.caller(scene.host, "files").prepare(
        *("close(new('message', b'first'))", "close(new('log'))", "top = open('.', O_RDONLY)"),
        *("log = open('log', O_WRONLY | O_APPEND)", "made = open('made', O_WRONLY | O_CREAT)"),
        "message = open('message', O_WRONLY | O_TRUNC)",
    )
    scene.cut_from_majority()  # so it commits none of the writes
    caller.prepare("[write(f, b'%d' % n) for n in range(3) for f in (message, log, made)]")
    caller.prepare("write(made, b'3') and fchmod(made, 0o640)")
    scene.kill()
    assert caller("close(message)", "close(log)", "fsync(top)", "close(made)") == "ok ok ok ok"
    assert scene.other.sh("cd files; grep -h '' message log made").split() == ["012", "old012", "0123"]
    assert scene.other.sh("stat -c %a files/made") == "640\n"


@long_only
def test_pages_that_a_member_has_lost_are_written_again_when_it_admits_the_client(unattached: Scene) -> None:
    unattached.order = [unattached.member]
    scene = unattached.attach()
    caller = scene.caller(scene.host, "files").prepare("g = new('b')", "flock(g, LOCK_EX)", "f = new('a')")
    with losses.reconnecting(scene.host):
        caller.prepare("[put(f, b'old') for _ in range(30)]", "fsync(f)")  # the member holds the file
        scene.cut_from_majority()
        caller.prepare("[pwrite(f, b'new', 3 * n) for n in range(30)]", "fstatvfs(f)")  # they are answered
        os.kill(scene.member.pid, signal.SIGKILL)
        # Until then the leader would accept the proposals that the member's kernel still has.
        assert wait_for(lambda: scene.other.figure("members_unreachable"), DEADLINE_S)
        scene.cluster.mend()
        scene.member.await_successor()
        open_secrets(scene.cluster)
    assert caller("get(f)", "pread(f, 999, 0).count(b'new')") == "newnewne 30"
    assert scene.is_locked("files/b")


@long_only
@pytest.mark.parametrize("loses_power", [False, True], ids=["crash", "power"])
def test_the_only_member_loses_no_change_that_has_returned(loses_power: bool) -> None:
    changes = {
        "put(f)": "cat files/a",
        "put(g) or close(g)": "cat files/b",
        "put(open('files/c', O_WRONLY | O_CREAT))": "cat files/c",
        "mkdir('files/d/new')": "ls files/d",
        "put(key)": "cat kv/a",
        "put(h := open('kv/b', O_WRONLY | O_CREAT | O_TRUNC)) or close(h)": "cat kv/b",
        "put(h := open('secrets/secret/s', O_WRONLY | O_CREAT)) or close(h)": "cat secrets/secret/s",
    }
    with Cluster(1, network=usable_network(4)) as cluster, contextlib.ExitStack() as stack:
        disk, found = SmallDisk(member := cluster[1]), {}
        scene = Scene(cluster.start(), stack).attach()
        caller = scene.caller(scene.host).prepare("f, g, key = map(new, ['files/a', 'files/b', 'kv/a'])")
        caller.prepare("mkdir('files/d')", "fsync(f)")
        for change, shown in changes.items():
            cluster.extend()
            scene.host.extend()
            with losses.reconnecting(scene.host):
                caller.prepare(change, "fstatvfs(f)")  # its answer follows that to a write
                if loses_power:
                    disk.lose_power(member)
                    member.start()
                else:
                    member.crash()
                open_secrets(cluster)
            found[change] = caller("fsync(f)"), member.sh(shown, check=False).strip()
        assert found == dict.fromkeys(changes, ("ok", "new"))


@long_only
@pytest.mark.parametrize("is_locked", [False, True])
def test_an_unsynced_write_lands_late_unless_its_lock_is_lost(scene: Scene, is_locked: bool) -> None:
    """Then every descriptor reports the loss."""
    scene.host.sh("mkdir files/locks")
    caller = scene.caller(scene.host, "files").prepare(
        "f = new('a')", "g = open('a', O_RDWR)", "h = new('b')", "lock = new('locks/lock')"
    )
    if is_locked:
        caller.prepare("flock(lock, LOCK_EX)")
    scene.pause()
    caller.prepare("put(f)", "put(h)")
    scene.host.pause()
    scene.kill()
    assert wait_for(lambda: not scene.is_locked("files/locks/lock"), DEADLINE_S)
    scene.other.sh("printf two | flock files/locks/lock tee files/a files/b")
    scene.host.resume()
    if not is_locked:
        assert caller("fsync(g)", "get(g)", "close(h)") == "ok new ok"
        return
    assert caller("fsync(g)", "fsync(g)", "get(g)") == "EIO ok two"
    assert caller("put(f)", "flock(lock, LOCK_UN)", "put(f)", "fsync(f)") == "EIO ok EIO EIO"
    assert scene.other.sh("cat files/a files/b") == "twotwo"
    assert caller("close(dup(h))", "close(h)", "rename('b', 'c')") == "EIO EIO EIO"
    assert caller(*["fsync(open('b', O_RDONLY))"] * 2) == "EIO ok"


@long_only
def test_a_client_that_returns_to_a_member_has_the_locks_and_writes_of_the_time_between(scene: Scene) -> None:
    caller = scene.caller(scene.host, "files").prepare("f = new('a')", "g = new('b')")
    with losses.reconnecting(scene.host):
        scene.cut_from_client()
    caller.prepare("flock(f, LOCK_EX)", "put(g)", "get(g)")
    scene.cluster.mend()
    with losses.reconnecting(scene.host):
        scene.order[1].kill()
    assert scene.host.member() == scene.member.number
    assert caller("put(f)", "fsync(g)", "get(g)") == "ok ok new"
    assert scene.is_locked("files/a")


@long_only
@pytest.mark.parametrize("change", ["put(f, b'one')", "ftruncate(f, 1)"], ids=["write", "truncate"])
@pytest.mark.parametrize("tree", TREES)
@pytest.mark.parametrize("is_alone", [False, True], ids=["with_client", "alone"])
def test_a_repeated_change_does_not_land_again_when_its_first_member_returns(
    scene: Scene, is_alone: bool, tree: str, change: str
) -> None:
    caller = scene.caller(scene.host, tree).prepare("f = new('a')")
    scene.cut_from_majority()
    caller.begin(change)
    if is_alone:  # the call reaches the member, which then hears nothing more
        assert wait_for(lambda: caller.has_result() or sleeps_in(caller.process.pid, WAITING), DEADLINE_S)
        scene.cut_from_client()
    caller.result()
    caller("fsync(f)")
    assert scene.host.member() != scene.member.number
    assert caller("put(f, b'two')", "fsync(f)") == "ok ok"
    scene.cluster.mend()
    scene.cluster.wait_usable(DEADLINE_S)  # a member's proposals are applied in order
    assert scene.other.sh(f"cat {tree}/a") == "two"


@long_only
@pytest.mark.parametrize("is_contended", [False, True], ids=["alone", "contended"])
def test_buffered_writes_do_not_land_when_a_stopped_member_goes_on(scene: Scene, is_contended: bool) -> None:
    caller = scene.caller(scene.host, "files").prepare("f = new('a')")
    rival = scene.caller(scene.other, "files").prepare("f = open('a', O_RDWR)")
    for _ in range(20 * is_contended):
        for one in (caller, rival):
            one.prepare("put(f)", "fsync(f)")
    stream = f"all(pwrite(f, b'one', 3 * n) for n in range({4 if is_contended else 300}))"
    answered = "fcntl(f, F_GETLK, bytes(32))"  # a round trip that leaves the member's buffer as it is
    caller.prepare(f"{stream} and {answered} and kill({scene.member.pid}, {signal.SIGSTOP})")
    scene.member.paused = True
    scene.host.wait_connected(but=scene.member)
    caller("fsync(f)")
    assert caller("put(f, b'two' * 300)", "fsync(f)") == "ok ok"
    scene.cluster.mend()
    scene.cluster.wait_usable(DEADLINE_S)
    assert scene.other.sh("cat files/a") == "two" * 300


@long_only
def test_a_client_that_is_stopped_loses_its_locks_and_its_later_writes_never_land(scene: Scene) -> None:
    callers = [scene.caller(scene.host, tree).prepare("f = new('a')", "flock(f, LOCK_EX)") for tree in TREES]
    scene.host.pause()
    for caller in callers:
        caller.begin("put(f, b'late') or fsync(f)")
    scene.other.sh('for a in files/a kv/a; do flock $a sh -c "printf two > $a"; done')
    scene.host.resume()
    for caller in callers:
        assert (caller.result(), caller("put(f)", "get(f)")) == ("EIO", "EIO two")
    assert scene.other.sh("cat files/a kv/a") == "twotwo"


# --- no member ---


@long_only
def test_a_short_break_of_the_network_costs_no_lock_and_no_write(scene: Scene) -> None:
    host = scene.host
    caller = scene.caller(host, "files").prepare("f = new('a')", "flock(f, LOCK_EX)", "put(f)", "get(f)")
    with losses.reconnecting(scene.host):
        scene.cluster.isolate(host)
        problem = f"{scene.member.network.advertise(scene.member.number)}: no answer"
        assert wait_for(lambda: problem in json.dumps(host.call("status")["problems"]), DEADLINE_S)
        scene.cluster.mend()  # while it tries the second member
    assert caller("put(f)", "fsync(f)") == "ok ok"
    assert scene.is_locked("files/a")


@long_only
def test_without_a_member_soft_calls_time_out_and_nothing_hangs_until_one_admits(scene: Scene) -> None:
    host, second = scene.host, ClientHost(5, scene.cluster.network)
    with contextlib.closing(second):
        second.attach(add_client(scene.other, f"for-{scene.name}", f"{scene.name}-b"))
        host.restart("-o", "soft")
        host.wait_connected()
        caller = scene.caller(host, "files").prepare("f = new('a')")
        holder = scene.caller(scene.other).prepare("f = new('files/wanted')", "flock(f, LOCK_EX)")
        interrupted, patient = scene.waiter("files/wanted"), scene.waiter("files/wanted")
        scene.cluster.isolate(host)
        scene.cluster.isolate(second)
        assert caller("put(f)") == "ok"
        assert wait_for(lambda: host.member() is second.member() is None, DEADLINE_S)
        assert interrupted.interrupt() == "EINTR"
        assert "no member admits" in host.aspen("status", check=False).decode()
        second.stop()
    assert caller("open('b', O_RDONLY)", "get(f)", "fsync(f)") == "ETIMEDOUT ETIMEDOUT EIO"
    assert host.figure("lost_files_total") == 1
    host.sh("df .")
    scene.cluster.mend()
    host.wait_connected()
    assert caller("get(f)", "put(f)", "fsync(f)") == "old ok ok"
    assert not patient.has_result()
    holder.prepare("flock(f, LOCK_UN)")
    assert patient.result() == "ok"


def test_df_does_not_wait_for_the_next_member(scene: Scene) -> None:
    scene.host.restart("-o", "hard")  # so a call that waits for a member waits for ever
    scene.host.wait_connected()
    caller = scene.caller(scene.host, "files").prepare("f = new('a')")
    scene.cluster.isolate(scene.host)
    caller.begin("fstatvfs(f).f_blocks > 0")  # it has not asked before
    assert wait_for(lambda: scene.host.member() is None, DEADLINE_S)
    assert wait_for(caller.has_result, DEADLINE_S)
    assert caller.result() is True
    scene.cluster.mend()


def test_sync_reports_a_secret_that_a_crash_of_the_client_has_lost(scene: Scene) -> None:
    caller = scene.caller(scene.host, "secrets/secret")
    caller.prepare(f"f = open({scene.name!r}, O_WRONLY | O_CREAT)", "write(f, b'ne')")
    with losses.reconnecting(scene.host):
        scene.host.crash()
    assert caller("close(f)") == "EIO"
    with pytest.raises(errors.Lost):
        scene.host.call("sync")
    scene.host.call("sync")


def test_directories_that_moved_without_a_notice_are_found_during_other_renames(scene: Scene) -> None:
    host = scene.host
    host.sh("cd files; mkdir a b x y; touch x/f; for n in $(seq 30); do mkdir a/$n; touch a/$n/f; done")
    with losses.reconnecting(host):
        host.restart()
    scene.other.sh("cd files; mv a/* b")
    renamer, reader = scene.caller(host, "files"), scene.caller(host, "files")
    renamer.begin("any(rename('x/f', 'y/f') or rename('y/f', 'x/f') for _ in iter(int, 1))")
    found = {reader(f"link('b/{n}/f', 'link{n}')") for n in range(1, 31)}
    assert not renamer.has_result()
    renamer.process.kill()
    assert found == {"ok"}


def test_finding_a_moved_directory_spares_the_one_that_has_taken_its_name(scene: Scene) -> None:
    host = scene.host
    host.sh("cd files; mkdir current old")
    scene.caller(host, "files/current").prepare("f = new('a')")  # so the kernel keeps the inode
    scene.other.sh("cd files; mv current old/1; mkdir current")
    script = "cd files; touch current/b; sleep 1; cd current; ls ../old/1; readlink /proc/self/cwd"
    assert host.sh(script).endswith("/files/current\n")


@long_only
@pytest.mark.parametrize("tree", ["files", "kv"])
def test_lookups_during_renames_of_a_directory_leave_the_mount_inside(scene: Scene, tree: str) -> None:
    """It needs an idle host: see "Limits of the guarantees" in docs/dev/design/coherence.md."""
    host, source = scene.host, f"inside-{os.getpid()}"
    host.sh(f"cd {tree}; mkdir -p x/d y/d/m")
    scene.other.sh(f"cd {tree}; mv -T y/d x/d")  # so neither name is cached for some seconds
    host.sh(f"ls {tree}/x/d/m")
    subprocess.run(["mount", "-t", "tmpfs", source, host.mountpoint / tree / "x/d/m"], check=True)
    readers = [scene.caller(host, f"{tree}/{parent}") for parent in "xy"]
    try:
        for reader in readers:
            reader.begin("any(access('d', F_OK) is None for _ in iter(int, 1))")
        renames = "any(rename('x/d', 'y/d') or rename('y/d', 'x/d') for _ in range(150)) or None"
        assert scene.caller(host, tree)(renames) == "ok"
        assert not any(reader.has_result() for reader in readers)
        assert source in Path("/proc/mounts").read_text()
        assert host.sh(f"test -e {tree}/y/d || echo absent") == "absent\n"
    finally:
        for reader in readers:
            reader.process.kill()
        subprocess.run(["umount", source], check=False, capture_output=True)


# --- tokens, members and sessions ---


def test_unmounting_a_client_frees_its_session(scene: Scene) -> None:
    scene.caller(scene.host, "files").prepare("f = new('a')", "flock(f, LOCK_EX)")
    scene.host.run("kill", str(scene.host.pid))  # which unmounts, though a file is open
    assert wait_for(lambda: not scene.is_locked("files/a"), SESSION_S - 3)  # so it has not expired

    def names() -> list[str]:
        return [session["client"] for session in scene.other.call("client.list")["sessions"]]

    assert wait_for(lambda: scene.name not in names(), DEADLINE_S)
    scene.host.start().stop()
    assert wait_for(lambda: scene.name not in names(), DEADLINE_S)


@long_only
def test_a_file_without_write_permission_stays_open_for_its_owner(unattached: Scene) -> None:
    unattached.other.sh("install -d -o 1000 -g 1000 files/own")
    scene = unattached.attach("files/own")
    caller = scene.caller(scene.host, "files/own").prepare("f = new('object', mode=0o444)")
    with losses.reconnecting(scene.host):
        scene.evict()
    assert caller("put(f)", "fsync(f)") == "ok ok"


@long_only
def test_a_new_line_lets_a_revoked_client_in_again_on_the_same_mount(scene: Scene) -> None:
    host = scene.host
    caller = scene.caller(host, "files").prepare("f = new('a')", "g = new('b')", "flock(g, LOCK_EX)")
    scene.other.aspen("client", "revoke", scene.name)
    assert wait_for(lambda: caller("get(f)") == "EACCES", DEADLINE_S)
    assert wait_for(lambda: not scene.is_locked("files/b"), DEADLINE_S)
    host.attach(add_client(scene.other, f"for-{scene.name}", scene.name))
    host.wait_connected()
    # The lost lock stops its job's writes to any file, until the job gives it up.
    assert caller("get(f)", "put(g)", "put(open('a', O_RDWR))") == "old EIO EIO"
    assert caller("flock(g, LOCK_UN)", "put(f)", "fsync(f)") == "ok ok ok"


@long_only
def test_a_client_learns_and_saves_a_new_ca_and_new_members(own_cluster: Cluster) -> None:
    first, second, third = own_cluster
    first.init()
    open_secrets(own_cluster)
    with contextlib.closing(ClientHost(third.number, own_cluster.network)) as host:
        host.attach(make_export(first))
        path = Path(host.credentials_file)
        before = credentials_file.read(path)
        second.join(own_cluster.ticket())
        own_cluster.wait_for(lambda: b'"learner"' not in first.aspen("member", "list", "--json"))
        open_secrets(own_cluster)
        own_cluster.wait_leader().insist("ca", "rotate")

        def is_saved() -> bool:
            saved = credentials_file.read(path)
            return len(saved.addresses) == 2 and not set(saved.fingerprints) & set(before.fingerprints)

        assert wait_for(is_saved, DEADLINE_S), credentials_file.read(path).addresses
        first.aspen("secrets", "seal")
        assert host.wait_connected(but=first) == second.number
        host.stop()
        assert host.start().sh("echo saved > files/a; cat files/a") == "saved\n"


@long_only
def test_a_client_that_logs_in_outlasts_its_tokens_restarts_and_its_member(unattached: Scene) -> None:
    scene = unattached

    def write(path: str, *fields: str) -> bytes:
        return scene.other.aspen("secrets", "write", path, *fields)

    make_export(scene.other, "jobs")
    write("sys/auth/approle", "type=approle")
    write("auth/approle/role/job", "role_id=job", "token_policies=export-jobs", "token_max_ttl=4")
    secret_id = write("auth/approle/role/job/secret-id", "--field", "secret_id").decode()
    pinned = [word for one in scene.order for word in ("--address", one.network.advertise(one.number))]
    line = scene.other.aspen("export", "line", "jobs", *pinned).decode()
    host = scene.host.attach(secret_id, "--line", line, "--method", "approle", "--role", "job")
    scene.caller(host).prepare("f = open('files/job', O_RDWR | O_CREAT)", "flock(f, LOCK_EX)")

    def logins() -> int:
        return (host.state / "daemon.log").read_text().count("logged in")

    for fault in (scene.restart_client, scene.restart, host.crash, scene.kill):
        assert scene.is_locked("files/job")
        fault()
        before = logins()
        assert wait_for(lambda before=before: logins() > before + 1, DEADLINE_S)
    assert host.wait_connected(but=scene.member)
    assert host.sh("echo on > files/after; cat files/after") == "on\n"
