"""Access control lists in a new cluster, beside the same on ext4."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.mount.mounting import Mount
from tests.support.mount.places import ext4_directory

pytestmark = pytest.mark.mount

USE = """
set -e
for directory in plain open closed named; do mkdir $directory; done
setfacl -d -m u::rwx,g::rwx,o::- open
setfacl -d -m u::rwx,g::-,o::- closed
setfacl -d -m u:1000:rwx,g::rx,o::r named
for mask in 022 077 000; do
    umask $mask
    for directory in plain open closed named; do
        mkdir $directory/d$mask
        echo x > $directory/f$mask
        mkfifo -m 0664 $directory/p$mask
        ln -s target $directory/l$mask
        install -m 0640 /dev/null $directory/i$mask
    done
done
find . -mindepth 2 ! -type l | sort | getfacl -n -
find . -mindepth 2 -printf '%p %M\\n' | sort
"""


@pytest.fixture
def mount() -> Iterator[Mount]:
    mount = Mount()
    try:
        mount.start()
        yield mount
    finally:
        mount.close()


def use(directory: Path) -> str:
    done = subprocess.run(["bash", "-c", USE], cwd=directory, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_default_acl_takes_the_place_of_the_umask_as_on_ext4(mount: Mount) -> None:
    with ext4_directory() as right:
        expected = use(right)
    assert "group::rwx" in expected
    assert use(mount.mountpoint / "files") == expected


def test_the_umask_counts_in_kv(mount: Mount) -> None:
    where = mount.mountpoint / "kv"
    subprocess.run(["bash", "-c", "umask 027; mkdir a; echo x > a/key"], cwd=where, check=True)
    assert (where / "a/key").stat().st_mode & 0o777 == 0o640
