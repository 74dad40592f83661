"""cluster/ as other programs copy and follow it."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.mount.copying import sent
from tests.support.mount.mounting import Mount
from tests.support.waiting import wait_for

SENDFILE = """
import os, sys
source, target = os.open(sys.argv[1], os.O_RDONLY), os.open(sys.argv[2], os.O_WRONLY | os.O_CREAT)
while os.sendfile(target, source, None, 1 << 20):
    pass
"""
COPIES = {
    "sendfile": [sys.executable, "-c", SENDFILE],
    "cp": ["cp"],
    "tar": ["sh", "-c", 'tar cf - -C "$(dirname "$0")" "$(basename "$0")" | tar xOf - > "$1"'],
    "dd": ["sh", "-c", 'dd if="$0" of="$1" status=none'],
}


@pytest.mark.parametrize("program", COPIES)
@pytest.mark.parametrize("name", ["members", "metrics", "status.json"])
def test_a_copy_is_whole(mount: Mount, tmp_path: Path, program: str, name: str) -> None:
    subprocess.run([*COPIES[program], mount.mountpoint / "cluster" / name, tmp_path / "copy"], check=True)
    copied = (tmp_path / "copy").read_text()
    last = (mount.mountpoint / "cluster" / name).read_text().splitlines()[-1]
    assert copied.endswith("\n")
    assert copied.splitlines()[-1].split()[0] == last.split()[0]


def test_a_copy_into_the_mount_is_whole(mount: Mount) -> None:
    target = mount.mountpoint / "files" / "copied"
    shutil.copy(mount.mountpoint / "cluster" / "members", target)
    assert target.read_text() == (mount.mountpoint / "cluster" / "members").read_text()


def test_events_can_be_followed(own_mount: Mount, tmp_path: Path) -> None:
    events, seen = own_mount.mountpoint / "cluster" / "events", tmp_path / "seen"
    follow = ["tail", "-n", "+1", "-f", str(events)]
    with seen.open("wb") as output, subprocess.Popen(follow, stdout=output) as tail:
        try:
            is_open = ["find", f"/proc/{tail.pid}/fd", "-lname", str(events)]
            assert wait_for(lambda: bool(subprocess.run(is_open, capture_output=True).stdout), 60)
            own_mount.aspen("ticket", "create", "--listen", "127.0.0.1:0", "--advertise", "127.0.0.1:7420")
            assert wait_for(lambda: "joined as a voter" in events.read_text(), 60)
            assert wait_for(lambda: seen.read_text() == events.read_text(), 60)
        finally:
            tail.terminate()


def test_sendfile_gets_all_of_a_file_that_grew_since_the_last_stat(mount: Mount) -> None:
    revision = mount.mountpoint / "cluster" / "revision"
    first = now = revision.read_bytes()
    while len(now) == len(first):
        (mount.mountpoint / "kv" / "counter").write_bytes(now)
        now = sent(revision)
        assert now.endswith(b"\n")
