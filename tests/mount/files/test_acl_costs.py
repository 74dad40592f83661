"""ACLs cost a user who reads next to no requests, and what saves those shuts nobody out and admits nobody."""

import os
import re
import subprocess
import sys
from collections import Counter
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from tests.support.mount.calls import OTHER, USER, as_user, error, mode_of, touch
from tests.support.mount.mounting import ROOT, SETUP_OPTIONS, Mount
from tests.support.waiting import wait_for

ROUNDS = 200
SECRET = "secrets/secret/app/db"
COUNTER = re.compile(r'^aspen_fuse_requests_total\{tree="(?!cluster).*",operation="(\w+)"\} (\d+)', re.M)


def fill(mount):
    mount.aspen("secrets", "init")
    mount.aspen("secrets", "put", "secret/app/db", "value=x")
    mount.aspen("secrets", "allow", str(USER), "secret/app/")
    touch(mount.mountpoint / "kv/a", b"x")
    touch(mount.mountpoint / "files/a", b"x")
    return mount


@pytest.fixture(scope="module")
def shared_mount():
    with closing(Mount(SETUP_OPTIONS)) as mount:
        yield fill(mount.start())


def requests(mount):
    counts = Counter()
    for operation, count in COUNTER.findall((mount.mountpoint / "cluster/metrics").read_text()):
        counts[operation] += int(count)
    return counts


def cat(path):
    descriptor = os.open(path, os.O_RDONLY)
    os.fstat(descriptor)
    assert (os.read(descriptor, 4096), os.read(descriptor, 4096)) == (b"x", b"")
    os.close(descriptor)


@pytest.mark.parametrize(
    ("call", "path", "expected"),
    [
        (os.stat, "files/a", {}),
        (os.stat, "kv/a", {}),
        (os.stat, SECRET, {"lookup": 3}),
        (cat, "files/a", {"open": 1, "release": 1}),
        (cat, "kv/a", {"getxattr": 1, "open": 1, "getattr": 1, "read": 2, "release": 1}),
        (cat, SECRET, {"lookup": 3, "open": 1, "read": 2, "release": 1}),
    ],
)
def test_a_user_who_owns_nothing_sends_only_these_requests(mount, call, path, expected):
    def repeat():
        for _ in range(ROUNDS):
            call(mount.mountpoint / path)

    def of_each_call():
        before = requests(mount)
        as_user(USER, repeat)
        return +Counter({name: round(count / ROUNDS) for name, count in (requests(mount) - before).items()})

    # The kernel may not cache a size that has only just changed.
    assert wait_for(lambda: of_each_call() == expected, 10), of_each_call()


def test_the_tap_reports_absent_acls_without_the_tree_also_after_a_crash():
    with closing(Mount("acl")) as mount:
        fault = "from aspenfs.vfs.tree import TreeXattrs\ndel TreeXattrs.getxattr\n"
        (mount.base / "sitecustomize.py").write_text(fault)
        mount.environment["PYTHONPATH"] += f":{mount.base}"
        for begin in (mount.start, mount.crash):
            begin()
            for name in ("", "secrets", "topics"):
                ask = partial(error, os.getxattr, mount.mountpoint / name)
                assert ask("system.posix_acl_access") == ask("system.posix_acl_default") == "ENODATA"
                assert ask("user.other") == "EIO"


def test_the_cached_top_of_the_secrets_shows_a_new_engine(mount):
    top = mount.mountpoint / "secrets"
    assert "more" not in os.listdir(top)
    before_ns = top.stat().st_mtime_ns
    mount.aspen("secrets", "write", "sys/mounts/more", "type=kv")
    assert wait_for(lambda: top.stat().st_mtime_ns > before_ns)
    assert "more" in os.listdir(top)


def test_members_of_any_group_enter_the_root(mount):
    assert mode_of(mount.mountpoint) == 0o705
    for gid in (0, 65534, 65535):
        assert "kv" in as_user(USER, partial(os.listdir, mount.mountpoint), gid=gid)


@pytest.mark.parametrize(
    ("options", "mode", "gid"), [("noacl", 0o755, 0), ("acl,gid=33", 0o755, 33), ("acl,umask=027", 0o750, 0)]
)
def test_the_root_keeps_its_group_without_acls_or_with_chosen_permissions(options, mode, gid):
    with closing(Mount(options)) as mount:
        root = mount.start().mountpoint
        assert (mode_of(root), root.stat().st_gid) == (mode, gid)


def test_a_cluster_that_began_with_noacl_stays_without_them() -> None:
    with closing(Mount("noacl")) as mount:
        mount.start().stop()
        mount.start("")
        with pytest.raises(OSError, match="not supported"):
            os.getxattr(mount.mountpoint / "files", "system.posix_acl_access")


def test_the_root_of_a_subtree_keeps_its_mode_and_its_acl():
    with closing(Mount("acl")) as mount:
        (team := mount.start().mountpoint / "files/team").mkdir(0o755)
        subprocess.run(["setfacl", "-m", f"u:{USER}:-", team], check=True)
        mount.stop()
        for begin in (partial(mount.start, spec="demo:/files/team"), mount.crash):
            begin()
            assert mode_of(mount.mountpoint) == 0o755
            listing = partial(error, os.listdir, mount.mountpoint)
            assert (as_user(USER, listing), as_user(OTHER, listing)) == ("EACCES", "")


IN_USER_NAMESPACE = """
import os
from contextlib import closing
from tests.support.mount.calls import USER, as_user, mode_of
from tests.support.mount.mounting import Mount

with closing(Mount("acl")) as mount:
    root = mount.start().mountpoint
    assert (mode_of(root), root.stat().st_gid) == (0o755, 0)
    assert "kv" in as_user(USER, lambda: os.listdir(root), gid=65535)
"""


def test_the_root_keeps_its_group_in_a_user_namespace():
    """As in a rootless container. The second program gets the capabilities, once the ids are mapped."""
    command = ["unshare", "--user", "--mount", "sh", "-c", 'echo; read x; exec "$@"', "sh", sys.executable]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([*command, "-c", IN_USER_NAMESPACE], cwd=ROOT, **pipes) as container:
        container.stdout.readline()
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{container.pid}/{name}").write_text("0 0 65536")
        container.communicate(b"\n")
    assert container.returncode == 0
