"""A client gives up no bytes that write(2) has accepted. `coherence/scenarios/outages/` has more."""

import subprocess
from contextlib import closing

import pytest

from aspenfs.daemon import waiting_record
from aspenfs.daemon.mount.unsaved_folder import folder_of
from aspenfs.features.client_mounts.service.client import link
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.evaluating import Caller
from tests.support.mount.jobs import OUTPUT, PROGRAMS, Jobs, cause_of, kept_on
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = pytest.mark.mount


@pytest.fixture(scope="module")
def members():
    with Cluster(1, network=Loopback(1)) as cluster:
        open_secrets(cluster.start())
        make_export(cluster[1])
        yield cluster


@pytest.fixture
def member(members):
    yield members[1]
    members.mend()


@pytest.fixture
def host(member, request):
    with closing(ClientHost(1, member.network)) as host:
        yield host.attach(add_client(member, "all", f"c{abs(hash(request.node.name))}"))


def test_the_status_and_a_refused_restart_name_the_waiting_files_and_so_does_the_next_start(member, host):
    paths = ["files/cut", "kv/cut", "secrets/secret/cut", "secrets/secret/examined"]
    jobs = Jobs(host, dict.fromkeys(paths, "one_write") | {paths[-1]: "late_node"})
    member.pause()
    jobs.go_on()
    assert wait_for(lambda: cause_of(host, "writes_waiting").endswith(", ".join(paths)))
    assert wait_for((host.state / "waiting.json").exists)
    refusal = host.refused("restart")
    assert ", ".join(paths) in refusal
    assert f"`umount -f -l {host.mountpoint}`" in refusal
    assert not jobs.ended()
    # The kill below may lose the last half second, so the jobs' second writes must have their copies first.
    assert wait_for(lambda: sum(text.endswith("99\n") for text in kept_on(host).values()) == 2)
    subprocess.run(["umount", "-f", "-l", "-c", host.mountpoint], check=True)
    assert wait_for(lambda: jobs.ended() == paths)
    host.kill()
    member.resume()
    host.start()
    assert cause_of(host, "writes_lost").endswith(", ".join(paths))
    kept = kept_on(host)
    for path in paths[:2]:  # a kept file begins with the first line, unless that was committed in time
        text = kept.pop(f"{path}.whole", "0\n") + kept.pop(f"{path}.from-2", "")
        assert text == OUTPUT
    assert kept == {f"{path}.incomplete": "" for path in paths[2:]}


def test_a_killed_host_has_kept_each_of_many_files_that_were_waiting(member, host):
    many = Caller(host.mountpoint / "files", DEADLINE_S)
    host.left.append(many.process)
    many.prepare("import threading", "files = [open(f'lost{n}', O_WRONLY | O_CREAT) for n in range(120)]")
    member.pause()
    many.prepare("for f in files: threading.Thread(target=put, args=[f]).start()")
    assert wait_for(lambda: (waiting := waiting_record.read(host.state)) and waiting.total == 120)
    assert wait_for(lambda: len(list(folder_of(host.state).glob("*/*.from-0"))) == 120)
    host.kill()
    member.resume()
    host.start()
    assert cause_of(host, "writes_lost").endswith("and 100 more")
    assert kept_on(host) == {f"files/lost{n}.from-0": "new" for n in range(120)}


@long_only
def test_jobs_keep_their_output_through_an_outage_while_other_calls_time_out(member, host):
    programs = {f"files/{name}": name for name in PROGRAMS}
    jobs = Jobs(host, programs | {"files/a.log": "shell", "kv/key": "python", "secrets/secret/s": "shell"})
    many = Caller(host.mountpoint / "files", DEADLINE_S)
    host.left.append(many.process)
    many.prepare("import threading", "files = [open(f'many{n}', O_WRONLY | O_CREAT) for n in range(300)]")
    reader = Caller(host.mountpoint / "files", link.WAIT_S + DEADLINE_S)
    host.left.append(reader.prepare("listdir()").process)
    member.pause()
    jobs.go_on()
    many.prepare("for f in files: threading.Thread(target=lambda f=f: (put(f), close(f))).start()")
    assert wait_for(lambda: "289 more" in cause_of(host, "writes_waiting"))
    host.sh("df .")
    assert reader("open('many0', O_RDONLY)") == "ETIMEDOUT"
    assert not jobs.ended()
    member.resume()
    assert not jobs.faults(member.mountpoint)
    assert wait_for(lambda: member.sh("cat files/many*") == 300 * "new")
    assert wait_for(lambda: not (host.state / "waiting.json").exists())


def test_a_write_near_a_quota_gets_its_own_error(member, host):
    member.sh("mkdir files/small files/large")
    member.aspen("quota", "set", str(member.mountpoint / "files/small"), "--bytes", "1M")
    member.aspen("quota", "set", str(member.mountpoint / "files/large"), "--bytes", "1G")
    caller = Caller(host.mountpoint / "files", DEADLINE_S)
    host.left.append(caller.process)
    caller.prepare("small = open('small/f', O_WRONLY | O_CREAT)", "large = new('large/f')")
    member.sh("head -c 1040000 /dev/zero > files/small/older")
    assert caller("write(small, bytes(30000))") == "EDQUOT"
    # The room that was reported at the open says nothing about a write that comes much later.
    member.aspen("quota", "set", str(member.mountpoint / "files/large"), "--bytes", "4K")
    assert caller("__import__('time').sleep(1)", "pwrite(large, bytes(30000), 4096)") == "ok EDQUOT"
