"""What a client cannot store is kept for its owner, and the manual's commands put it back."""

import os
import re
import subprocess
from contextlib import closing

import pytest

from aspenfs.daemon.mount.unsaved_folder import folder_of
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.jobs import OUTPUT, Jobs, cause_of, kept_on
from tests.support.mount.mounting import ROOT
from tests.support.mount.networks import usable_network
from tests.support.waiting import DEADLINE_S, wait_for

SMALL_LOG = True
pytestmark = pytest.mark.mount

ANN, BOB = 61001, 61002
REST = OUTPUT.removeprefix("0\n")
# Each line's program ignores errors. The second write to `report` crosses the end of a page.
JOB = """exec 3>>ledger 4>report 5>whole 6>../../kv/app/key; echo head >&4; sync report whole; echo; read
python3 -c 'print("entry")' >&3
node -e 'console.log("x".repeat(5000)); console.log("tail")' >&4
echo whole >&5; echo value >&6
mv input output || echo refused
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, network=usable_network(2)) as cluster:
        open_secrets(cluster.start())
        make_export(cluster[1])
        yield cluster


@pytest.fixture
def member(cluster):
    yield cluster[1]
    cluster.mend()


@pytest.fixture
def host(member, request):
    with closing(ClientHost(2, member.network)) as host:
        yield host.attach(add_client(member, "all", f"c{abs(hash(request.node.name))}"))


def cut_off(host):
    host.network.cut(1, 2)
    host.network.cut(2, 1)


def as_user(uid):
    return {"user": uid, "group": uid, "extra_groups": (), "env": {"PATH": "/usr/local/bin:/usr/bin:/bin"}}


def put_back(kept, mountpoint):
    """Runs the manual's command for a kept file."""
    target, _, ending = kept.name.partition("Z-")[2].replace("%2F", "/").rpartition(".")
    commands = dict(
        re.findall(r"(?m)^\| `\.([\w-]+)` \|.*\| `(.*)` \|$", (ROOT / "docs/files.md").read_text())
    )
    variables = {"KEPT": kept, "TARGET": mountpoint / target, "N": ending.removeprefix("from-")}
    command = commands.get(ending, commands["from-N"])
    subprocess.run(["sh", "-ec", command], env=os.environ | variables, check=True, capture_output=True)


def test_a_job_that_has_lost_its_lock_changes_nothing_and_its_user_gets_the_bytes(member, host):
    host.sh("umask 0; mkdir files/app kv/app; cd files/app; touch lock input; echo old > ../../kv/app/key")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    folder = host.mountpoint / "files/app"
    command = ["flock", "lock", "bash", "-c", JOB]
    job = subprocess.Popen(command, cwd=folder, start_new_session=True, **pipes, **as_user(ANN))
    host.left.append(job)
    assert job.stdout.readline() == b"\n"
    member.aspen("client", "evict", host.client()["name"])
    assert wait_for(
        lambda: f"process {job.pid} has lost its lock on files/app/lock" in cause_of(host, "lock_lost")
    )
    subprocess.run("echo on > unrelated", shell=True, cwd=folder, check=True, **as_user(ANN))
    assert job.communicate(b"\n", timeout=DEADLINE_S)[0] == b"refused\n"
    assert member.sh("cd files/app; cat ledger report whole unrelated ../../kv/app/key") == "head\non\nold\n"

    named = "files/app/ledger, files/app/report, files/app/whole, kv/app/key"
    assert wait_for(lambda: cause_of(host, "writes_lost").endswith(named) and len(kept_on(host)) == 4)
    host.restart()
    assert cause_of(host, "writes_lost").endswith(named)
    find = ["find", folder_of(host.state), "-type", "f"]
    assert not subprocess.run(find, capture_output=True, check=False, **as_user(BOB)).stdout
    kept_files = sorted(folder_of(host.state).glob(f"{ANN}/*"))
    assert b"entry" in subprocess.check_output(["cat", *kept_files], **as_user(ANN))

    for kept in kept_files:
        put_back(kept, host.mountpoint)
    expected = f"entry\nhead\n{'x' * 5000}\ntail\nwhole\nvalue\n"
    assert member.sh("cd files/app; cat ledger report whole ../../kv/app/key") == expected
    subprocess.run(["rm", *kept_files], check=True, **as_user(ANN))
    assert wait_for(lambda: not cause_of(host, "writes_lost"))


def test_a_job_that_has_daemonized_is_stopped_by_the_loss_of_its_lock(member, host):
    host.sh("umask 0; mkdir files/service; cd files/service; touch lock; echo new > state")
    folder = host.mountpoint / "files/service"
    script = "echo $$; read _; echo old > state || echo refused"
    command = ["flock", "lock", "setsid", "--fork", "sh", "-c", script]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen(command, cwd=folder, start_new_session=True, **pipes, **as_user(ANN)) as starter:
        pid = int(starter.stdout.readline())
        os.waitid(os.P_PID, starter.pid, os.WEXITED | os.WNOWAIT)  # it stays a zombie
        member.aspen("client", "evict", host.client()["name"])
        assert wait_for(lambda: f"process {pid} has lost its lock" in cause_of(host, "lock_lost"))
        assert starter.communicate(b"\n", timeout=DEADLINE_S)[0] == b"refused\n"
    assert member.sh("cat files/service/state") == "new\n"


# It changes each file once before the loss of its lock, and then writes "NEW" at the start of each.
EDITS = """import fcntl, os, sys
fcntl.flock(os.open("files/edits/lock", os.O_RDWR | os.O_CREAT), fcntl.LOCK_EX)
def prepare(tree):
    def opened(name, flags=0):
        return os.open(f"{tree}/edits/{name}", os.O_RDWR | flags)
    os.ftruncate(emptied := opened("emptied"), 0)
    os.write(header := opened("header", os.O_TRUNC), b"... body")
    os.fsync(header)
    shared = opened("shared", os.O_TRUNC)
    os.fsync(shared)
    os.write(other := opened("shared"), b"... other")
    os.close(other)
    return [opened("in_place"), opened("in_place"), opened("truncated", os.O_TRUNC), emptied, header, shared]
files = prepare("files") + prepare("kv")
print(flush=True)
input()
for file in files:
    try:
        os.pwrite(file, b"NEW", 0)
    except OSError:
        continue
    sys.exit("a write has passed")
"""


def test_a_kept_file_replaces_its_target_only_if_its_program_did(member, host):
    expected = {
        "emptied": ("whole", "NEW"),
        "header": ("from-0", "NEW body"),
        "in_place": ("from-0", "NEW content"),
        "shared": ("from-0", "NEW other"),
        "truncated": ("whole", "NEW"),
    }
    targets = {f"{tree}/edits/{name}": expected[name] for tree in ("files", "kv") for name in expected}
    host.sh(f"mkdir files/edits kv/edits; printf 'old content' | tee {' '.join(targets)}")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    job = subprocess.Popen(["python3", "-c", EDITS], cwd=host.mountpoint, start_new_session=True, **pipes)
    host.left.append(job)
    assert job.stdout.readline() == b"\n"
    member.aspen("client", "evict", host.client()["name"])
    assert wait_for(lambda: cause_of(host, "lock_lost"))
    job.communicate(b"\n", timeout=DEADLINE_S)
    assert job.returncode == 0
    assert wait_for(lambda: cause_of(host, "writes_lost").endswith(", ".join(targets)))
    assert wait_for(lambda: "".join(kept_on(host).values()) == "NEW" * 12)
    for kept in sorted(folder_of(host.state).glob("*/*")):
        put_back(kept, host.mountpoint)
    assert {path: member.sh(f"cat {path}") for path in targets} == {
        path: content for path, (_, content) in targets.items()
    }
    assert kept_on(host).keys() == {f"{path}.{ending}" for path, (ending, _) in targets.items()}


def test_only_the_lines_of_a_log_that_was_rotated_away_in_the_outage_are_kept(member, host):
    jobs = Jobs(
        host, dict.fromkeys(["files/rotated.log", "files/stays.log", "files/temporary"], "slow_shell")
    )
    host.sh("rm files/temporary")
    host.aspen("sync")
    cut_off(host)
    jobs.go_on()
    assert wait_for(lambda: len(kept_on(host)) == 3)
    assert not cause_of(host, "writes_lost")
    member.sh("cd files; mv rotated.log rotated.1; gzip rotated.1")
    host.network.mend()
    assert wait_for(lambda: len(jobs.ended()) == 3)
    assert wait_for(lambda: cause_of(host, "writes_lost").endswith(": files/rotated.log"))
    assert wait_for(lambda: kept_on(host) == {"files/rotated.log.append": REST})
    assert member.sh("cat files/stays.log") == OUTPUT


def test_a_crash_keeps_the_bytes_of_appends_and_raises_no_warning_for_a_key_that_is_stored(member, host):
    jobs = Jobs(host, dict.fromkeys(["files/crashed.log", "kv/crashed", "kv/crashed.log"], "one_write"))
    assert wait_for(lambda: member.sh("cat files/crashed.log") == "0\n")
    host.aspen("sync")
    cut_off(host)
    jobs.go_on()
    assert wait_for(lambda: len(list(folder_of(host.state).glob("*/*"))) == 3)
    host.crash()
    host.network.mend()
    assert wait_for(lambda: len(jobs.ended()) == 3)
    assert member.sh("cat kv/crashed files/crashed.log") == OUTPUT + "0\n"
    assert cause_of(host, "writes_lost").endswith(": files/crashed.log, kv/crashed.log")
    assert wait_for(lambda: len(list(folder_of(host.state).glob("*/*"))) == 2)
    assert kept_on(host) == {"files/crashed.log.append": REST, "kv/crashed.log.append": REST}


def test_a_crash_right_after_a_sync_fails_no_writer(member, host):
    with open(host.mountpoint / "files/synced.log", "ab", buffering=0) as log:
        for line in b"1\n", b"2\n":
            log.write(line)
        host.call("sync")
        host.crash()
        log.write(b"3\n")
    assert member.sh("cat files/synced.log") == "1\n2\n3\n"


# Like Python at its exit, it repeats a failed write after it has closed the file of its lock.
REPEATS = """import contextlib, fcntl, os
log = os.open("files/repeated.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_DSYNC)
def append(attempts):
    for _ in range(attempts):
        with contextlib.suppress(OSError):
            os.write(log, b"late")
with open("files/repeated.lock", "a") as lock:
    fcntl.lockf(lock, fcntl.LOCK_EX)
    input("\\n")
    append(2)
    input()
append(3)
"""


def test_an_append_that_a_crash_has_failed_is_not_repeated_after_the_loss_of_its_lock(member, host):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    job = subprocess.Popen(["python3", "-c", REPEATS], cwd=host.mountpoint, start_new_session=True, **pipes)
    host.left.append(job)
    assert job.stdout.readline() == b"\n"
    name = host.client()["name"]
    cut_off(host)
    job.stdin.write(b"\n")
    assert wait_for(lambda: kept_on(host) == {"files/repeated.log.append": "late"})
    host.crash()
    member.aspen("client", "evict", name)
    host.network.mend()
    assert wait_for(lambda: cause_of(host, "lock_lost"))
    job.communicate(b"\n", timeout=DEADLINE_S)
    assert job.returncode == 0
    assert member.sh("cat files/repeated.log") == ""
