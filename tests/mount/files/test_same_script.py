"""A shell script that locks, preallocates, writes sparse files and copies them, in four places: ext4, a node
alone, one host of three, and three hosts at once."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import Mount
from tests.support.mount.places import ext4_directory
from tests.support.sizes import long_only, sized

pytestmark = pytest.mark.mount
SMALL_LOG = True

ROUNDS = sized(5, long=20)
# $1 names the directory that this run makes, and $2 is the number of rounds.
SCRIPT = r"""
set -eu
exec 9>>lock
for round in $(seq $2); do
    flock 9
    count=$(cat count 2>/dev/null || echo 0)
    echo $((count + 1)) > count
    flock -u 9
done
flock 9
mkdir "$1" && cd "$1"

fallocate -l 3M whole; stat -c 'whole %s' whole
echo begin | dd of=whole conv=notrunc status=none
fallocate -n -o 3M -l 1M whole; stat -c 'kept %s' whole

dd if=/dev/urandom of=sparse bs=64K count=4 seek=16 status=none
truncate -s 8M sparse
fallocate -p -o 1114112 -l 65536 sparse       # the second of the four blocks
cp --reflink=auto --sparse=auto sparse copied
cp --sparse=always sparse thin
rsync --preallocate --inplace sparse rsynced
cat sparse > dense
for file in copied thin rsynced dense; do cmp sparse $file && echo "$file is equal"; done
for file in sparse copied thin; do [ $(stat -c %b $file) -lt 1000 ] && echo "$file has holes"; done
python3 - sparse copied thin <<END
import errno, os, sys
def segments(fd):
    at, size = 0, os.fstat(fd).st_size
    while at < size:
        try:
            begin = os.lseek(fd, at, os.SEEK_DATA)
        except OSError as error:
            assert error.errno == errno.ENXIO, error
            return
        at = os.lseek(fd, begin, os.SEEK_HOLE)
        yield begin, at
for name in sys.argv[1:]:
    print(name, list(segments(os.open(name, os.O_RDONLY))))
END

(exec 8>inner; flock -n 8; flock -n inner true && echo "not locked" || echo "locked for others")
flock -n inner true && echo "free again"
"""


def run_script(directory: Path, name: str, *place: str) -> str:
    command = [*place, "bash", "-c", SCRIPT, "script", name, str(ROUNDS)]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False, timeout=100)
    assert done.returncode == 0, (done.stdout, done.stderr)
    return done.stdout


@long_only
def test_a_script_does_the_same_on_ext4_on_a_node_alone_and_on_three_hosts(cluster: Cluster) -> None:
    with ext4_directory() as right:
        expected = run_script(right, "a")
        assert (right / "count").read_text() == f"{ROUNDS}\n"
    assert "sparse has holes" in expected
    assert "locked for others" in expected

    alone = Mount()
    try:
        alone.start()
        assert run_script(alone.mountpoint / "files", "a") == expected
    finally:
        alone.close()

    def on(node: int) -> str:
        place = cluster[node]
        return run_script(place.mountpoint / "files", f"n{node}", *place.network.place(node))

    assert on(1) == expected
    cluster[1].sh("rm -r files/*")
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(on, (1, 2, 3))) == [expected] * 3
    for node in cluster:
        assert node.sh("cat files/count") == f"{3 * ROUNDS}\n"
