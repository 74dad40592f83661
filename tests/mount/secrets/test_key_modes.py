"""The modes that keys get in kv/ when programs write them through secrets/keys/."""

import itertools
import os
import subprocess

import pytest

from aspenfs.client.connection import ControlClient
from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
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
    assert not folder.sh("echo one > own; echo one > $KV/older")
    script = "for name in own older; do echo two > new; mv new $name; done; stat -c %a $KV/{own,older}"
    assert folder.sh(f"umask 77; {script}") == folder.sh(script) == ["600", "644"]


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
