"""Keys and secrets as whole values, judged by real programs: on a member, its client, and a node alone."""

import ctypes
import errno
import fcntl
import itertools
import json
import mmap
import os
import shutil
import signal
import sqlite3
import struct
import subprocess
import sys
import termios
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from aspenfs.client import Client, Op
from aspenfs.host import linux
from aspenfs.limits import MIB
from aspenfs.state_machine.levels import SHARED_VALUES
from tests.support.machine import require
from tests.support.mount import whole_readers
from tests.support.mount.calls import error
from tests.support.mount.clients import ClientHost, add_client, open_secrets
from tests.support.mount.fleets import Fleet, exporting_cluster
from tests.support.mount.forking.confinement import CALLERS, IS_HIDDEN
from tests.support.mount.mounting import IS_UML, Mount
from tests.support.mount.savers import sequences
from tests.support.mount.savers.model import Call
from tests.support.mount.watching import LIBC
from tests.support.sizes import cases, long_only, sized
from tests.support.waiting import DEADLINE_S, pause, wait_for

OLD, A, AB = b"old\n", b"a\n", b"a\nb\n"
BIG = "".join(f"{number}\n" for number in range(100_000, 120_000)).encode()
REPLACE = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
NOBODY = 65534
MS_SYNC = 4
CAP_DAC_OVERRIDE, CAP_FOWNER = 1, 3
PYTHON = "/usr/bin/python3 -S -c"
VIM = "vim -u NONE -i NONE -N -n -es -c 'set backupskip= backupdir=. backupcopy=yes' -c s/old/a/ -c wq $f"
# The calls of scp, sudoedit and rsync --inplace.
OVERWRITE = f"""{PYTHON} "import os, shutil, sys; f = open(os.open('$f', os.O_WRONLY | os.O_CREAT), 'wb', 0)
shutil.copyfileobj(open(sys.argv[1], 'rb'), f); f.truncate()" """
# Each command, and the values that it has stored when it returns. With `# new` the file does not exist.
SHELL_COMMANDS = {
    "echo a > $f": [A],
    'x=$(cat ab); echo "$x" > $f': [AB],
    r"printf '%s\n' a b > $f": [AB],
    "cat big > $f": [BIG],
    "{ /bin/echo a; /bin/echo b; } > $f": [AB],
    "{ echo a; echo x >&2; sleep .01; echo b; } > $f": [AB],
    "(echo a; /bin/echo b) > $f 2>&1": [AB],
    "cat big | grep . > $f": [BIG],
    ": > $f": [b""],
    "exec 3>$f; echo a >&3; echo b >&3; exec 3>&-": [AB],
    "sed s/old/a/ $f > $f": [A],
    "exec 9>$f; flock 9; echo a > $f; exec 9>&-": [A],
    "{ echo a > /dev/stdout; } > $f": [A],
    "{ sh -c 'echo a; kill $$'; :; } > $f; ! sync $f": [],
    "{ sleep 60 2>/dev/null & echo a; } > $f; sync $f": [A],
    "{ sleep 60 2>/dev/null & } > $f; sync $f": [b""],
    "cat big > $f # new": [BIG],
    ": > $f # new": [b""],
    "cat $f > /dev/null; : >> $f; : <> $f": [],
    "! sh -c 'echo a; kill -9 $$' > $f": [],
    "! sh -c '/bin/echo a; kill -9 $$' > $f": [],
    "! sh -c 'kill $$' > $f": [],
    "! sh -c 'echo a; kill -9 $$' > $f # new": [],
    "! cat huge > $f": [],
    '! echo "$(cat huge)" > $f': [],
}
# What they store in place of that if the daemon cannot see them, and so not their death.
HIDDEN_DEATHS = {
    "{ sh -c 'echo a; kill $$'; :; } > $f; ! sync $f": None,
    "! sh -c 'echo a; kill -9 $$' > $f": [A],
    "! sh -c '/bin/echo a; kill -9 $$' > $f": [A],
    "! sh -c 'kill $$' > $f": [b""],
    "! sh -c 'echo a; kill -9 $$' > $f # new": [A],
}
PROGRAMS = {
    "cp big $f": [BIG],
    "! cp huge $f": [],
    "tee $f < big > /dev/null": [BIG],
    "dd if=big of=$f bs=4k": [BIG],
    "truncate -s 0 $f": [b""],
    "truncate -s 2 $f": [b"ol"],
    "dd if=ab of=$f bs=1 count=2 conv=notrunc": [b"a\nd\n"],
    "! dd if=huge of=$f bs=64k conv=notrunc": [],
    f"{OVERWRITE} ab": [AB],
    f"{OVERWRITE} big": [BIG],
    f"{OVERWRITE} big # new": [BIG],
    f"! {OVERWRITE} huge": [],
    f"""{PYTHON} "import os; f = os.open('$f', os.O_WRONLY | os.O_CREAT); os.ftruncate(f, 0)
os.utime(f, (1, 1)); os.write(f, b'a'); os.fchmod(f, os.fstat(f).st_mode); os.write(f, b'\\n')" """: [A],
    "sed -i s/old/a/ $f": [A],
    VIM: [A],
    f"""{PYTHON} "import os; f = open('$f', 'w'); print('a', file=f, flush=True); os.system('true')
print('b', file=f); f.close()" """: [AB],
    f"""{PYTHON} "import subprocess as s
s.Popen('sleep .05; cat ab', shell=True, stdout=open('$f', 'w')).wait()" """: [AB],
    f"""{PYTHON} "import os; f = open('$f', 'w'); print('a', file=f, flush=True)
os.execlp('true', 'true')" """: [A],
    f"""{PYTHON} "import shutil; shutil.copyfile('big', '$f')" """: [BIG],
    """node -e "fs.writeFileSync('$f', fs.readFileSync('big'))" """: [BIG],
    """node -e "fs.createReadStream('big').pipe(fs.createWriteStream('$f'))" """: [BIG],
    "unshare -cpf sh -c '{ /bin/echo a; echo b; } > $f'": [AB],
    **dict(cases(long=[("sh -c 'sleep 1.2; cat ab' > $f", [AB])])),
}
_numbers = itertools.count()


class Site:
    """A directory of keys or secrets on `host`, and what the node `member` has stored there."""

    def __init__(self, host, member, top, keys):
        self.host, self.member, self.top, self.keys = host, member, top, keys

    def fresh(self, value=OLD):
        path = self.host.mountpoint / self.top / f"k{next(_numbers)}"
        if value is not None:
            self.put(path, value)
        return path

    def put(self, path, value):
        """Stores a value as another host would, and returns when this one knows it."""
        if self.top == "kv":
            self.keys.put(path.name, value)
            os.listxattr(path)
        else:
            (self.member.mountpoint / self.top / path.name).write_bytes(value)
            os.close(os.open(self.member.mountpoint / self.top, os.O_RDONLY))  # as in `history`

    def history(self, path):
        if (
            CALLERS and self.host is not self.member
        ):  # only the writer's host waits for an unknown caller's value
            os.close(os.open(path.parent, os.O_RDONLY))
        if self.top != "kv":
            versions = self.member.mountpoint / "secrets/.versions/secret" / path.name
            return [one.read_bytes() for one in sorted(versions.glob("*"), key=lambda one: int(one.name))]
        values, revision = [], 0
        while record := self.keys.record(path.name, revision=revision):
            values.insert(0, record.value)
            revision = record.mod_revision - 1
        return values


@pytest.fixture(scope="module")
def hosts():
    with ExitStack() as stack:
        cluster = stack.enter_context(exporting_cluster(1))
        member, client = stack.enter_context(Fleet(cluster, "m1 c1"))
        alone = stack.enter_context(closing(Mount())).start()
        member.aspen("secrets", "allow", "nobody", "secret/", "--write")
        for node in (member, alone):
            (node.mountpoint / "kv").chmod(0o777)
        yield {"member": (member, member), "client": (client, member), "alone": (alone, alone)}, cluster


@pytest.fixture
def site(hosts, request):
    name, _, secret = request.param.partition(" ")
    for host, _ in hosts[0].values():
        host.extend()
    host, member = hosts[0][name]
    with Client(member.state) as keys:
        yield Site(host, member, "secrets/secret" if secret else "kv", keys)
    assert "Traceback" not in host.new_log() + member.new_log()


def on(*usual, long=()):
    return pytest.mark.parametrize("site", cases(*usual, long=list(long)), indirect=True)


@contextmanager
def running(command, path, shell="bash", **settings):
    environment = {"PATH": os.environ["PATH"], "f": str(path)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "start_new_session": True}
    with subprocess.Popen([shell, "-c", command], env=environment, **pipes, **settings) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def sh(command, path, **settings):
    with running(command, path, **settings) as process:
        return process.communicate(timeout=100)[0]


@contextmanager
def opened(path, flags=os.O_RDONLY):
    descriptor = os.open(path, flags, 0o644)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


# --- writers ---

_USUAL = [
    ("member", "bash", 0, "shell programs"),
    ("alone", "dash", NOBODY, "shell"),
    ("member secret", "bash", NOBODY, "shell"),
    ("client", "dash", 0, "shell"),
    ("client secret", "dash", 0, "shell"),
]
_ALL = [
    (name, shell, uid, "shell programs")
    for name in ("member", "member secret", "client", "client secret")
    for shell in ("bash", "dash")
    for uid in (0, NOBODY)[: 1 + name.startswith("member")]
]


@pytest.mark.parametrize(("site", "shell", "uid", "which"), cases(*_USUAL, long=_ALL[1:]), indirect=["site"])
def test_a_command_has_stored_one_whole_value_or_none_when_it_returns(site, shell, uid, which):
    if site.top != "kv":  # otherwise the daemon sees some callers, and drops the empty secrets of the others
        require("tracing")
    work, wrong, expected = site.host.base / "work", {}, {}
    work.mkdir(exist_ok=True)
    work.chmod(0o777)
    for name, content in {"ab": AB, "big": BIG, "huge": b"x" * 1_100_000}.items():
        (work / name).write_bytes(content)
    for command, values in (SHELL_COMMANDS | (PROGRAMS if "programs" in which else {})).items():
        if IS_HIDDEN and (values := HIDDEN_DEATHS.get(command, values)) is None:
            continue
        if CALLERS and site.top != "kv" and values == [b""] and "sync" not in command:
            values = []
        path = site.fresh(None if "# new" in command else OLD)
        if uid and site.top == "kv" and path.exists():
            os.chown(path, uid, uid)
        before = site.history(path)
        with running(f"{command}\necho $?; read end", path, shell, cwd=work, user=uid, group=uid) as process:
            status, stored = process.stdout.readline(), site.history(path)
        expected[path] = stored
        new = stored[len(before) :]
        if command == VIM:  # after its fsync(2) it sets the mode, which is a revision of a key too
            new = list(dict.fromkeys(new))
        if (status, new) != (b"0\n", values):
            wrong[command] = status, [value[:20] for value in new]
    assert not wrong
    assert {path: site.history(path) for path in expected} == expected  # and nothing follows


# The calls of Go's os.WriteFile, which adds each file to the one epoll instance of its process.
POLLING_WRITERS = """
import os, select, sys, threading
poller = select.epoll()
def write(path):
    for number in range(150):
        file = os.open(path, os.O_WRONLY | os.O_TRUNC)
        poller.register(file, select.EPOLLIN | select.EPOLLOUT | select.EPOLLET)
        os.write(file, b"%d" % number)
        poller.unregister(file)
        os.close(file)
for path in sys.argv[1:]:
    threading.Thread(target=write, args=(path,)).start()
"""


@on("alone")
def test_threads_that_poll_their_files_do_not_freeze_the_daemon(site):
    paths = site.fresh(), site.fresh()
    subprocess.run([sys.executable, "-S", "-c", POLLING_WRITERS, *paths], check=True, timeout=DEADLINE_S)
    assert [path.read_bytes() for path in paths] == [b"149"] * 2


@on("member secret", "client secret")
def test_a_slip_in_json_fails_the_command_and_stores_nothing(site, tmp_path):
    fields = b'{"user": "app", "password": "a rather long one"}\n'
    path = site.fresh(fields)
    (tmp_path / "slip").write_text('{"user": "app",}')
    commands = [
        "cat slip > $f",
        "cp slip $f",
        """{ echo '# managed'; echo '{'; echo '"user": 1'; } > $f""",
        "echo oops >> $f",
        f"{OVERWRITE} slip",
    ]
    for command in commands:
        assert sh(f"{command}\necho $?", path, cwd=tmp_path) == b"1\n", command
    assert site.history(path) == [fields]


@on("member", "client", "member secret")
def test_of_two_writers_one_wins_and_a_sync_stores_only_its_own_draft(site):
    path = site.fresh()
    with opened(path, REPLACE) as slow, running("read go; echo db2 | dd of=$f conv=fsync", path) as other:
        other.communicate(b"\n")
        os.write(slow, b"db-primary")
        with opened(path, REPLACE) as quick:
            os.write(quick, b"db3")
            os.fsync(quick)
    assert site.history(path) == [OLD, b"db2\n", b"db3", b"db-primary"]


@on("member", "client")
def test_a_truncation_yields_to_a_later_value_but_not_to_an_append(site):
    path = site.fresh()
    with opened(path, REPLACE):
        site.put(path, A)
    with opened(site.member.mountpoint / "kv" / path.name, os.O_WRONLY | os.O_APPEND) as log:
        with opened(path, REPLACE):
            os.write(log, b"b\n")
        assert site.history(path) == (
            [OLD, A, b"", b"b\n"] if site.host is site.member else [OLD, A, AB, b""]
        )


@on("member", "client")
def test_o_sync_stores_each_write_o_excl_creates_at_once_and_cp_keeps_the_time(site, tmp_path):
    path = site.fresh(None)
    with opened(path, REPLACE | os.O_EXCL) as file:
        assert site.history(path) == [b""]
        os.write(file, A), os.write(file, b"b\n")
    with opened(path, REPLACE | os.O_SYNC) as file:
        os.write(file, A), os.write(file, b"c\n")
        assert site.history(path) == [b"", AB, A, b"a\nc\n"]
    (tmp_path / "source").write_bytes(OLD)
    os.utime(tmp_path / "source", (1, 1))
    sh(f"cp -p {tmp_path}/source $f", path)
    assert (path.stat().st_mtime, site.history(path)[4:]) == (1, [OLD])


@on("member", "client")
def test_a_wider_mode_comes_with_the_new_value_and_a_narrower_one_at_once(site):
    def mode():
        os.listxattr(there)
        return there.stat().st_mode & 0o777, there.read_bytes()

    path = site.fresh()
    there = site.member.mountpoint / "kv" / path.name
    path.chmod(0o640)
    with opened(path, REPLACE) as file:
        os.fchmod(file, 0o604)
        assert os.fstat(file).st_mode & 0o777 == 0o604
        os.write(file, A)
    assert (site.history(path)[2:], mode()) == ([OLD, A], (0o604, A))
    first = site.keys.record(path.name).mod_revision
    assert site.keys.record(path.name, revision=first - 1).attributes["mode"] == 0o600


@on("member", "client")
def test_an_edit_under_a_lock_of_the_whole_file_is_one_revision_and_others_are_in_place(site):
    path = site.fresh()
    with path.open("r+b", 0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(b"a"), file.write(b"\n"), file.truncate()
        fcntl.flock(file, fcntl.LOCK_UN)
        assert site.history(path) == [OLD, A]
        fcntl.lockf(file, fcntl.LOCK_EX, 1)
        file.write(b"b"), file.write(b"\n")
        assert site.history(path) == [OLD, A, b"a\nb", AB]


@on("member", "client")
def test_a_new_lock_lets_a_file_go_on_after_a_failed_edit_but_not_after_a_failed_replacement(site):
    path = site.fresh()
    with opened(path, os.O_RDWR) as file:
        for is_replacement in (False, True):
            fcntl.flock(file, fcntl.LOCK_EX)
            os.ftruncate(file, 0) if is_replacement else os.pwrite(file, b"x", 1)
            assert error(os.pwrite, file, b"x", 64 * MIB) == error(os.pwrite, file, b"x", 0) == "EFBIG"
            fcntl.flock(file, fcntl.LOCK_UN), fcntl.flock(file, fcntl.LOCK_EX)
            assert (error(os.pwrite, file, b"O", 0) == "EFBIG") == is_replacement
            fcntl.flock(file, fcntl.LOCK_UN)
        assert site.history(path) == [OLD, b"Old\n"]
        os.ftruncate(file, 0)


@on("member", "client")
def test_an_edit_keeps_what_another_host_writes_meanwhile_to_other_bytes(site):
    path = site.fresh(b"abcd")
    with opened(path, os.O_WRONLY) as file:
        os.pwrite(file, b"B", 1), os.pwrite(file, b"D", 3)
        site.put(path, b"12345")
    assert site.history(path)[-1] in (b"1B3D5", b"12345")  # the latter if its timer has come first
    assert site.history(path)[1] in (b"12345", b"aBcD")


@on("member", "client")
def test_a_new_key_has_a_name_only_on_its_host_until_it_is_stored(site, hosts):
    path, moved, removed = site.fresh(None), site.fresh(None), site.fresh(None)
    other = hosts[0]["client" if site.host is site.member else "member"][0].mountpoint / "kv"
    with opened(path, REPLACE) as file, opened(removed, REPLACE) as second:
        number = path.stat().st_ino
        path.chmod(0o600)
        assert path.name in os.listdir(path.parent)
        assert (path.name in os.listdir(other), (other / path.name).exists()) == (False, False)
        removed.unlink()
        os.write(second, A), os.write(file, A)
        path.rename(moved)
        os.write(file, b"b\n")
    assert (site.history(moved), site.history(removed), removed.exists()) == ([A, AB], [], False)
    assert (moved.stat().st_ino, (other / moved.name).stat().st_mode & 0o777) == (number, 0o600)
    sh("sh -c 'echo a; kill -9 $$' > $f", path)
    assert wait_for(lambda: path.exists() == IS_HIDDEN)


@on("member")
def test_a_new_key_does_not_overwrite_one_that_its_writer_may_not_change(site):
    path = site.fresh(None)
    with running("exec 3>$f; echo; read go; echo a >&3", path, user=NOBODY, group=NOBODY) as process:
        process.stdout.readline()
        site.put(path, OLD)
        process.communicate(b"\n")
    assert site.history(path) == [OLD]


@on("client secret")
def test_a_renamed_draft_keeps_its_new_name_when_the_member_restarts(site):
    first, second, third, removed = site.fresh(), site.fresh(None), site.fresh(None), site.fresh()
    file, other = os.open(first, REPLACE), os.open(removed, REPLACE)
    first.rename(second), second.rename(third), removed.unlink()
    os.write(file, A), os.write(other, A)
    site.member.restart()
    os.write(file, b"b\n"), os.close(file), error(os.close, other)
    assert [one.exists() for one in (first, second, removed)] == [False] * 3
    assert third.read_bytes() == AB


@on("member secret", "client secret")
def test_a_late_failure_reaches_close_rename_the_next_fsync_and_the_status(site):
    path = site.fresh()
    file = os.open(path, os.O_RDWR)
    os.write(file, b"O")
    site.put(path, A)
    assert error(os.close, os.dup(file)) == ""
    assert error(os.close, file) == ("" if CALLERS else "EAGAIN")
    assert error(os.rename, path, site.fresh()) == "EIO"
    with opened(path) as reader:
        assert [error(os.fsync, reader), error(os.fsync, reader)] == ["EIO", ""]
    assert site.history(path) == [OLD, A]
    assert "secrets/ for uid 0 failed" in str(site.host.call("status")["warnings"])


@on("alone", long=["member", "client"])
def test_a_key_that_stays_open_is_stored_and_then_grows_like_a_log(site):
    path = site.fresh(None)
    with opened(path, REPLACE) as log:
        os.write(log, A)
        assert (os.fstat(log).st_size, os.lseek(log, 0, os.SEEK_END)) == (2, 2)
        assert sh("test -s $f && cat $f", path) == A
        os.write(log, b"b\n")
        assert site.history(path) == [A, AB]


@on("client")
@pytest.mark.parametrize("read", ["read x < $s", "x=$(cat $s)"], ids=["itself", "child"])
def test_a_writer_that_waits_for_another_file_stores_no_part(site, read):
    path, source = site.fresh(), site.fresh(None)
    site.keys.put(source.name, b"b\n")
    script = f"s={source}; {{ echo a; kill -STOP {site.member.pid}; echo >&3; {read}; echo $x; }} 3>&1 > $f"
    with running(script, path) as shell:
        try:
            shell.stdout.readline()
            pause(2)
        finally:
            os.kill(site.member.pid, signal.SIGCONT)
        assert shell.wait(DEADLINE_S) == 0
    assert site.history(path) == [OLD, AB]


@pytest.mark.skipif(IS_UML or bool(CALLERS), reason="the daemon cannot read in /proc what a caller waits for")
@on("alone")
def test_a_writer_whose_requests_wait_in_the_kernel_stores_no_part(site):
    path, source = site.fresh(), site.fresh(A)
    with running(f"cat {f'{source} ' * 2000} > $f", path) as cat:
        for _ in range(25):  # as on a busy mount, the daemon seldom gets to this caller
            os.kill(site.host.pid, signal.SIGSTOP)
            pause(0.1)
            os.kill(site.host.pid, signal.SIGCONT)
            pause(0.005)
        assert cat.wait(DEADLINE_S) == 0
    assert site.history(path) == [OLD, A * 2000]


@on("alone")
def test_a_log_is_stored_while_its_writer_sleeps_locks_streams_or_keeps_the_mount_busy(site):
    locked, other = site.fresh(), site.fresh()
    activities = [
        "while sleep .05; do echo a; done",
        f"flock {locked} true",
        f"cat {site.host.mountpoint}/cluster/stream > /dev/null",
        "sync $f; read end",
        f"for n in 1 2 3; do while :; do : < {other}; done & done; wait",
        f"while :; do : < {other}; done",
    ]
    with opened(locked) as holder:
        fcntl.flock(holder, fcntl.LOCK_EX)
        # The last one needs a second of CPU time, which takes much longer while it shares the daemon.
        for batch in (activities[:4], activities[4:5], activities[5:]):
            with ExitStack() as stack:
                logs = {site.fresh(): activity for activity in batch}
                for log, activity in logs.items():
                    stack.enter_context(running(f"exec > $f; echo a; {activity}", log))
                for log, activity in logs.items():
                    assert wait_for(lambda log=log: site.keys.get(log.name).startswith(A)), activity


@on("alone", "member", "client")
def test_a_counter_under_flock_loses_no_step(site):
    path, rounds = site.fresh(b"0\n"), sized(4, long=30)
    steps = (
        "flock $f sh -c 'n=$(cat $f); echo $((n+1)) > $f'",
        "(flock 9; read n <&9; echo $((n+1)) > $f) 9<$f",
    )
    script = "".join(f"for i in $(seq {rounds}); do {step}; echo; done & " for step in steps)
    with running(script + "wait", path) as shells, path.open("r+") as file:
        for _ in range(rounds):
            shells.stdout.readline()
            fcntl.flock(file, fcntl.LOCK_EX), file.seek(0)
            count = int(file.read())
            file.seek(0), file.truncate(), print(count + 1, file=file, flush=True)
            fcntl.flock(file, fcntl.LOCK_UN)
        shells.wait()
    assert site.history(path) == [b"%d\n" % count for count in range(3 * rounds + 1)]


@on("alone")
def test_touching_a_large_key_keeps_the_history_of_the_others(site):
    path, large = site.fresh(), site.fresh(b"x" * 1_000_000)
    site.put(path, A)
    for _ in range(sized(3, long=100)):
        os.utime(large)
    level = json.loads((site.host.mountpoint / "cluster/status.json").read_text())["figures"]["feature_level"]
    assert (site.history(path), level >= SHARED_VALUES) == ([OLD, A], True)


@on("alone", long=["member", "client"])
def test_sqlite_keeps_a_commit_by_truncation_when_it_is_killed(site):
    script = """import os, sqlite3
db = sqlite3.connect('$f', isolation_level=None)
db.executescript('pragma journal_mode=truncate; pragma synchronous=normal; create table t as values (1), (2)')
keeps_the_journal_open = db.execute('select * from t')
db.execute('insert into t values (3)'), os.kill(os.getpid(), 9)"""
    assert sh(f'{PYTHON} "{script}"; sqlite3 $f "select count(*) from t"', site.fresh(None)) == b"3\n"


@on("client")
def test_a_truncation_yields_to_a_later_value_that_has_grown_since(site):
    path = site.fresh()
    with opened(path, REPLACE):
        sh("echo a > $f; echo b >> $f", site.member.mountpoint / "kv" / path.name)
    assert site.history(path) == [OLD, A, AB]


@pytest.mark.skipif(IS_HIDDEN, reason="the daemon cannot tell whose LOOKUP it was")
@on("member secret")
def test_a_replaced_secret_has_its_new_size_however_long_after_the_lookup(site):
    path, source = site.fresh(None), site.fresh()
    with opened(path, REPLACE):
        source.rename(path)
        with opened(path, os.O_PATH) as looked_up:
            pause(0.2)  # a busy host parts the LOOKUP and the GETATTR of one stat(2) in the same way
            assert os.fstat(looked_up).st_size == len(OLD)


@pytest.mark.skipif(IS_UML or bool(CALLERS), reason="the daemon cannot read a caller's system call in /proc")
@on("member", "client secret")
def test_an_open_value_keeps_its_size_after_a_call_that_only_looks_its_name_up(site):
    path = site.fresh(AB)
    with opened(path) as reader:
        sh("echo a > $f", path)  # it waits until the reader's claim has ended
        assert error(os.readlink, path) == "EINVAL"  # as in realpath(3)
        assert os.read(reader, os.fstat(reader).st_size) == AB


# --- generated sequences ---


def found_sequence(*calls):
    return [Call(0, kind, subject, tuple(rest)) for kind, subject, *rest in calls]


def opening(name, flags, descriptor=0):
    return "open", name, flags, 0o644, descriptor


# Sequences that have shown faults. The file `a` exists.
EXCLUSIVE = os.O_RDWR | os.O_CREAT | os.O_EXCL
FOUND = [
    found_sequence(opening("a", REPLACE), ("rename", "a", "b", 0)),
    found_sequence(opening("b", REPLACE), ("rename", "a", "b", 0)),
    found_sequence(opening("b", EXCLUSIVE), ("truncate", "b", 9), ("write", 0, A)),
    found_sequence(opening("b", EXCLUSIVE), opening("b", REPLACE, 1), ("write", 1, A), ("close", 1)),
    found_sequence(opening("b", REPLACE), opening("b", os.O_RDONLY, 1)),
    found_sequence(opening("b", os.O_CREAT), ("link", "b", "c"), ("unlink", "b"), ("fchmod", 0, 0o600)),
    found_sequence(opening("b", REPLACE), ("write", 0, A), opening("b", os.O_WRONLY, 1), ("close", 1)),
    found_sequence(
        opening("b", REPLACE), opening("b", os.O_RDWR, 1), ("write", 0, A), ("flock", 1, fcntl.LOCK_EX)
    ),
    found_sequence(opening("b", os.O_CREAT), ("unlink", "b"), ("futimens", 0, (1, 1))),
    found_sequence(opening("a", os.O_TRUNC)),
    found_sequence(opening("a", os.O_RDWR), ("unlink", "a"), ("fstat", 0)),
    found_sequence(
        *(opening("b", REPLACE), ("unlink", "b"), opening("c", REPLACE, 1), ("unlink", "c")),
        *(("flock", descriptor, fcntl.LOCK_EX) for descriptor in (0, 1)),
    ),
    found_sequence(opening("a", REPLACE), ("unlink", "a"), ("fstat", 0)),
    found_sequence(opening("c", EXCLUSIVE), ("rename", "c", "b", 0), ("rename", "a", "b", 0), ("stat", "b")),
    found_sequence(
        *(opening("a", os.O_RDONLY), opening("a", os.O_RDONLY, 1), ("flock", 0, fcntl.LOCK_EX)),
        *(opening("a", REPLACE, 2), ("write", 2, A), ("close", 0), ("flock", 1, fcntl.LOCK_EX)),
    ),
]


@pytest.mark.skipif(bool(CALLERS), reason="the model expects a daemon that sees its callers")
@on("member", "member secret", long=["client", "client secret"])
def test_generated_savers_get_the_results_of_a_disk_and_store_only_its_states(site):
    place = sequences.Place(site.host, site.member, site.top, NOBODY if site.host is site.member else 0)
    counts, faults = sequences.run(place, [*FOUND, *range(sized(40, long=150))])
    assert not faults, "\n".join(faults)
    assert counts["revisions"] > counts["sequences"] > len(FOUND)
    assert counts["read by a second user"]


@on("alone")
def test_writes_in_place_and_opening_readers_do_not_wait_for_each_other_for_ever(site):
    """Before Linux 6.6 these writes keep a page locked, so only `tools/stress kernel` can see a deadlock."""
    path = site.fresh(b"old")
    write = "f = os.open(path, os.O_RDWR)\nfor at in range(3, 43): os.pwrite(f, b'x', at); time.sleep(0.002)"
    read = "while len(open(path, 'rb').read()) < 43: pass"
    programs = [
        subprocess.Popen([sys.executable, "-Sc", f"import os, time; path = {str(path)!r}\n{code}"])
        for code in (read, read, write)
    ]
    assert [program.wait(60) for program in programs] == [0, 0, 0]
    assert path.read_bytes() == b"old" + b"x" * 40


# --- attributes and links ---

COPIES = (
    "rsync -a from/ $f",
    "mkdir $f && tar -C from -c . | tar -C $f -xp",
    "cp -a from $f",
    "install -D -m 644 -g $(id -g) from/d/a $f/d/a",
)


@pytest.mark.parametrize(
    ("site", "top", "uid"),
    [("member secret", "secret", NOBODY), ("member secret", "keys", 0), ("client secret", "secret", 0)],
    indirect=["site"],
)
def test_programs_that_copy_modes_owners_and_times_write_secrets_and_grant_nothing(site, top, uid):
    work = site.host.base / f"work{next(_numbers)}"
    (work / "from/d").mkdir(parents=True)
    (work / "from/d/a").write_bytes(A)
    for path in (work / "from", work / "from/d", work / "from/d/a"):
        os.chown(path, uid or 7, uid or 7), path.chmod(0o2775 if path.is_dir() else 0o664)
    for command in COPIES:
        path = site.host.mountpoint / "secrets" / top / f"k{next(_numbers)}"
        assert sh(f"{command} 2>&1 && cat $f/d/a", path, cwd=work, user=uid, group=uid) == A, command
        # A key takes the read bits of its source, which count in kv/. Here only policies give access.
        assert (path / "d/a").stat().st_mode & 0o7777 == (0o644 if top == "keys" else 0o600), command
        assert sh("cat $f/d/a", path, user=7, group=7) == b""


@on("member", "client", "member secret", "client secret")
def test_a_link_is_an_exclusive_copy_that_lock_files_take_for_their_own(site):
    path, copy, taken = site.fresh(None), site.fresh(None), site.fresh()
    with opened(path, REPLACE) as file:
        os.write(file, A)
        assert error(os.link, path, taken) == "EEXIST"
        os.link(path, copy)
        with opened(copy) as reader:
            shown = {(one.st_ino, one.st_nlink) for one in (*map(os.stat, (file, reader, copy)), path.stat())}
        assert shown == {(path.stat().st_ino, 2)}
    with opened(copy, REPLACE) as file:
        os.write(file, A), os.close(os.dup(file)), os.write(file, b"b\n")
    assert (site.history(path), site.history(copy), site.history(taken)) == ([A], [A, AB], [OLD])
    assert (path.samefile(copy), path.stat().st_nlink, copy.stat().st_nlink) == (False, 1, 1)


@on("member", "client")
def test_a_link_of_a_key_keeps_its_attributes_and_needs_the_right_to_read_it(site):
    """Its thread has the capability that passes fs.protected_hardlinks, as if that were off."""

    def link_as_nobody():
        LIBC.setfsgid(NOBODY), LIBC.setfsuid(NOBODY)
        header, sets = struct.pack("Ii", 0x20080522, 0), ctypes.create_string_buffer(24)
        LIBC.capget(header, sets)
        assert not LIBC.capset(
            header, struct.pack("I", 1 << CAP_FOWNER | 1 << CAP_DAC_OVERRIDE) + sets.raw[4:]
        )
        return error(os.link, path, copy)

    path, copy = site.fresh(), site.fresh(None)
    path.chmod(0o622), os.utime(path, (1, 1))
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(link_as_nobody).result() == "EACCES"
    os.link(path, copy), path.unlink()
    assert (copy.stat().st_mode & 0o777, copy.stat().st_mtime, copy.read_bytes()) == (0o622, 1, OLD)


# --- readers ---


@on("member secret", "client secret")
def test_only_a_program_that_its_writer_starts_reads_the_draft_of_a_new_secret(site):
    old, new = site.fresh(), site.fresh(None)
    script = f"exec 3>$f 4>{old}; echo a >&3; echo a >&4; cat $f {old} | tr -d '\\n'; echo; read end"
    with running(script, new) as writer:
        assert writer.stdout.readline() == b"aold\n"
        assert (old.read_bytes(), error(new.read_bytes)) == (OLD, "" if IS_HIDDEN else "ENOENT")
        assert (site.history(old), site.history(new)) == ([OLD], [])


@on("alone", long=["member", "client"])
@pytest.mark.parametrize("checkpoint", ["restart", "truncate"])
def test_sqlite_reads_what_another_connection_has_written_to_its_log(site, checkpoint):
    path = site.fresh(None)
    with closing(sqlite3.connect(path, isolation_level=None)) as one, closing(sqlite3.connect(path)) as other:
        one.executescript("pragma synchronous=off; pragma journal_mode=wal; create table t as select 0 x")
        for count, total in ((5, 5), (4, 9)):
            one.executescript("update t set x = x + 1;" * count)
            if checkpoint == "restart":
                os.chown(f"{path}-wal", 0, 0)  # as each new connection of root does
            assert other.execute("select x from t").fetchall() == [(total,)]
            one.executescript(f"pragma wal_checkpoint({checkpoint})")


def read_mapped(mapping):
    """A page fault of `mapping[:]` keeps the GIL, which the thread that relays a client's requests needs."""
    with open(linux.memfd_create("copy"), "rb") as copy:
        return os.pread(copy.fileno(), os.write(copy.fileno(), mapping), 0)


def write_mapped(mapping, data):
    """Writes to the start of a mapping without the GIL; see `read_mapped`. `mapping.flush` keeps it too."""
    with open(linux.memfd_create("copy"), "r+b", 0) as copy:
        copy.write(data)
        assert os.preadv(copy.fileno(), [mapping], 0) == len(data)


@on("member", "client")
def test_a_reader_that_seeks_follows_the_edits_of_its_own_value_only(site):
    path = site.fresh(b"aaaa")
    with opened(path, os.O_RDWR) as editor:
        os.pwrite(editor, b"a", 0)
        with opened(path) as file:
            with mmap.mmap(file, 0, mmap.MAP_PRIVATE, mmap.PROT_READ) as mapping:
                assert os.pread(file, 1, 1) == b"a"
                os.pwrite(editor, b"bbbbbb", 0), path.chmod(0o600)
                assert (read_mapped(mapping), os.pread(file, 1, 2)) == (b"bbbb", b"b")
            site.put(path, b"ccc"), os.pwrite(editor, b"ccc", 3)
            assert os.pread(file, 1, 4) == b"b"


@on("alone", long=["member", "client"])
def test_a_script_reads_its_temporary_file_back_through_a_second_descriptor(site):
    assert sh("exec 3>$f 4<$f; rm $f; echo a >&3; cat <&4", site.fresh(None)) == A


@on("member", "client", "member secret", "client secret")
def test_a_reader_keeps_its_value_and_its_size_and_a_key_is_read_anew_from_its_start(site):
    path = site.fresh(BIG)
    with opened(path) as file:
        head = os.read(file, 5)
        site.put(path, A)
        # A hidden caller may be this reader.
        assert IS_HIDDEN or wait_for(lambda: sh("stat -c %s $f", path) == b"2\n")
        assert os.fstat(file).st_size == len(BIG)
        os.close(os.open(path, os.O_PATH))  # a LOOKUP without a GETATTR
        assert os.fstat(file).st_size == len(BIG)
        assert int(subprocess.check_output(["stat", "-c", "%s", "-"], stdin=file)) == len(BIG)
        assert head + os.read(file, 1 << 20) == BIG
        site.put(path, b"x" + BIG)
        assert os.read(file, 9) == os.read(file, 9) == b""
        assert os.pread(file, 1 << 20, 0) == (b"x" + BIG if site.top == "kv" else BIG)


@on("alone", long=["member", "client"])
def test_sendfile_gets_all_of_a_longer_value_after_the_last_reader_of_the_old_one(site):
    path = site.fresh()
    with ThreadPoolExecutor() as pool, opened(os.devnull, os.O_WRONLY) as sink:
        with opened(path):
            site.put(path, bytes(99))
            opening = pool.submit(os.open, path, os.O_RDONLY)
            wait([opening], 0.3)  # meanwhile the kernel keeps the old size
        try:
            kernel_size = fcntl.ioctl(opening.result(), termios.FIONREAD, bytes(4))  # it sends no request
            assert int.from_bytes(kernel_size, sys.byteorder) == 99
            assert os.sendfile(sink, opening.result(), 0, MIB) == 99
        finally:
            os.close(opening.result())


@on("member", long=["member secret", "client", "client secret", "alone"])
def test_readers_beside_puts_and_local_writers_get_only_whole_values(site):
    path, seconds = site.fresh(whole_readers.value("first", 5)), sized(1, long=8)
    commands = (
        [sys.executable, "-S", whole_readers.__file__, str(seconds), "fstat,blocks,sendfile", path],
        ["node", "-e", whole_readers.NODE, str(seconds), path],
    )
    readers = [subprocess.Popen(command, stdout=subprocess.PIPE) for command in commands]
    for number in itertools.takewhile(
        lambda _: any(one.poll() is None for one in readers), itertools.count()
    ):
        value = whole_readers.value(str(number), whole_readers.SIZES[number % 4])
        path.write_bytes(value) if number % 3 else site.put(path, value)
    results = [json.loads(reader.communicate()[0]) for reader in readers]
    assert [(one["wrong"], one["errors"], one["reads"] > 0) for one in results] == [([], {}, True)] * 2


@on("member", "client")
def test_tail_follows_appends_also_after_a_replacement(site):
    path = site.fresh()
    with running("timeout 60 tail -s .02 -f $f", path) as tail:
        assert tail.stdout.readline() == OLD
        sh("echo a >> $f", path)
        assert tail.stdout.readline() == A
        site.keys.txn([], [Op.append(path.name, "b\n")])
        assert tail.stdout.readline() == b"b\n"
        site.put(path, b"c\n")
        assert tail.stdout.readline() == b"c\n"
        sh("echo dde > $f; echo f >> $f", path)
        assert b"f\n" in iter(tail.stdout.readline, b"")


@on("member", "client")
def test_edits_mappings_and_a_bind_mount_show_the_key(site, tmp_path):
    path, bound = site.fresh(b"abcdef"), tmp_path / "bound"
    number = path.stat().st_ino
    with opened(path, os.O_RDWR) as file, opened(path) as reader, mmap.mmap(file, 6) as mapped:
        os.pwrite(file, b"X", 2)
        assert (site.history(path)[-1], os.pread(reader, 9, 2)) == (b"abXdef", b"Xdef")
        write_mapped(mapped, b"Y")
        assert LIBC.msync(ctypes.byref(ctypes.c_char.from_buffer(mapped)), 6, MS_SYNC) == 0
        assert site.history(path)[-1] == b"YbXdef"
        path.write_bytes(b"second")
        assert wait_for(lambda: read_mapped(mapped) == b"second")
    with opened(path, os.O_RDWR | os.O_TRUNC) as file:
        os.ftruncate(file, 3)
        with mmap.mmap(file, 3) as mapped:
            write_mapped(mapped, b"map")
    assert site.history(path)[-2:] == [b"second", b"map"]
    bound.touch()
    subprocess.run(["mount", "--bind", path, bound], check=True)
    try:
        site.put(path, AB)
        assert shutil.copyfile(bound, tmp_path / "copy").read_bytes() == AB
        bound.write_bytes(A)
        assert (site.history(path)[-2:], path.stat().st_ino) == ([AB, A], number)
    finally:
        subprocess.run(["umount", "-l", bound], check=True)


# --- takeovers ---


@pytest.mark.parametrize(
    ("site", "whose", "event"),
    cases(
        ("alone", "host", "crash"),
        ("client", "member", "restart"),
        long=[("member", "host", "restart"), ("client", "host", "restart"), ("client", "host", "crash")],
    ),
    indirect=["site"],
)
def test_drafts_and_readers_of_keys_go_on_under_a_successor(site, whose, event):
    emptied, new, written, read, replaced = (site.fresh(value) for value in (OLD, None, OLD, AB, OLD))
    with ExitStack() as stack:
        writers = [stack.enter_context(opened(path, REPLACE)) for path in (emptied, new, written)]
        reader, orphan = (stack.enter_context(opened(path)) for path in (read, replaced))
        assert os.read(reader, 2) == A
        site.put(read, BIG)
        site.fresh(A).rename(replaced)
        os.write(writers[2], A)
        os.pwrite(stack.enter_context(opened(edited := site.fresh(), os.O_WRONLY)), b"L", 1)
        getattr(getattr(site, whose), event)()
        sizes = (4, len(BIG)) if IS_HIDDEN else (4,)  # a hidden caller may have named the path
        assert os.fstat(reader).st_size in sizes
        assert os.read(reader, 99) == b"b\n"
        assert (os.fstat(orphan).st_size, os.read(orphan, 99), os.pread(orphan, 99, 0)) == (4, OLD, OLD)
        for writer in writers:
            os.write(writer, b"b\n")
    assert (site.history(emptied), site.history(new)) == ([OLD, b"b\n"], [b"b\n"])
    assert site.history(edited) == [OLD, b"oLd\n"]
    assert site.history(written) in ([OLD, AB], [OLD, A, AB])  # its timer may have come first


def freeze(host):
    pause(0.1)
    os.kill(host.pid, signal.SIGSTOP)
    pause(2.5)
    os.kill(host.pid, signal.SIGCONT)


@long_only
@pytest.mark.parametrize(
    ("site", "whose", "event"),
    [
        ("alone", "host", Mount.restart),
        ("alone", "host", freeze),
        ("client", "host", Mount.restart),
        ("client", "member", Mount.restart),
    ],
    indirect=["site"],
)
def test_a_truncation_waits_for_a_sendfile_that_waits_for_the_daemon(site, whose, event):
    path = site.fresh()
    with ThreadPoolExecutor() as pool, opened(os.devnull, os.O_WRONLY) as sink:
        disturbance = pool.submit(event, getattr(site, whose))
        while not disturbance.done():
            with opened(path) as reader:
                truncation = pool.submit(os.open, path, REPLACE)
                pause(0.25)
                os.listxattr(reader)  # no cache answers it
                sent = os.sendfile(sink, reader, 0, 99)
            with open(truncation.result(), "wb") as writer:
                writer.write(OLD)
            assert sent == len(OLD)
        disturbance.result()


@long_only
@on("member secret", "client secret")
def test_the_draft_of_a_secret_outlasts_a_restart_and_its_loss_in_a_crash_is_reported(site, hosts):
    path, rotated = site.fresh(None), site.fresh(BIG)
    with opened(path, REPLACE) as file, opened(rotated) as reader:
        os.write(file, A)
        for _ in range(12):  # more than the versions that are kept
            site.put(rotated, A)
        site.host.restart()
        assert os.read(reader, MIB) == BIG
        assert os.fstat(file).st_size == 2
        os.write(file, b"b\n")
    file = os.open(path, REPLACE)
    os.write(file, A)
    site.host.crash()
    open_secrets(hosts[1])
    assert error(os.close, file) == "EIO"
    assert site.history(path) == [AB]
    assert os.strerror(errno.EIO) in str(site.host.call("status")["warnings"])


@long_only
def test_a_clients_drafts_outlast_its_member_and_echo_waits_for_a_majority():
    with exporting_cluster(3) as cluster, closing(ClientHost(4, cluster.network)) as client:
        client.attach(add_client(cluster[1], "all", "roaming", cluster[3], cluster[1]))
        old, new = client.mountpoint / "kv/old", client.mountpoint / "kv/new"
        old.write_bytes(OLD)
        with opened(old, REPLACE) as first, opened(new, REPLACE) as second:
            cluster[3].kill()
            os.write(first, A), os.write(second, AB)
        with Client(cluster[1].state) as keys:
            assert list(map(Site(client, cluster[1], "kv", keys).history, (old, new))) == [[OLD, A], [AB]]
        with ExitStack() as stack:
            paths = [cluster[1].mountpoint / name for name in ("kv/old", "secrets/secret/new")] + [new]
            script = "exec 3>$f; echo; read go; echo x >&3"
            shells = [stack.enter_context(running(script, path)) for path in paths]
            assert [shell.stdout.readline() for shell in shells] == [b"\n"] * 3
            cluster[2].kill()
            cluster[1].wait_leaderless()
            for shell in shells:
                shell.stdin.close()
            pause(1)
            assert [shell.poll() for shell in shells] == [None] * 3
            cluster[2].start()
            assert [shell.wait() for shell in shells] == [0] * 3
        assert [path.read_bytes() for path in paths] == [b"x\n"] * 3


@pytest.mark.parametrize("confinement", ["setpriv --bounding-set=-sys_ptrace", "unshare --pid"])
def test_an_unknown_callers_value_is_stored_whole_and_its_empty_secret_is_dropped(confinement):
    """In the new PID namespace /proc is the outer one, whose numbers would name other processes."""
    with closing(Mount()) as node, ExitStack() as stack:
        command = ["mount.aspen", "-f", "demo", node.mountpoint, "-o", f"create,state_dir={node.state}"]
        words = confinement.replace("--pid", "--pid --fork --kill-child").split()
        daemon = subprocess.Popen(
            [*words, *command], env=os.environ | node.environment, stderr=subprocess.PIPE
        )
        stack.enter_context(daemon)
        stack.callback(subprocess.run, ["umount", "-l", node.mountpoint], check=True)
        assert any(b"mount.aspen: warning:" in line and b"sync FILE" in line for line in daemon.stderr)
        node.aspen("secrets", "init")
        keys = stack.enter_context(Client(node.state))
        for top in ("kv", "secrets/secret"):
            site = Site(node, node, top, keys)
            path = site.fresh()
            assert sh("{ /bin/echo a; /bin/echo b; } > $f; stat -c %s $f", path) == b"4\n"
            for number in range(20):
                path.write_bytes(b"%d" % number)
                assert top != "kv" or keys.get(path.name) == b"%d" % number
            assert sh(": > $f; sync $f || echo failed", path) == (b"" if top == "kv" else b"failed\n")
            assert site.history(path)[-1] == (b"" if top == "kv" else b"19")
        warnings = node.aspen("status").decode()
        assert ("sync FILE" in warnings, "it was empty" in warnings) == (True, True)


@long_only
def test_with_the_option_sync_each_write_is_stored():
    with closing(Mount("sync")) as mount:
        mount.start()
        with Client(mount.state) as keys:
            site = Site(mount, mount, "kv", keys)
            with opened(path := site.fresh(), REPLACE) as file:
                os.write(file, A)
                assert site.history(path) == [OLD, A]
        file = os.open(path, REPLACE)
        mount.restart(), mount.crash()
        assert os.fstat(file).st_size == 0
        os.close(file)


@long_only
@on("alone")
def test_one_users_open_values_are_bounded_and_readers_of_one_value_share_it(site):
    """It comes last, since it pushes the other keys out of the history."""
    path = site.fresh(b"x" * MIB)
    with ExitStack() as stack:

        def open_another():
            os.pread(stack.enter_context(opened(path)), 1, MIB - 1)

        for _ in range(300):
            open_another()
        results = [site.put(path, b"%8d" % n * (MIB // 8)) or error(open_another) for n in range(256)]
        assert results == [""] * 255 + ["ENFILE"]
        assert sh("cat $f | wc -c", path, user=NOBODY) == b"%d\n" % MIB
    assert wait_for(lambda: not error(path.read_bytes))
