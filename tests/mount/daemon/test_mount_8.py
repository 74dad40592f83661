"""What mount(8) makes of its own options, and hands on to `mount.aspen`, in a mount namespace of the test's
own where /sbin holds our helpers alone."""

import os
import subprocess
from collections.abc import Callable, Iterator

import pytest

from tests.support.mount.mounting import BIN, ROOT, Mount
from tests.support.mount.networks import without_mounts

pytestmark = pytest.mark.mount
Shell = Callable[[str], str]
HELPERS = ("mount.aspen", "mount.fuse.aspen")  # as tools/up links them


@pytest.fixture
def shell() -> Iterator[Shell]:
    """Runs a script with $M, a mountpoint, and $S, a state directory; what it printed, errors too. Everything
    that it has mounted ends with it."""
    mount = Mount()
    helpers = mount.base / "sbin"
    helpers.mkdir()
    for name in HELPERS:
        (helpers / name).write_text(f'#!/bin/sh\nexec {BIN / "mount.aspen"} "$@"\n')
        (helpers / name).chmod(0o755)

    def run(script: str) -> str:
        whole = f"""
            {without_mounts()}
            mount --bind {helpers} "$(readlink -f /sbin)"
            ended() {{ while [ -e $S/daemon.pid -o -e $S/keeper ]; do sleep 0.05; done; }}
            trap 'umount $M 2>/dev/null; ended' EXIT
            {script}
        """
        done = subprocess.run(
            ["unshare", "--mount", "bash", "-c", whole],
            env={**os.environ, "PYTHONPATH": str(ROOT), "M": str(mount.mountpoint), "S": str(mount.state)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=90,
            check=False,
        )
        return done.stdout

    try:
        yield run
    finally:
        mount.close()


def test_remount_changes_what_the_kernel_decides_and_refuses_the_rest(shell: Shell) -> None:
    told = shell("""
        mount -t aspen -o create,state_dir=$S,consistency=stale demo $M
        mount -o remount,ro $M && findmnt -no VFS-OPTIONS $M; touch $M/files/f
        mount -o remount,rw,noexec,consistency=stale $M && findmnt -no VFS-OPTIONS $M; touch $M/files/f
        mount -o remount,consistency=open $M; echo $?
    """).splitlines()
    assert told[0] == "ro,nosuid,nodev,relatime"
    assert told[1].endswith("Read-only file system")
    assert told[2] == "rw,nosuid,nodev,noexec,relatime"
    assert "consistency cannot be changed by a remount: run `aspen restart -o OPTION`" in told[3]
    assert told[4:] == ["1"]


def test_nosuid_and_nodev_win_and_common_options_of_fstab_are_taken(shell: Shell) -> None:
    told = shell("""
        options=allow_suid,allow_dev,nosuid,nodev,nodiratime,lazytime,dirsync,norelatime,silent
        mount -t aspen -o create,state_dir=$S,$options demo $M && findmnt -no VFS-OPTIONS $M
    """)
    assert told == "rw,nosuid,nodev,relatime\n"


def test_a_subtree_of_any_name_is_mounted_and_shown(shell: Shell) -> None:
    told = shell(r"""
        mount -t aspen -o create,state_dir=$S demo $M
        name='Müller, a\b "c"'
        mkdir "$M/files/$name"; touch "$M/files/$name/inside"; umount $M
        mount -t aspen -o state_dir=$S "demo:/files/$name" $M && ls $M && findmnt -no SOURCE $M
    """)
    assert told == 'inside\ndemo:/files/Müller, a\\b "c"\n'


def test_mount_enters_the_namespace_that_it_is_asked_for(shell: Shell) -> None:
    told = shell("""
        coproc unshare --mount bash -c 'while read -r line; do eval "$line"; done'
        echo 'echo there' >&${COPROC[1]}; read -r line <&${COPROC[0]}; echo $line
        mount -t aspen -N $COPROC_PID -o create,state_dir=$S demo $M; echo $?
        findmnt $M
        echo 'ls $M; umount $M; echo end' >&${COPROC[1]}
        while read -r line <&${COPROC[0]} && [ $line != end ]; do echo $line; done
    """)
    assert told.split() == ["there", "0", "cluster", "files", "forge", "kv", "secrets", "topics"]
