"""A laptop whose user mounts without root."""

import os
import shutil
import subprocess
from pathlib import Path

from aspenfs.host.state_directory.paths import runtime_path
from tests.support.mount.mounting import BIN, ROOT, alive, kill_with_keeper
from tests.support.mount.networks import without_mounts
from tests.support.waiting import DEADLINE_S, wait_for

LOCAL = 20_000 + os.getpid() % 30_000  # its directory in /tmp is shared with the machine's other tests


class Laptop:
    """A mount namespace in which the user LOCAL may use FUSE, as on a desktop."""

    def __init__(self, base: Path) -> None:
        self.home = base / "home"
        self.home.mkdir()
        os.chown(self.home, LOCAL, LOCAL)
        (base / "dev").mkdir()
        set_up = f"""{without_mounts()}; mount -t tmpfs none {base}/dev; cd {base}/dev
            mknod -m 666 fuse c 10 229; mount --bind fuse /dev/fuse
            echo me:x:{LOCAL}:{LOCAL}::{self.home}:/bin/sh | cat /etc/passwd - > passwd
            mount --bind passwd /etc/passwd; echo; exec cat"""
        command = ["unshare", "--mount", "sh", "-ec", set_up]
        self._holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._holder.stdout.readline()

    def start(self, script: str, uid: int = LOCAL) -> subprocess.Popen:
        user = "setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups"
        path = f"{BIN}:{os.environ['PATH']}"
        return subprocess.Popen(
            ["nsenter", f"--target={self._holder.pid}", "--mount", *user, "bash", "-c", f"cd; {script}"],
            env={"HOME": str(self.home), "PATH": path, "PYTHONPATH": str(ROOT)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            bufsize=1,
            start_new_session=True,
        )

    def says(self, script: str, stdin: str = "", uid: int = LOCAL) -> str:
        return self.start(script, uid).communicate(stdin, 4 * DEADLINE_S)[0]

    def close(self) -> None:
        for directory in runtime_path(LOCAL).glob("*"):
            pid = kill_with_keeper(directory)
            assert wait_for(lambda pid=pid: not alive(pid), DEADLINE_S)
        shutil.rmtree(runtime_path(LOCAL), ignore_errors=True)
        self._holder.communicate()
