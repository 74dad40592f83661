"""With `-o inotify`, watchers get the changes that were not made through their own mount."""

import itertools
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from aspenfs.cli.mounts.remount import remount
from aspenfs.host.processes import echo
from tests.support.mount.calls import error
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.fleets import CLIENTS_MAX, MEMBERS_MAX, Fleet, exporting_cluster
from tests.support.mount.mounting import ROOT
from tests.support.mount.watching import Watcher, echo_pid
from tests.support.sizes import sized
from tests.support.waiting import wait_for

pytestmark = pytest.mark.needs("tracing")
SMALL_LOG = True
NOBODY = 65534
numbers = itertools.count()


@pytest.fixture(scope="module")
def nodes():
    """The second node has the option. The others are a majority without it."""
    with exporting_cluster(3) as cluster:
        cluster[2].restart("-o", "inotify")
        yield cluster


@pytest.fixture(scope="module")
def client(nodes):
    """A client with the option, of a member without it."""
    make_export(nodes[1], "watched", "files", "kv", "secrets/secret/app")
    with closing(ClientHost(MEMBERS_MAX + CLIENTS_MAX, nodes.network, "inotify")) as host:
        yield host.attach(add_client(nodes[1], "watched", "watcher", nodes[3]))


@pytest.fixture(params=["member", "client"])
def here(request, nodes):
    host = nodes[2] if request.param == "member" else request.getfixturevalue("client")
    nodes.extend()
    host.extend()
    return host


class Folder:
    """A new directory, in which a user on the host `here` watches d/ while the first node changes it."""

    def __init__(self, nodes, tree, script=":", here=None):
        self.there, self.here, self.path = nodes[1], here or nodes[2], f"{tree}/t{next(numbers)}"
        self.there.sh(f"umask 022; mkdir -p {self.path}/d; cd {self.path}; {script}")
        self.top = self.here.mountpoint / self.path
        self.watcher = Watcher(self.top, "d", uid=NOBODY)

    def settle(self):
        """Drops the events of changes from just before the watch."""
        self.change(":")
        self.change(":")

    def change(self, script, *wanted):
        """Runs a script, and returns its events. It waits for `wanted`, and for those of a later file."""
        mark = f"d/mark{next(numbers)}"
        self.there.sh(f"set -e; umask 022; cd {self.path}; {script}; echo > {mark}")
        return [one for one in self.watcher.until(*wanted, f"CLOSE_WRITE {mark}") if "/mark" not in one]


@pytest.fixture(params=["kv", "files"])
def folder(request, nodes, here):
    made = Folder(nodes, request.param, "echo old > d/a; mkdir d/sub other; echo 1 > d/sub/b", here)
    with made.watcher:
        made.settle()
        yield made
    assert "Traceback" not in made.here.new_log()


def test_a_directory_reports_new_changed_renamed_and_removed_names(folder):
    for script, *wanted in [
        ("echo 1 > d/new", "CREATE d/new", "MODIFY d/new", "CLOSE_WRITE d/new"),
        ("echo new > d/a", "MODIFY d/a", "CLOSE_WRITE d/a"),
        ("chmod 755 d/a", "ATTRIB d/a"),
        ("echo more >> d/a", "MODIFY d/a", "CLOSE_WRITE d/a"),
        ("mv d/new d/a", "MOVED_FROM d/new", "MOVED_TO d/a"),
        ("mv d/a other/a", "MOVED_FROM d/a"),
        ("mv other/a d/c", "MOVED_TO d/c"),
        ("ln -s c d/link", "CREATE d/link"),
        ("rm d/c", "DELETE d/c"),
        ("mkdir d/e", "CREATE d/e/"),
        ("rmdir d/e", "DELETE d/e/"),
    ]:
        folder.change(script, *wanted)
    assert not [one for one in folder.change("echo 2 > d/sub/c") if "sub" in one]
    assert sorted(name for name in os.listdir(folder.top / "d") if "mark" not in name) == ["link", "sub"]


def test_a_file_and_a_directory_report_their_own_changes_and_their_end(folder):
    folder.watcher.add("d/sub/b")
    folder.change("echo longer > d/sub/b", "MODIFY [d/sub/b]", "CLOSE_WRITE [d/sub/b]")
    assert (folder.top / "d/sub/b").read_text() == "longer\n"
    folder.watcher.add("d/sub", "other")
    folder.change("chmod 775 other", "ATTRIB [other]")
    folder.change("rm -r d/sub", "DELETE d/sub/b", "DELETE_SELF [d/sub/b]", "DELETE_SELF [d/sub]")
    folder.change("mkdir d/sub", "CREATE d/sub/")
    (folder.top / "d/sub/again").write_text("it is usable")
    if folder.path.startswith("files"):
        folder.change("mv other d/moved", "MOVE_SELF [other]", "MOVED_TO d/moved/")
        folder.change("ln d/a d/moved/twin; echo 1 > d/a", "CLOSE_WRITE other/twin")
    else:
        folder.change("mv other d/moved", "MOVE_SELF [other]", "CREATE d/moved/")
        folder.change("echo 1 > d/moved/later", "CLOSE_WRITE other/later")


def test_the_removal_of_a_directory_does_not_overtake_that_of_its_files(folder):
    names = [f"d/sub/{number}" for number in range(30)]
    folder.watcher.add("d/sub")
    folder.change(f"touch {' '.join(names)}", *(f"CLOSE_WRITE {name}" for name in names))
    folder.change("rm -r d/sub", "DELETE_SELF [d/sub]", *(f"DELETE {name}" for name in names))


def test_close_write_waits_for_the_writer(folder):
    with open(folder.there.mountpoint / folder.path / "d/a", "wb", buffering=0) as file:
        file.write(b"one half")
        os.fsync(file.fileno())
        assert "CLOSE_WRITE d/a" not in folder.change(":", "MODIFY d/a") + folder.change(":")
    folder.watcher.until("CLOSE_WRITE d/a")


def test_a_local_change_is_reported_once_and_its_file_is_followed(folder):
    (folder.top / "d/local").write_text("1")
    events = folder.change(":", "CLOSE_WRITE d/local")
    assert (events.count("CREATE d/local"), events.count("CLOSE_WRITE d/local")) == (1, 1)
    folder.change("echo 2 > d/local", "CLOSE_WRITE d/local")


def test_a_watched_directory_outlasts_its_last_key_until_it_is_removed(nodes, here):
    name, there = f"t{next(numbers)}", nodes[1]
    top, web = here.mountpoint / "kv", f"{name}/services/web"

    def come_and_go(key):
        there.aspen("kv", "put", f"{web}/{key}", "1")
        events = watcher.until(f"CLOSE_WRITE {web}/{key}")
        there.aspen("kv", "delete", f"{web}/{key}")
        return events + watcher.until(f"DELETE {web}/{key}")

    there.aspen("kv", "put", f"{web}/a", "1")
    here.catch_up()
    with Watcher(top, web, uid=NOBODY) as watcher:
        there.aspen("kv", "delete", f"{web}/a")
        watcher.until(f"DELETE {web}/a")
        assert (os.listdir(top / name), os.listdir(top / web)) == (["services"], [])
        assert not (there.mountpoint / "kv" / name).exists()
        assert "DELETE_SELF" not in str(come_and_go("b"))
        if sized(0, long=1):
            (here if here is nodes[2] else nodes[3]).restart()
            assert wait_for((top / web).exists)
            assert "DELETE_SELF" not in str(come_and_go("c"))
        assert error(os.rmdir, (top / web).parent) == "ENOTEMPTY"
        (top / web).rmdir()
        watcher.until(f"DELETE_SELF [{web}]")
    there.aspen("kv", "put", f"{name}/unwatched/a", "1")
    here.catch_up()
    with Watcher(top, f"{name}/unwatched") as watcher:
        there.aspen("kv", "delete", f"{name}/unwatched/a")
        watcher.until(f"DELETE {name}/unwatched/a")
    there.aspen("kv", "put", f"{name}/other", "1")
    assert wait_for(lambda: sorted(os.listdir(top / name)) == ["other", "services"])


def test_a_mount_on_a_new_directory_stays(nodes):
    folder = Folder(nodes, "files")
    with folder.watcher, ExitStack() as stack:
        folder.settle()
        os.kill(pid := echo_pid(folder.here), signal.SIGSTOP)
        try:
            folder.there.sh(f"mkdir {folder.path}/d/new")
            folder.here.catch_up()
            subprocess.run(["mount", "-t", "tmpfs", "none", folder.top / "d/new"], check=True)
            stack.callback(subprocess.run, ["umount", folder.top / "d/new"])
        finally:
            os.kill(pid, signal.SIGCONT)
        folder.change(":")
        assert os.path.ismount(folder.top / "d/new")


def test_a_member_reports_the_changes_of_its_client(nodes):
    with Fleet(nodes, "c2") as fleet:
        for tree in ("kv", "files"):
            folder = Folder(nodes, tree, "echo 1 > d/a")
            with folder.watcher as watcher:
                folder.change(":")
                fleet[1].sh(f"cd {folder.path}; echo 2 > d/a; rm d/mark*; mkdir d/e")
                watcher.until("CLOSE_WRITE d/a", "CREATE d/e/")


def test_each_user_gets_the_events_of_a_secret_and_of_the_files_derived_from_it(nodes):
    there, top = nodes[1], nodes[2].mountpoint / "secrets"
    there.sh("""cd secrets/secret; mkdir app; printf '{"A": "1"}' > app/db""")
    there.aspen("secrets", "allow", "nobody", "secret/app/")
    there.aspen("secrets", "put", "secret/app/db", "A=2")
    files = "secret/app/db", "secret/app/db.d/A", ".env/secret/app/db"
    with Watcher(top, "secret/app", *files, uid=NOBODY) as user, Watcher(top, "secret/app", *files) as root:
        there.aspen("secrets", "put", "secret/app/db", "A=3")
        for watcher in (user, root):
            watcher.until("CLOSE_WRITE secret/app/db", *(f"CLOSE_WRITE [{file}]" for file in files))
        (top / "secret/app/local").write_text("1")
        user.until("CREATE secret/app/local", "CLOSE_WRITE secret/app/local")
        there.sh("rm secrets/secret/app/db")
        for watcher in (user, root):
            watcher.until("DELETE secret/app/db", *(f"DELETE_SELF [{file}]" for file in files))


def test_a_client_reports_a_secret_and_the_files_derived_from_it(nodes, client):
    there, top = nodes[1], client.mountpoint / "secrets"
    there.aspen("secrets", "put", "secret/app/web", "A=1")
    files = "secret/app/web", "secret/app/web.d/A", ".env/secret/app/web"
    with Watcher(top, "secret", "secret/app", *files) as watcher:
        there.aspen("secrets", "put", "secret/app/web", "A=2")
        watcher.until("CLOSE_WRITE secret/app/web", *(f"CLOSE_WRITE [{file}]" for file in files))
        assert client.sh(". secrets/.env/secret/app/web; printf $A") == "2"
        there.sh("cd secrets/secret; echo 1 > outside; echo 1 > app/new; rm app/web")
        wanted = "CREATE secret/app/new", *(f"DELETE_SELF [{file}]" for file in files)
        assert "outside" not in str(watcher.until(*wanted))


def test_a_client_reports_what_has_changed_while_its_member_was_away(nodes, client):
    folder = Folder(nodes, "kv", "echo 1 | tee d/a d/b d/same", client)
    with folder.watcher:
        folder.settle()
        os.kill(nodes[3].pid, signal.SIGSTOP)
        try:
            nodes[1].sh(f"cd {folder.path}/d; echo 2 > a; rm b; echo 3 > c")
        finally:
            nodes[3].crash()
        open_secrets(nodes)
        assert "MODIFY d/same" not in folder.change(":", "CLOSE_WRITE d/a", "DELETE d/b", "CREATE d/c")


def test_changes_during_a_takeover_are_reported(nodes, here):
    keys, files = (Folder(nodes, tree, "echo 1 | tee d/a d/b d/same", here) for tree in ("kv", "files"))
    with keys.watcher, files.watcher:
        for folder in (keys, files):
            folder.settle()
        os.kill(here.pid, signal.SIGSTOP)
        try:
            for folder in (keys, files):
                nodes[1].sh(f"cd {folder.path}/d; echo 2 > a; rm b; echo 3 > c")
        finally:
            here.crash()
        for folder in (keys, files):
            assert "MODIFY d/same" not in folder.change(":", "CLOSE_WRITE d/a", "DELETE d/b", "CREATE d/c")


def test_a_daemon_without_the_option_changes_nothing_for_an_echo_process(nodes):
    (key := nodes[1].mountpoint / "kv/kept").write_text("1")
    script = f"import os; os.setegid({echo.GID}); os.unlink('{key}')"
    assert b"Errno 12" in subprocess.run([sys.executable, "-Sc", script], capture_output=True).stderr
    assert key.read_text() == "1"


def test_a_single_node_reports_commands_stores_nothing_for_it_and_unmounts():
    with Cluster(1, options="inotify") as cluster, Watcher(cluster.start()[1].mountpoint, "kv") as watcher:
        node = cluster[1]
        node.aspen("kv", "put", "a", "1")
        watcher.until("CREATE kv/a", "CLOSE_WRITE kv/a")
        assert os.getxattr(node.mountpoint / "kv/a", "user.aspen.version") == b"1"
        os.kill(echo_pid(node), signal.SIGKILL)
        node.aspen("kv", "put", "implicit/b", "1")
        watcher.until("CREATE kv/implicit/")
        subprocess.run(["umount", node.mountpoint], check=True)
        assert wait_for(node.has_ended)


def test_events_wait_while_the_mount_is_remounted_read_only():
    with Cluster(1, options="inotify") as cluster, Watcher(cluster.start()[1].mountpoint, "kv") as watcher:
        node = cluster[1]
        remount(str(node.mountpoint), ["remount,ro"])
        node.aspen("kv", "put", "a", "1")
        assert wait_for(lambda: "events are delayed" in str(node.status()["warnings"]))
        remount(str(node.mountpoint), ["remount,rw"])
        watcher.until("CREATE kv/a", "CLOSE_WRITE kv/a")


IN_USER_NAMESPACE = """
from contextlib import closing
from tests.support.mount.mounting import Mount
from tests.support.mount.watching import Watcher

with closing(Mount("inotify")) as mount, Watcher(mount.start().mountpoint, "kv", uid=65534) as watcher:
    mount.aspen("kv", "put", "a", "1")
    watcher.until("CREATE kv/a", "CLOSE_WRITE kv/a")
    mount.crash()
    mount.aspen("kv", "delete", "a")
    watcher.until("DELETE kv/a")
"""


def test_it_works_in_a_user_namespace_with_65536_groups():
    """As under LXC. The second program gets the capabilities, once the ids are mapped."""
    command = ["unshare", "--user", "--mount", "sh", "-c", 'echo; read x; exec "$@"', "sh", sys.executable]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([*command, "-c", IN_USER_NAMESPACE], cwd=ROOT, **pipes) as container:
        container.stdout.readline()
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{container.pid}/{name}").write_text("0 0 65536")
        container.communicate(b"\n")
    assert container.returncode == 0
