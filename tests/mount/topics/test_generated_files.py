"""Each way of reading gives the content of a generated file, in all trees."""

import errno
import json
import os
import re
import shlex
import subprocess

import pytest

from tests.support.mount.copying import sent
from tests.support.mount.fleets import Fleet, exporting_cluster
from tests.support.waiting import DEADLINE_S

# They copy their standard input: by sendfile(2); by fstat(2) and splice(2); up to the size; by read(2).
READERS = {
    "busybox": "busybox cat",
    "uutils": "coreutils cat",
    "node": """node -e 'process.stdout.write(fs.readFileSync(0))'""",
    "gnu": "cat",
}
FILL = """set -e
mkdir secrets/transit/k
aspen secrets write pki/root/generate/internal common_name=ca key_type=ec
aspen secrets put secret/db user=ann password=x; echo 1 > kv/k; echo 22 > kv/k; echo f > files/f
aspen forge create r --reader www-data; repository=$PWD/forge/r.git
(cd "$work"; git init -qb main; echo a > a; git add a; git -c user.name=a -c user.email=a@b commit -qm a
 git push -q "$repository" main)
echo title > forge/r/issues/new; echo wrong > forge/r/issues/1/state || true
mkdir -p topics/t/groups/g; echo message > topics/t/publish
echo wrong > cluster/hooks/bad.toml || true; aspen hook put h --on lease.expired --topic t
aspen snapshot create s
"""


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with exporting_cluster(1) as cluster, Fleet(cluster, "m1 c1") as fleet:
        fleet[1].sh(f"work={tmp_path_factory.mktemp('work')}; {FILL}")
        yield fleet


@pytest.fixture
def member(hosts):
    hosts.extend()
    return hosts[1]


def output(reader, file):
    return subprocess.check_output(shlex.split(READERS[reader]), stdin=file, timeout=DEADLINE_S)


@pytest.mark.parametrize("reader", ["busybox", "uutils"])
@pytest.mark.parametrize("number", [1, 2], ids=["member", "client"])
def test_every_listed_file_is_copied_as_it_is_read(hosts, member, number, reader):
    host, compared = hosts[number], set()
    found = host.sh("find * .snapshots/s cluster/hooks .kv-history/k -type f -perm -400 || true")
    for name in found.splitlines():
        if re.search("transit/k/(?!key)", name):  # these answer requests
            continue
        with open(host.mountpoint / name, "rb", 0) as file:
            content = os.pread(file.fileno(), 1 << 20, 0)
            copied = output(reader, file)
        assert copied == content or (name == "cluster/events" and copied.startswith(content)), name
        compared |= {name} if content else set()
    assert {"forge/r/error", "topics/t/stream"} <= compared if host is member else "kv/k" in compared


@pytest.mark.parametrize("top", [".", ".snapshots/unread"])
def test_the_first_reader_gets_a_file_whose_size_is_not_known_yet(member, top):
    member.aspen("snapshot", "create", "unread", "--if-missing")
    path = f"{top}/forge/r/reflog"  # Python's open() would ask for the size
    assert member.sh(f"busybox cat {path}") == member.sh(f"cat {path}") != ""


@pytest.mark.parametrize("reader", READERS)
def test_a_worker_gets_its_whole_job_while_others_look_at_the_file(member, reader):
    topic, job = member.mountpoint / "topics" / reader, os.urandom(40_000).hex().encode()
    (topic / "groups/g").mkdir(parents=True)
    for name, head_lines in (("next", 1), ("receive-60", 2)):
        (topic / "publish").write_bytes(job + b"\n")
        with open(topic / "groups/g" / name, "rb", 0) as file:
            for _ in range(head_lines):
                file.readline()
            assert os.stat(file.name).st_size == 0
            assert output(reader, file) == job


@pytest.mark.parametrize("mode", ["r+b", "w+b"])
@pytest.mark.parametrize("reader", ["busybox", "uutils"])
def test_the_answer_to_a_request_is_not_empty(member, reader, mode):
    data = b"hello"
    for step in ("encrypt", "decrypt"):
        with open(member.mountpoint / "secrets/transit/k" / step, mode, 0) as file:
            file.write(data)
            data = output(reader, file)
    assert data == b"hello"


def test_the_stream_of_events_does_not_end_at_once(member):
    with open(member.mountpoint / "cluster/stream", "rb", 0) as file:
        (member.mountpoint / "kv/event").write_text("x")
        with subprocess.Popen(["busybox", "cat"], stdin=file, stdout=subprocess.PIPE) as cat:
            line = cat.stdout.readline()
            cat.kill()
    assert json.loads(line)["subject"] == "kv/event"


def test_open_files_with_different_contents_do_not_get_each_others(member):
    topic = member.mountpoint / "topics/counted"
    (topic / "groups/g").mkdir(parents=True)
    lag = topic / "groups/g/lag"
    assert sent(lag) == b"0\n"
    with lag.open("rb", 0) as old:
        (topic / "publish").write_text("x\n" * 10)
        with lag.open("rb", 0) as new:
            assert [output("busybox", one) for one in (old, new)] == [b"0\n", b"10\n"]
            assert new.seek(0, os.SEEK_END) == 3


def test_a_user_does_not_get_the_error_of_another(member):
    path = member.mountpoint / "forge/r/error"
    script = f"exec 3< {path}; echo; read go; busybox cat <&3"
    with subprocess.Popen(
        ["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, user=33
    ) as other:
        assert other.stdout.readline() == b"\n"
        with path.open("rb", 0) as own:
            assert output("busybox", own)
            assert other.communicate(b"\n", 60)[0] == b""


def test_a_job_is_whole_after_a_restart_and_an_error_after_a_crash(member):
    topic = member.mountpoint / "topics/taken-over"
    (topic / "groups/g").mkdir(parents=True)
    (topic / "publish").write_text("one\ntwo\n")
    with open(path := topic / "groups/g/next", "rb", 0) as first, open(path, "rb", 0) as second:
        assert first.readline() != second.readline()
        member.restart()
        assert output("uutils", first) == b"one"
        member.crash()
        path.stat()
        done = subprocess.run(["busybox", "cat"], stdin=second, capture_output=True, timeout=DEADLINE_S)
        assert os.strerror(errno.EIO).encode() in done.stderr
        for file in (first, second):
            with pytest.raises(OSError, match="Input/output"):
                file.close()
