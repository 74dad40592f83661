"""Real editors save a secret on a member and on a client, and leave its password under no other name."""

import itertools
import os
import re
import subprocess
from contextlib import suppress

import pytest

from tests.support.mount.fleets import Fleet, exporting_cluster
from tests.support.mount.mounting import BIN
from tests.support.mount.users import aspen_as
from tests.support.waiting import DEADLINE_S

SMALL_LOG = True
BOB = 4302
OLD = '{"host": "db1", "password": "hunter2"}\n'
# Each replaces "db1" with $NEW. Vim and Emacs also write their swap files.
EDITORS = {
    "vim": """vim -u NONE -N -i NONE -e --cmd 'set backupskip= backupdir=. directory=.' \\
        -c "s/\\"db1\\"/$NEW/" -c preserve -c w -c 'q!' db < /dev/null""",
    "emacs": """emacs -Q --batch db --eval '(progn (setq make-backup-files t backup-inhibited nil)
        (auto-save-mode 1) (search-forward "\\"db1\\"") (replace-match (getenv "NEW")) (do-auto-save t)
        (save-buffer))'""",
    "sed": 'sed -i.bak "s/\\"db1\\"/$NEW/" db',
    "install": 'sed "s/\\"db1\\"/$NEW/" db | (text=$(cat); echo "$text" | install -m 600 /dev/stdin db)',
}
_numbers = itertools.count()


def sh(directory, script, uid=0, **variables):
    ids = {"user": uid, "group": uid, "extra_groups": []}
    command = ["bash", "-c", f"cd {directory} || exit; {script}"]
    environment = os.environ | variables
    done = subprocess.run(
        command,
        cwd="/",
        env=environment,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
        **ids,
    )
    return done.stdout


def edit_in_nano(directory, new):
    """Types the keys that replace, save and leave. A last N drops an edit that was not saved."""
    screen, terminal = os.openpty()
    command = ["timeout", "--foreground", str(DEADLINE_S), "nano", "-I", "--locking", f"{directory}/db"]
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
    environment = os.environ | {"TERM": "vt100"}
    with (
        open(screen, "r+b", 0) as user,
        subprocess.Popen(command, env=environment, start_new_session=True, **streams) as nano,
    ):
        os.close(terminal)
        shown = b""
        while b"hunter2" not in shown:
            shown += user.read(4096)
        user.write(f'\x1c"db1"\r{new}\ra\x13\x18n'.encode())
        with suppress(OSError):  # the terminal has closed
            while user.read(4096):
                pass
    assert nano.returncode == 0


@pytest.fixture(scope="module")
def shared_hosts():
    with exporting_cluster(1) as cluster, Fleet(cluster, "m1 c1") as fleet:
        yield fleet


@pytest.fixture
def hosts(shared_hosts):
    shared_hosts.extend()
    yield shared_hosts
    assert not [log for host in shared_hosts if "Traceback" in (log := host.new_log())]
    shared_hosts.rest()


@pytest.fixture
def member(hosts):
    return hosts[1]


@pytest.fixture
def name():
    return f"app{next(_numbers)}"


@pytest.fixture(params=[1, 2], ids=["member", "client"])
def folder(request, hosts, name):
    """A folder with the secret db, as a member or a client shows it."""
    path = hosts[request.param].mountpoint / "secrets/secret" / name
    path.mkdir()
    (path / "db").write_text(OLD)
    return path


def readable_by_new_writer(member, name):
    """Shares a folder with Bob, who undeletes all he can. Returns the files that give him the password."""
    top = member.mountpoint / "secrets"
    member.aspen("secrets", "allow", str(BOB), f"secret/{name}/", "--write")
    for secret in sh(top, f"ls -A .versions/secret/{name}", BOB).split():
        undelete = [*aspen_as(BOB), "secrets", "undelete", f"secret/{name}/{secret}"]
        subprocess.run(undelete, env=os.environ | member.environment, capture_output=True, check=False)
    return sh(top, f"grep -rlas hunter2 secret/{name} .versions/secret/{name}", BOB).split()


@pytest.mark.parametrize("end", ["erased", "moved"])
@pytest.mark.parametrize("has_slip", [False, True], ids=["valid", "slip"])
@pytest.mark.parametrize("editor", [*EDITORS, "nano"])
def test_a_save_never_removes_a_secret_or_keeps_its_password_after_its_end(
    member, name, folder, editor, has_slip, end
):
    new = '"db2",' if has_slip else '"db2"'
    member.new_log()
    if editor == "nano":
        edit_in_nano(folder, new)
    else:
        sh(folder, EDITORS[editor], NEW=new)
    is_refused = has_slip and editor != "install"  # which removes the secret first
    assert (folder / "db").read_text() == (OLD if is_refused else OLD.replace('"db1"', new))
    assert ("WARNING" in member.new_log()) == has_slip

    if end == "erased":
        member.aspen("secrets", "rm", "--all", f"secret/{name}/db")
    else:
        (folder / "db").rename(folder.with_name(f"{name}-moved"))
    sh(folder, "rm -f db~ db.bak '#db#'")
    assert os.listdir(member.mountpoint / "secrets/secret" / name) == []
    assert readable_by_new_writer(member, name) == []


def test_a_new_writer_does_find_the_password_of_a_secret_that_was_only_removed(member, name, folder):
    (folder / "db").unlink()
    assert f"secret/{name}/db" in readable_by_new_writer(member, name)


@pytest.mark.parametrize("command", ["rm --all", "destroy -v 1"])
def test_erasing_a_secret_names_its_live_copies(member, name, command):
    folder = member.mountpoint / "secrets/secret" / name
    folder.mkdir()
    sh(folder, "echo x | tee db db.old .db.old.swp db.bak db2 other.bak; rm db.bak")
    said = sh(folder, f"{BIN}/aspen secrets {command} secret/{name}/db 2>&1", **member.environment)
    assert re.findall(rf"aspen secrets rm --all secret/{name}/(.*)", said) == [".db.old.swp", "db.old"]
    assert (folder / "db.old").read_text() == "x\n"


def test_mv_takes_custom_metadata_along_and_does_not_copy_its_folder(member, name, folder):
    member.aspen(
        "secrets", "write", f"secret/metadata/{name}/db", "-", stdin=b'{"custom_metadata": {"a": "b"}}'
    )
    assert "Operation not permitted" in sh(folder, f"mv db db2; mv ../{name} ../{name}-new 2>&1")
    assert '"a": "b"' in (member.mountpoint / f"secrets/.metadata/secret/{name}/db2").read_text()
    assert not folder.with_name(f"{name}-new").exists()
    assert f"secret/{name}/db2 would lose" in member.new_log()


def test_a_chown_logs_the_grant_that_lets_the_new_owner_read(member, name):
    top = member.mountpoint / "secrets/secret"
    install = f"echo hunter2 | install -o {BOB} -m 400 /dev/stdin {name}"
    sh(top, install)
    (allow,) = re.findall(r"WARNING.* ignored the new owner .* run: aspen (.*)", member.new_log())
    member.aspen(*allow.split())
    assert sh(top, f"cat {name}", BOB) == "hunter2\n"
    sh(top, install)
    assert "WARNING" not in member.new_log()
