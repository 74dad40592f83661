"""Keeps the tests independent of the machine that runs them, and away from a node that it has mounted.

The process, and so its children, get a plain environment, an empty home and the usual umask. As root they
also get a mount namespace in which no aspenfs is installed or running. The mounts of a test are therefore
visible only through `nsenter --mount --target PID`. Temporary files go as soon as their test has ended.

The network is the host's. Tests take ports from `free_port`, and use the default ones only in `HostNetwork`.
"""

import ctypes
import glob
import json
import os
import re
import stat
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path
from typing import Final

import pytest

from aspenfs.host import accounts, mount_table
from aspenfs.host.state_directory import paths

# Settings of aspenfs, of the programs that the tests run, and of the user's session.
_DROPPED: Final = re.compile(
    r"(ASPEN|VAULT|BAO|SOPS|ETCDCTL|GITEA|GIT|SSH|SUDO|XDG|LC|WATCHDOG)_.*|(?i:.*_proxy)|LANGUAGE"
    r"|EDITOR|VISUAL|EMAIL|GNUPGHOME|CURL_HOME|CDPATH|BASH_ENV|NOTIFY_SOCKET|CREDENTIALS_DIRECTORY"
)
_SETTINGS_OF_TESTS: Final = re.compile(r"ASPEN_(TEST_.*|FLIPS|MOUNTED_FLIPS|LIVES|REPAIRS)")
_FOR_DOWNLOADS: Final = re.compile(r"HOME|(?i:.*_proxy)")
_NAMESAKE: Final = re.compile(rb"(?m)^(alice|ann|bob|carol|cy|eve|kim):.*\n")
_SAVED: Final = "ASPEN_TEST_HOST_VARIABLES"  # workers inherit an environment that is plain already

# Each gets an empty file system on top, as do the directories that other users have in /tmp.
_DIRECTORIES: Final = (
    paths.ROOT_STATE_DIR,
    paths.ROOT_CONFIGURATION_DIR,
    paths.ROOT_RUNTIME_DIR,
    paths.ROOT_USERS_DIR,
)
# These names disappear: mount(8) and git would run the programs, and commands would instruct systemd.
_NAMES: Final = (
    "/sbin/*mount*.aspen",
    *(f"/usr/{where}/{name}" for where in ("bin", "local/bin") for name in ("aspen", "git-remote-aspen")),
    "/etc/systemd/system/aspen*",
    "/run/systemd/system",
)
_CLONE_NEWNS: Final = 0x20000
_MS_BIND, _MS_REC, _MS_PRIVATE = 0x1000, 0x4000, 0x40000
_MNT_DETACH: Final = 2
_libc: Final = ctypes.CDLL(None, use_errno=True)


def isolate_from_host(config: pytest.Config) -> None:
    """Isolates this process. Call it before any test is imported, and before any thread is started."""
    directory = tempfile.TemporaryDirectory(prefix="aspen-host-", ignore_cleanup_errors=True)
    config.add_cleanup(directory.cleanup)
    isolate(Path(directory.name))
    config.pluginmanager.register(sys.modules[__name__])  # for the removal of temporary files


def isolate(scratch: Path) -> None:
    """Changes the environment and the mounts of this process. `scratch` is an empty directory for its use."""
    os.umask(0o022)
    scratch.chmod(0o755)
    (scratch / "home").mkdir()
    _use_plain_environment(scratch / "home")
    _hide_namesakes(scratch)
    # Until the mounts are private, every change would reach the host.
    if _libc.unshare(_CLONE_NEWNS) == 0 and _libc.mount(None, b"/", None, _MS_REC | _MS_PRIVATE, None) == 0:
        _open_way_to(Path(__file__).resolve())
        _hide_nodes(scratch)
    else:  # a user who names no state directory would get root's node
        os.environ[paths.STATE_DIR_VARIABLE] = str(scratch / "no-node")


def environment_for_downloads() -> dict[str, str]:
    """Returns the environment with the user's own home and proxies, as a package manager needs them."""
    plain = {name: value for name, value in os.environ.items() if not _FOR_DOWNLOADS.fullmatch(name)}
    return plain | json.loads(os.environ[_SAVED])


def _use_plain_environment(home: Path) -> None:
    saved = {name: value for name, value in os.environ.items() if _FOR_DOWNLOADS.fullmatch(name)}
    os.environ.setdefault(_SAVED, json.dumps(saved))
    for name in list(os.environ):
        if _DROPPED.fullmatch(name) and not _SETTINGS_OF_TESTS.fullmatch(name):
            del os.environ[name]
    os.environ.update(HOME=str(home), LANG="C.UTF-8", TZ="UTC", GIT_CONFIG_NOSYSTEM="1")
    time.tzset()


def _hide_namesakes(scratch: Path) -> None:
    """Hides from aspenfs the host's accounts that are called like the people in the tests."""
    if _NAMESAKE.search(Path("/etc/passwd").read_bytes()):
        for name in ("passwd", "group"):
            (scratch / name).write_bytes(_NAMESAKE.sub(b"", Path("/etc", name).read_bytes()))
        os.environ[accounts.DIRECTORY_VARIABLE] = str(scratch)


def _open_way_to(path: Path) -> None:
    """Lets the tests' other users run a checkout below a private directory, such as /root. Only this
    namespace sees that directory with another mode.
    """
    for directory in reversed(path.parents):
        if directory.stat().st_mode & stat.S_IXOTH:
            continue
        covered = os.open(directory, os.O_PATH)
        _mount("none", directory, "tmpfs", options="mode=711")
        for entry in Path(f"/proc/self/fd/{covered}").iterdir():
            shown = directory / entry.name
            if entry.is_symlink():
                shown.symlink_to(entry.readlink())
            else:
                shown.mkdir() if entry.is_dir() else shown.touch()
                _mount(entry, shown, flags=_MS_BIND | _MS_REC)
        os.close(covered)


def _hide_nodes(scratch: Path) -> None:
    """Uses system calls, since mount(8) and umount(8) would run the host's helpers and edit its utab."""
    for mount in reversed(mount_table.aspen_mounts()):
        _libc.umount2(os.fsencode(mount.mountpoint), _MNT_DETACH)  # a test's mount may have gone meanwhile
    of_users = [path for path in Path("/tmp").iterdir() if re.fullmatch(r"aspenfs(-users)?-\d+", path.name)]
    for directory in (*_DIRECTORIES, *of_users):
        if not directory.is_dir():
            continue
        found = directory.stat()
        owner = f"uid={found.st_uid},gid={found.st_gid},mode={stat.S_IMODE(found.st_mode):o}"
        _mount("none", directory, "tmpfs", options=owner)
    if os.path.exists("/etc/fstab") and b"aspen" in Path("/etc/fstab").read_bytes():
        (scratch / "fstab").touch()
        _mount(scratch / "fstab", "/etc/fstab", flags=_MS_BIND)
    names = defaultdict(list)
    for path in (Path(found) for pattern in _NAMES for found in glob.glob(pattern)):
        names[path.parent.resolve()].append(path.name)
    for directory, hidden in names.items():
        try:
            _hide_names(directory, hidden, Path(tempfile.mkdtemp(dir=scratch)))
        except OSError as error:  # such as a kernel without overlayfs
            print(f"the tests can see {', '.join(hidden)} in {directory}: {error}", file=sys.stderr)


def _hide_names(directory: Path, names: Iterable[str], layer: Path) -> None:
    """Covers the directory with a read-only view that lacks the names. A mount on a symbolic link would
    cover its target instead."""
    _mount("none", layer, "tmpfs", options="mode=755")
    try:
        for name in names:
            os.mknod(layer / name, stat.S_IFCHR, 0)  # a whiteout of overlayfs
        _mount("none", directory, "overlay", options=f"lowerdir={layer}:{directory}")
    finally:
        _libc.umount2(os.fsencode(layer), _MNT_DETACH)


def _mount(source: Path | str, target: Path | str, kind: str = "", flags: int = 0, options: str = "") -> None:
    if _libc.mount(os.fsencode(source), os.fsencode(target), kind.encode(), flags, os.fsencode(options)):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(target))


# --- temporary files ---


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Empties `tmp_path`. pytest would keep them all, which adds up to more than 10 GB.

    Its own policy removes the directory too. A later test would then get the same path, while a store of the
    earlier one may still be open.
    """
    try:
        return (yield)
    finally:
        if directory := getattr(item, "funcargs", {}).get("tmp_path"):
            _empty([directory])


@pytest.fixture(scope="module", autouse=True)
def _empty_after_file(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Empties the directories that the fixtures of one file have taken from the factory."""
    base = tmp_path_factory.getbasetemp()
    before = set(os.listdir(base))
    yield
    _empty(base / name for name in set(os.listdir(base)) - before)


def _empty(directories: Iterable[Path]) -> None:
    """Spares a directory in which something is still mounted."""
    for directory in directories:
        if directory.is_symlink() or not directory.is_dir() or not os.listdir(directory):
            continue
        if os.fsencode(directory) not in mount_table.MOUNTINFO.read_bytes():
            command = ["find", directory, "-xdev", "-mindepth", "1", "-delete"]
            subprocess.run(command, stderr=subprocess.DEVNULL, check=False)
