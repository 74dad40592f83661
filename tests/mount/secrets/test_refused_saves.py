"""A refused save gives nobody a password that was removed, and no refusal prints advice that fails.

Each case runs on a member and on a client.
"""

import itertools
import subprocess
from contextlib import closing

import pytest

from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN
from tests.support.mount.networks import ProxyNetwork
from tests.support.waiting import DEADLINE_S

SMALL_LOG = True
SLIP = '{"password":"new",}'
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def hosts():
    with Cluster(1, network=ProxyNetwork(1)) as cluster:
        open_secrets(cluster.start())
        line = make_export(cluster[1], "app", "secrets/secret/app")
        with closing(ClientHost(1, cluster[1].network, "hard")) as host:
            yield {"member": cluster[1], "client": host.attach(line)}


class Folder:
    """A new folder of secrets on one host."""

    def __init__(self, node, member):
        self.node, self.member = node, member
        self.name = f"secret/app/it's {next(NUMBERS)}"
        self.path = node.mountpoint / "secrets" / self.name
        self.path.mkdir(parents=True)

    def run(self, *words):
        environment = {**self.node.environment, "SLIP": SLIP, "PATH": f"{BIN}:/usr/bin:/bin"}
        return subprocess.run(words, cwd=self.path, env=environment, capture_output=True, timeout=DEADLINE_S)

    def sh(self, script):
        return self.run("sh", "-ec", script).returncode


@pytest.fixture(params=["member", "client"])
def folder(hosts, request):
    return Folder(hosts[request.param], hosts["member"])


@pytest.mark.parametrize(
    ("script", "command"),
    [
        ("mv z z.old; rm z.old", ""),
        ("mv z z~; rm z~", ""),
        ("mv z z.bak; mv z.bak z.old; rm z.old; echo other > z.old", ""),
        ("mv z z.old", "rm --all z.old"),
        ("mv z z.old", "rm z"),
    ],
)
def test_a_slip_does_not_bring_back_a_secret_that_was_removed_by_way_of_its_backup(folder, script, command):
    assert not folder.sh(f"""echo '{{"password":"hush"}}' > z; {script}""")
    if command:
        *words, name = command.split()
        folder.member.aspen("secrets", *words, f"{folder.name}/{name}")
    status = folder.sh('echo "$SLIP" > z')
    assert (status, (folder.path / "z").read_text()) == (0, f"{SLIP}\n")


def test_a_slip_brings_back_a_secret_whose_backup_is_live(folder):
    assert not folder.sh("""echo '{"password":"hush"}' > z; mv z z~; mv z~ z.old""")
    assert folder.sh('echo "$SLIP" > z')
    assert (folder.path / "z.d/password").read_text() == "hush"


def test_only_root_reads_what_sed_has_left_after_a_refusal_for_cas_required(folder):
    member = folder.member
    assert not folder.sh("echo hush > db")
    settings = f"secret/metadata/{folder.name.removeprefix('secret/')}"
    member.aspen("secrets", "write", f"{settings}/db", "cas_required=true")
    member.aspen("secrets", "allow", "4711", f"{folder.name}/", "--write")
    assert folder.sh("sed -i s/h/H/ db")
    versions = member.mountpoint / "secrets/.versions" / folder.name
    (left,) = versions.glob("sed*")
    member.aspen("secrets", "put", f"{folder.name}/{left.name}", "value=anew")
    as_writer = {"user": 4711, "group": 4711, "extra_groups": [], "cwd": "/"}
    undelete = [BIN / "aspen", "secrets", "undelete", f"{folder.name}/{left.name}", "--versions", "1"]
    policy = 'path "secret/undelete/app/*" { capabilities = ["update"] }'
    member.call("secrets.request", operation="update", path="sys/policies/acl/undo", data={"policy": policy})
    member.aspen("secrets", "write", "auth/unix/users/undo", "uid=4711", "policies=undo")
    refused = subprocess.run(undelete, env=member.environment, capture_output=True, text=True, **as_writer)
    assert "only root can" in refused.stderr


@pytest.mark.parametrize("line", [b'a "b\\n%s\t\xc3\xa4 \r', b"\xff"])
def test_the_command_that_aspen_run_prints_removes_a_newline(folder, line):
    (folder.path / "pw").write_bytes(line + b"\n")
    refusal = folder.run("aspen", "run", "--env", f"P={folder.name}/pw", "true").stderr.decode()
    for _ in range(2):
        assert not folder.sh(refusal.splitlines()[2])
        assert (folder.path / "pw").read_bytes() == line.removesuffix(b"\r")


def test_the_command_that_aspen_run_prints_keeps_a_newline(folder):
    (folder.path / "pw").write_bytes(content := b'hush "b\\n%s\t\xc3\xa4 \r\n')
    refusal = folder.run("aspen", "run", "--env", f"P={folder.name}/pw", "true").stderr.decode()
    *_, advice, command = refusal.splitlines()
    assert "hush" not in refusal
    assert not folder.sh(f"{command}; ! {command}")
    option = advice.partition(" use ")[2].removesuffix(" instead:")
    assert folder.run("sh", "-c", f"aspen run {option} printenv P").stdout == content + b"\n"
