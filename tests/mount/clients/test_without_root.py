"""A laptop's mount has inotify without root, guards its mountpoint, and says when its login has ended.

The laptop has two mounts: `team` by Ann's login, and `plain` by a token, where its kernel checks permissions.
"""

import json
import os
import shlex
import signal
from contextlib import closing, contextmanager
from itertools import count

import pytest

from aspenfs.host.state_directory.paths import client_directory
from tests.support.mount.clients import make_export
from tests.support.mount.clusters import Cluster
from tests.support.mount.laptops import LOCAL, Laptop
from tests.support.mount.mounting import alive, kill_with_keeper, read_pid
from tests.support.mount.releases import PREVIOUS
from tests.support.portable.member import PASSWORD, Member
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = [pytest.mark.mount, pytest.mark.needs("mounts", "devices")]
ANN = 5001
DENIED = "Permission denied"
# For each line of wanted events, it prints those that have come until then.
WATCHER = """
import json, os, pathlib, sys
from tests.support.mount.watching import Watcher
watcher = Watcher(pathlib.Path(sys.argv[1]), "d", uid=os.getuid())
for line in sys.stdin:
    print(json.dumps(watcher.until(*json.loads(line))), flush=True)
"""
numbers = count()


class Desk:
    """A member with two exports of files/team, and a laptop on which Ann has logged in."""

    def __init__(self, node, laptop):
        self.node = node
        self.laptop = laptop
        accounts = node.base / "accounts"
        accounts.mkdir()
        (accounts / "passwd").write_text(f"root:x:0:0:::\nann:x:{ANN}:{ANN}:::\n")
        (accounts / "group").write_text(f"ann:x:{ANN}:\n")
        node.extra["ASPEN_ACCOUNTS_DIR"] = str(accounts)
        self.member = Member(node)
        node.sh(f"install -d -o {ANN} files/team")
        self.line = make_export(node, "plain", "files/team", "--user", f"{ANN}:{ANN}")
        node.aspen("export", "create", "team", "files/team", "--trust", "login")
        node.aspen("account", "add", "ann", "--same-person", "--password-file", "-", stdin=PASSWORD.encode())
        node.aspen("identity", "group", "export-team", "--policies", "export-team", "--add", "ann")
        node.aspen("identity", "link", "ann", "unix:ann")
        self.log_in()

    def log_in(self):
        login = f"aspen login {self.member.url} --user ann --ca-cert {self.member.authority}"
        assert "logged in" in self.laptop.says(login, PASSWORD)

    def attach(self, directory, export="team", more="", before=""):
        source = f"--file {directory}.client" if export == "plain" else "--export team"
        command = f"{before} aspen attach {directory} {source} --subtree /files/team {more}"
        output = self.laptop.says(command, self.line)
        assert "is mounted" in output
        return output

    def state(self, directory):
        return client_directory(LOCAL, str(self.laptop.home / directory)).path

    def crash(self, directory):
        pid_file = self.state(directory) / "daemon.pid"
        os.kill(pid := read_pid(pid_file), signal.SIGKILL)
        assert wait_for(lambda: read_pid(pid_file) not in (0, pid), DEADLINE_S)

    def unmount(self, directory):
        keeper = read_pid(self.state(directory) / "keeper.pid")
        assert self.laptop.says(f"fusermount3 -u {directory}") == ""
        assert wait_for(lambda: not alive(keeper), DEADLINE_S)

    def has_inotify(self, directory):
        settings = self.laptop.says(
            f"aspen --state-dir {self.state(directory)} config --json host.option.inotify"
        )
        return json.loads(settings)["value"]

    @contextmanager
    def watching(self, directory, script=":"):
        """Yields a function that runs root's script in a new folder, and returns the events of its d/."""
        name = f"w{next(numbers)}"
        self.node.sh(f"umask 022; mkdir -p files/team/{name}/d; cd files/team/{name}; {script}")
        with self.laptop.start(f"exec python -c {shlex.quote(WATCHER)} {directory}/{name}") as process:

            def until(*wanted):
                print(json.dumps(wanted), file=process.stdin)
                answer = process.stdout.readline()
                assert answer.startswith("["), answer + process.stdout.read()
                return json.loads(answer)

            def change(script, *wanted):
                mark = f"d/mark{next(numbers)}"
                self.node.sh(f"set -e; umask 022; cd files/team/{name}; {script}; echo > {mark}")
                return until(*wanted, f"CLOSE_WRITE {mark}")

            change.name = name
            change.until = until
            until()
            change(":")
            yield change


@pytest.fixture(scope="module")
def shared():
    with Cluster(1, network=Loopback(1)) as cluster:
        cluster[1].base.chmod(0o755)
        with closing(Laptop(cluster[1].base)) as laptop:
            desk = Desk(cluster[1], laptop)
            desk.attach("team")
            desk.attach("plain", "plain")
            yield desk


@pytest.fixture
def desk(shared):
    shared.node.extend()
    return shared


@pytest.mark.parametrize("directory", ["team", "plain"])
def test_a_watcher_gets_the_changes_of_files_that_it_may_not_write_and_they_stay_as_they_are(desk, directory):
    with desk.watching(directory, "echo 1 | tee d/a d/b d/c; ln -s a d/link; mkdir d/sub") as change:
        assert "CREATE d/new" in change("echo 1 > d/new", "MODIFY d/new", "CLOSE_WRITE d/new")
        change("echo 2 > d/a; touch -d @1000 d/a", "MODIFY d/a", "CLOSE_WRITE d/a")
        change("touch -d @1000 d/b; chmod 444 d/b; chown -h 33 d/link", "ATTRIB d/b", "ATTRIB d/link")
        change("mv d/sub d/moved", "MOVED_FROM d/sub/", "MOVED_TO d/moved/")
        change("rm d/new", "DELETE d/new")
        change("for n in 1 2 3 4 5; do rm d/c; echo 3 > d/c; done; touch -d @1000 d/c", "CLOSE_WRITE d/c")
        facts = "stat -c '%n %u %a %Y' a b c; cat a c"
        expected = "a 0 644 1000\nb 0 444 1000\nc 0 644 1000\n2\n3\n"
        assert desk.node.sh(f"cd files/team/{change.name}/d; {facts}") == expected
        assert desk.laptop.says(f"cd {directory}/{change.name}/d; {facts}") == expected
        assert DENIED in desk.laptop.says(f"echo 4 > {directory}/{change.name}/d/a")


def test_an_event_for_a_mountpoint_does_not_touch_the_file_system_on_it(desk):
    def call_as_mounter(call):  # root itself cannot enter the mount
        user = (
            f"--reuid={LOCAL} --regid={LOCAL} --clear-groups --inh-caps=+sys_admin --ambient-caps=+sys_admin"
        )
        script = f"import ctypes; print(ctypes.CDLL(None).{call})"
        assert desk.laptop.says(f"setpriv {user} python -c {shlex.quote(script)}", uid=0) == "0\n"

    with desk.watching("team", f"install -d -o {ANN} d/inner") as change:
        inner = f"team/{change.name}/d/inner"
        call_as_mounter(f"mount(b'none', b'{inner}', b'tmpfs', 0, b'uid={LOCAL}')")
        desk.laptop.says(f"touch -d @1000 {inner}")
        change("chmod 750 d/inner")
        assert desk.laptop.says(f"stat -c %Y {inner}") == "1000\n"
        call_as_mounter(f"umount(b'{inner}')")


def test_a_watcher_by_login_outlasts_crashes_among_its_events_and_no_file_changes(desk):
    with desk.watching("team", f"chown {ANN} d") as change:
        for number in range(3):
            files = f"d/{number}-{{1..30}}"
            # The first event shows that the echo process is at work on the others.
            script = f"touch -d @1000 {files}; chown {ANN} {files}"
            desk.node.sh(f"cd files/team/{change.name}; bash -c '{script}'")
            change.until(f"CREATE d/{number}-1")
            desk.crash("team")
            change(f"echo 1 > d/after{number}", f"CLOSE_WRITE d/after{number}", f"CREATE d/{number}-30")
        times = desk.node.sh(f"stat -c %Y files/team/{change.name}/d/?-*").split()
        assert times == ["1000"] * 90


def test_a_mount_of_the_previous_release_gets_inotify_by_a_restart_and_can_go_back(desk):
    with closing(PREVIOUS()) as release:
        release.path.chmod(0o755)
        as_previous = f"PYTHONPATH={release.path}"
        desk.attach("older", before=as_previous)
        for _ in range(2):
            assert "is served by" in desk.laptop.says("aspen restart older")
            with desk.watching("older") as change:
                change("echo 1 > d/a", "CLOSE_WRITE d/a")
                assert "release 0.11.0 now" in desk.laptop.says(f"{as_previous} aspen restart older")
                assert desk.laptop.says(f"cat older/{change.name}/d/a") == "1\n"
        desk.unmount("older")


def test_inotify_stays_off_if_it_is_declined_or_the_mount_is_read_only(desk):
    for directory, options in ("declined", "noinotify"), ("reading", "ro"):
        desk.attach(directory, more=f"-o {options}")
        assert "is served by" in desk.laptop.says(f"aspen restart {directory}")
        assert not desk.has_inotify(directory)
        desk.unmount(directory)
    assert desk.has_inotify("team")


def test_a_bare_mountpoint_takes_no_file_and_can_be_removed(desk):
    says = desk.laptop.says
    again = desk.attach("bare").partition("to mount it again: ")[2].strip()
    desk.unmount("bare")
    assert DENIED in says("echo 1 > bare/lost")
    assert says(f"{again}; echo 1 > bare/saved") == ""
    pid = kill_with_keeper(desk.state("bare"))
    assert wait_for(lambda: not alive(pid), DEADLINE_S)
    assert DENIED in says("fusermount3 -uz bare; echo 1 > bare/lost")
    assert "fusermount3" in says(f"setpriv --no-new-privs {again}")  # it fails in the midst of mounting
    assert DENIED in says("echo 1 > bare/lost")
    assert says("rmdir bare; cat team/saved") == "1\n"

    says("mkdir used; echo 1 > used/local")
    desk.attach("used")
    desk.unmount("used")
    assert says("mv used/local .") == ""


def test_at_login_is_refused_without_a_users_systemd(desk):
    output = desk.laptop.says("aspen attach never --export team --at-login; ls -d never .config/systemd")
    assert "--at-login needs your user's systemd" in output
    assert output.count("No such file") == 2


def test_an_ended_login_is_named_as_the_cause_of_refusals_and_of_lost_locks(desk):
    status = f"aspen --state-dir {desk.state('team')} status"
    with desk.laptop.start("exec 3> team/locked; flock 3; echo; read") as holder:
        holder.stdout.readline()
        desk.node.aspen("identity", "sign-out", "ann")
        assert wait_for(lambda: "has expired or was revoked" in desk.laptop.says(status), DEADLINE_S)
        assert f"run `aspen login {desk.member.url}`" in desk.laptop.says(status)
        desk.node.sh(f"flock -w {DEADLINE_S} files/team/locked true")
        desk.log_in()
        assert wait_for(lambda: "the locks on 1 files" in desk.laptop.says(status), DEADLINE_S)
        assert f"your login at {desk.member.url} had ended" in desk.laptop.says(status)
