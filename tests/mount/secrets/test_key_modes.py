"""The modes that keys get in kv/ when commands write them, or programs through secrets/keys/."""

import itertools
import os
import subprocess

import pytest

from aspenfs.client.connection import ControlClient
from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.users import aspen_as
from tests.support.waiting import DEADLINE_S
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = pytest.mark.mount
ANN, BOB = 4301, 4302
VIM = "vim -N -u NONE -i NONE -es -c 'set backupskip= backupcopy=no' -c s/one/two/ -c wq"
_numbers = itertools.count()


@pytest.fixture(scope="module")
def member():
    with Cluster(1, network=Loopback(1), options="acl") as cluster:
        open_secrets(cluster.start())
        for uid in (ANN, BOB):
            cluster[1].aspen("secrets", "allow", str(uid), "keys/team/", "--write")
        yield cluster[1]


class Folder:
    """A new folder of secrets/keys/. Scripts run in it, and find the same folder of kv/ as $KV."""

    def __init__(self, member):
        self.name = f"team/{next(_numbers)}"
        self.keys = member.mountpoint / "secrets/keys" / self.name
        self.kv = member.mountpoint / "kv" / self.name
        self.keys.mkdir(parents=True)

    def sh(self, script, uid=0):
        command = ["bash", "-ec", f"umask 22; cd {self.keys}; KV={self.kv}; {script}"]
        ids = {"user": uid, "group": uid, "extra_groups": []}
        done = subprocess.run(command, cwd="/", capture_output=True, text=True, timeout=DEADLINE_S, **ids)
        return (done.stdout + done.stderr).split()


@pytest.fixture
def folder(member):
    member.extend()
    return Folder(member)


@pytest.mark.parametrize("mode", ["600", "644"])
@pytest.mark.parametrize("program", ["cp", "cp -p", "mv", "rsync -a", "install -m $MODE"])
def test_a_copy_has_the_mode_of_its_file(folder, tmp_path, program, mode):
    file = tmp_path / "file"
    script = f"MODE={mode}; echo one > {file}; chmod $MODE {file}; {program} {file} a"
    assert folder.sh(f"{script}; stat -c %a a $KV/a; cat $KV/a") == [mode, mode, "one"]
    assert (folder.sh("cat $KV/a", BOB) == ["one"]) == (mode == "644")


@pytest.mark.parametrize("editor", ["sed -i s/one/two/", "sed -i.bak s/one/two/", VIM])
def test_an_edit_keeps_the_mode(member, folder, editor):
    member.call("kv.txn", then=[{"op": "put", "key": f"{folder.name}/public".encode(), "value": b"one\n"}])
    assert not folder.sh("umask 77; echo one > private")
    assert not folder.sh(f"{editor} public; {editor} private", ANN)
    assert folder.sh("cd $KV; stat -c %a public private; cat public private") == ["644", "600", "two", "two"]


def test_the_mode_goes_with_a_rename_and_a_link(folder):
    script = "umask 77; echo one > a; mv a b; ln b c; (mv d e; echo two) > d; stat -c %a:%u $KV/{b,c,e}"
    assert folder.sh(script, ANN) == ["600:0"] * 3


def test_only_the_creator_changes_the_mode_and_lets_nobody_write(folder):
    assert not folder.sh("echo one > a; chmod 600 a", ANN)
    assert not folder.sh("umask 77; echo one > $KV/older")
    script = "chmod 666 a older; stat -c %a $KV/{a,older}"
    assert folder.sh(script, BOB) == ["600", "600"]
    assert folder.sh(script, ANN) == ["644", "600"]


def test_a_rename_can_close_a_key_of_its_creator_and_opens_none(folder):
    script = "echo two > new; mv new own; stat -c %a $KV/own"
    assert folder.sh(f"echo one > own; umask 77; {script}") == folder.sh(script) == ["600"]


@pytest.mark.parametrize("script", ["chmod 600 a", "cp -p private a", "mv private a", "chmod 700 ."])
def test_closing_what_somebody_else_has_made_fails_and_publishes_nothing(folder, script):
    assert not folder.sh("echo one > a", BOB)
    assert "permitted" in folder.sh(f"(umask 77; echo two > private); {script}", ANN)
    assert folder.sh("cat $KV/a", BOB) == ["one"]


@pytest.mark.parametrize("making", ["mkdir -m 700 d", "mkdir d; chmod go= d", "(umask 77; mkdir d)"])
def test_a_private_directory_is_private_in_kv_until_its_creator_opens_or_removes_it(folder, making):
    assert not folder.sh(f"{making}; echo one > d/a", ANN)
    assert "denied" in folder.sh("chmod 755 d; cat $KV/d/a", BOB)
    assert folder.sh("chmod 755 d; cat $KV/d/a", ANN) == ["one"]
    assert folder.sh("echo > other; rm -r d; ls $KV", ANN) == ["other"]


@pytest.mark.parametrize("mode", ["700", "755"])
@pytest.mark.parametrize("program", ["cp -a", "rsync -a"])
def test_a_copy_has_the_mode_of_its_directory(folder, tmp_path, program, mode):
    script = f"mkdir -m {mode} {tmp_path}/d; echo one > {tmp_path}/d/a; {program} {tmp_path}/d .; cp -a d e"
    assert folder.sh(f"{script}; stat -c %a $KV/d $KV/e") == [mode, mode]


@pytest.mark.parametrize("uid", [0, ANN])
def test_a_command_gives_only_a_new_key_its_umask(member, folder, uid):
    assert not folder.sh("mkdir -m 777 -p $KV")
    script = f"""aspen() {{ ASPEN_STATE_DIR={member.state} {" ".join(aspen_as(uid))} "$@"; }}
        aspen kv put {folder.name}/older 1
        umask 27; aspen kv put {folder.name}/older 2; aspen kv put {folder.name}/put 1
        umask 77; aspen kv cas {folder.name}/cas --absent 1
        echo then append {folder.name}/txn 1 | aspen kv txn > /dev/null
        stat -c %a $KV/{{older,put,cas,txn}}"""
    assert folder.sh(script) == ["644", "640", "600", "600"]


@pytest.mark.parametrize("flags", [os.O_TRUNC, os.O_EXCL])
def test_fchmod_holds_for_what_the_open_file_stores(folder, flags):
    with open(os.open(folder.keys / "a", os.O_WRONLY | os.O_CREAT | flags, 0o644), "wb", 0) as file:
        file.write(b"one")
        os.fchmod(file.fileno(), 0o600)
        file.seek(0)
        file.write(b"two")
    assert folder.sh("stat -c %a $KV/a; cat a") == ["600", "two"]


def test_a_private_key_that_is_deleted_under_its_writer_returns_private(folder):
    assert folder.sh("echo one > a; chmod 600 a; (rm $KV/a; echo two) > a; stat -c %a $KV/a") == ["600"]


def test_a_guarded_key_shows_no_other_readers(member, folder):
    assert not folder.sh("echo one > a")
    member.aspen("secrets", "guard", f"{folder.name}/")
    assert folder.sh("stat -c %a a", ANN) == ["600"]


def test_a_swap_file_is_marked_until_the_api_writes_it(member, folder):
    key = f"{folder.name}/.a.swp"

    def attributes():
        with ControlClient(str(member.state / "ctl.sock")) as client:
            (page,) = client.call("kv.range", start=key.encode(), end=key.encode() + b"\0").items
        return page["records"][0][7]

    assert not folder.sh("echo one > .a.swp; echo two >> .a.swp")
    assert "swap" in attributes()
    member.aspen("secrets", "write", f"keys/{key}", "value=three")
    assert "swap" not in attributes()


@pytest.mark.parametrize("closing", ["chmod 750 $KV", "chmod 640 $KV/a"])
def test_a_copy_of_a_key_that_only_a_group_reads_is_private(folder, tmp_path, closing):
    assert not folder.sh(f"mkdir -p $KV; echo one > $KV/a; chgrp -R {BOB} $KV; {closing}")
    assert folder.sh(f"cp a {tmp_path}; stat -c %a {tmp_path}/a") == ["600"]


@pytest.mark.parametrize("closing", ["chmod 750 $KV", "chmod 640 $KV/a"])
def test_a_private_file_does_not_replace_a_key_that_a_group_reads_but_an_edit_does(folder, closing):
    assert not folder.sh(f"mkdir -p $KV; echo one > $KV/a; chgrp -R {BOB} $KV; {closing}")
    assert not folder.sh("umask 77; echo three > private", ANN)
    for program in ("cp -p", "rsync -aI", "mv"):
        assert "permitted" in folder.sh(f"{program} private a", ANN)
        assert folder.sh("cat $KV/a", BOB) == ["one"]
    for editor in ("sed -i s/one/two/", "perl -pi -e s/one/two/", VIM.replace("=no", "=auto")):
        assert not folder.sh(f"echo one > a; {editor} a", ANN)
        assert folder.sh("cat $KV/a", BOB) == ["two"]


@pytest.mark.parametrize("editor", ["sed -i s/one/two/", "sed -i.bak s/one/two/", VIM])
def test_an_edit_in_the_directory_of_a_group_keeps_its_readers(member, folder, editor):
    member.call("kv.txn", then=[{"op": "put", "key": f"{folder.name}/older".encode(), "value": b"one\n"}])
    assert not folder.sh(f"chgrp {BOB} $KV; chmod 750 $KV")
    assert not folder.sh(f"echo one > own; {editor} older; {editor} own", ANN)
    assert folder.sh("cat $KV/older $KV/own", BOB) == ["two", "two"]
    assert folder.sh("mv older away; umask 77; echo three > older; stat -c %a $KV/older") == ["600"]


@pytest.mark.parametrize("mistake", ["rm a", "umask 77; echo two > new; mv new a"])
def test_its_creator_can_close_and_rename_a_key_after_a_rollback(member, folder, mistake):
    assert not folder.sh(f"echo one > a; {mistake}", ANN)
    member.aspen("kv", "rollback", f"{folder.name}/a")
    script = "stat -c %a $KV/a; chmod 600 a; stat -c %a $KV/a; mv a b; cat b"
    assert folder.sh(script, ANN) == ["644", "600", "one"]
