"""Runs `aspen files` as an ordinary user, and reads all that a rollback must restore."""

import hashlib
import json
import os
import shlex
import stat
import sys
from collections import defaultdict
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

ROOT = 0
ANN = 1001
BOB = 1002
TEAM = 2000  # a group of both

# It imports first, since the checkout may be private, and a capability would falsify the user's rights.
_LAUNCHER = f"""
import json, os, sys
import aspenfs.cli.aspen, aspenfs.console.habits, aspenfs.features.files.cli.files, aspenfs.formats.exact_json
uid = int(sys.argv.pop(1))
os.setgroups([{TEAM}])
os.setgid(uid)
os.setuid(uid)
aspenfs.cli.aspen.main()
"""


class Result(NamedTuple):
    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        return json.loads(self.out)

    @property
    def undo(self) -> list[str]:
        """The words after `aspen files` in the last line."""
        assert "to undo this rollback" in self.err, self
        return shlex.split(self.err.splitlines()[-1])[2:]


def files_command(uid: int, *words: object) -> list[str]:
    return [sys.executable, "-c", _LAUNCHER, str(uid), "files", *map(str, words)]


def aspen_files(host, uid: int, *words: object, code: int | None = 0) -> Result:
    done = host.run(*files_command(uid, *words), check=False)
    result = Result(done.returncode, done.stdout.decode(), done.stderr.decode())
    assert code in (None, result.code), result
    assert "Traceback" not in result.err, result.err
    return result


def sh_as(host, uid: int, directory: Path, script: str, *, check: bool = True) -> str:
    user = f"setpriv --reuid {uid} --regid {uid} --groups {TEAM} env HOME=/nonexistent"
    return host.sh(f"cd {directory}; umask 002; {user} bash -ec {shlex.quote(script)}", check=check)


def time_of(moment: str) -> str:
    """Returns the value of --before for a moment's name."""
    return str(int(datetime.fromisoformat(moment[1:]).timestamp()))


class Inode(NamedTuple):
    mode: int
    uid: int
    gid: int
    contents: object
    mtime_ns: int  # 0 for a directory
    xattrs: dict[str, bytes]
    names: tuple[str, ...]  # within the folder


def state_of(top: Path) -> dict[str, Inode]:
    """Returns the inodes at and below a path, as root sees them."""
    paths = [top] if os.path.lexists(top) else []
    for above, directories, files in os.walk(top):
        paths += (Path(above, name) for name in directories + files)
    infos = {os.path.relpath(path, top): (path, path.lstat()) for path in sorted(paths)}
    names = defaultdict(list)
    for name, (_, info) in infos.items():
        names[info.st_ino].append(name)
    return {
        name: Inode(
            info.st_mode,
            info.st_uid,
            info.st_gid,
            _contents(path, info),
            0 if stat.S_ISDIR(info.st_mode) else info.st_mtime_ns,
            {
                key: os.getxattr(path, key, follow_symlinks=False)
                for key in os.listxattr(path, follow_symlinks=False)
            },
            tuple(names[info.st_ino]),
        )
        for name, (path, info) in infos.items()
    }


def _contents(path: Path, info: os.stat_result) -> object:
    if stat.S_ISREG(info.st_mode):
        return hashlib.sha256(path.read_bytes()).hexdigest()[:16], info.st_blocks
    return os.readlink(path) if stat.S_ISLNK(info.st_mode) else info.st_rdev
